//! Keeps each host's view of its site up to date.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use novacron_protocol::HostId;
use novacron_protocol::host::Connectivity;
use novacron_protocol::power::{BmcAccess, BmcPassword};
use novacron_protocol::site::SiteSpec;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::site::{DesiredSite, SitePeer};

use crate::apply::transaction::Transaction;
use crate::resources::backup::catalog::BackupSpec;
use crate::resources::host::{Host, HostKey, HostSpec};
use crate::resources::scheduling::reserve::FailoverReserve;
use crate::resources::site::SiteLedger;
use crate::resources::site_credential::SiteCredentialSpec;
use crate::resources::vm::Vm;
use crate::state::State;
use crate::store::{ObjectChange, Store};

/// Maximum number of removed hosts in a view of a site.
const REMOVED_HOSTS_MAX: usize = 1_000;

/// The parts of the state that standby hosts and views of sites follow, as of before a command.
pub(crate) struct SiteInputs {
    pub(crate) hosts: Store<HostSpec>,
    pub(super) vms: Store<VmSpec>,
    pub(super) backups: Store<BackupSpec>,
    pub(super) reserve: FailoverReserve,
    sites: Store<SiteSpec>,
    credentials: Store<SiteCredentialSpec>,
    ledger: SiteLedger,
}

impl SiteInputs {
    pub(crate) fn of(state: &State) -> Self {
        Self {
            hosts: state.store().clone(),
            vms: state.store().clone(),
            backups: state.store().clone(),
            reserve: state.failover_reserve.clone(),
            sites: state.store().clone(),
            credentials: state.store().clone(),
            ledger: state.sites.clone(),
        }
    }
}

impl Transaction<'_> {
    /// Runs after each accepted command that may concern a site with voters.
    pub(crate) fn update_sites(&mut self, before: &SiteInputs) {
        let changed_sites = self.changed_sites(before);
        let in_changed_sites = changed_sites.iter().flat_map(|site| self.hosts_in_site(site));
        let mut hosts = BTreeSet::from_iter(in_changed_sites.map(|host| host.meta.id));
        for ObjectChange { id, old, new } in self.resources.hosts.changes_since(&before.hosts) {
            if old.map(facts_for_peers) != new.map(facts_for_peers) {
                hosts.insert(id);
                hosts.extend(self.hosts_with(&HostKey::Peer(id)).map(|host| host.meta.id));
                let sites = old.into_iter().chain(new).map(Host::site_name);
                hosts.extend(sites.flat_map(|site| self.site_voters(site)));
                hosts.extend(old.into_iter().chain(new).flat_map(Host::lease_voters));
            }
            if old.map(|it| &it.status.lease.voters) != new.map(|it| &it.status.lease.voters) {
                hosts.extend(old.into_iter().chain(new).flat_map(Host::lease_voters).chain([id]));
            }
        }
        hosts.extend(self.update_standby_plans(before, &changed_sites));
        let mut resent = Vec::new();
        for id in hosts {
            let Some(host) = self.host(id) else { continue };
            let site = self.site_view(host).map(Arc::new);
            if site != host.status.site {
                self.update_host(id, |status| status.site = site);
                resent.push(id);
            }
        }
        self.resend_desired(resent);
    }

    fn changed_sites(&self, before: &SiteInputs) -> BTreeSet<String> {
        let voters = before.ledger.voters.diff(&self.sites.voters).map(|item| match item {
            DiffItem::Add(site, _)
            | DiffItem::Remove(site, _)
            | DiffItem::Update { new: (site, _), .. } => site.clone(),
        });
        let settings = self.resources.sites.changes_since(&before.sites);
        let credentials = self.resources.site_credentials.changes_since(&before.credentials);
        voters
            .chain(credentials.filter_map(|it| Some(it.new.or(it.old)?.spec.site.to_string())))
            .chain(settings.filter_map(|it| Some(it.new.or(it.old)?.meta.name.to_string())))
            .collect()
    }

    fn site_view(&self, host: &Host) -> Option<DesiredSite> {
        let (id, name) = (host.meta.id, host.site_name());
        let voters = self.sites.voters.get(name).filter(|_| host.is_in_site(name))?;
        let own = self.vms_on(id).filter(|vm| vm.status.host == Some(id));
        let partners = own.filter_map(Vm::standby_host);
        let partners = partners.chain(self.standby_vms(id).filter_map(|vm| vm.status.host));
        // A former voter is needed until the host has replaced it.
        let mut ids =
            BTreeSet::from_iter(voters.iter().copied().chain(partners).chain(host.lease_voters()));
        ids.remove(&id);
        let bmc_of = |other: &Host| {
            let are_voters = voters.contains(&id) && voters.contains(&other.meta.id);
            let bmc =
                other.spec.bmc.as_ref().filter(|_| are_voters && host.may_use_bmc_of(other))?;
            Some(Box::new(BmcAccess {
                settings: bmc.settings.clone(),
                password: BmcPassword::default(),
            }))
        };
        let peer = |other: &Host| SitePeer {
            id: other.meta.id,
            name: other.meta.name.clone(),
            address: other.address(),
            is_voter: voters.contains(&other.meta.id),
            is_down: other.status.connectivity == Connectivity::Down,
            fence: other.status.fence,
            enrolment: self.oldest_enrolment(other.meta.id),
            bmc: bmc_of(other),
        };
        let is_voter = voters.contains(&id);
        let members = self.hosts_in_site(name).take_while(|_| is_voter);
        let others = members.chain(self.hosts_with(&HostKey::Voter(id))).map(|it| it.meta.id);
        let others =
            BTreeSet::from_iter(others.filter(|other| *other != id && !ids.contains(other)));
        let enrolments = others
            .iter()
            .filter_map(|other| Some((*other, self.oldest_enrolment(*other)?)))
            .collect();
        let SiteSpec { failover, time_zone, link_caps, metered, ups, .. } =
            self.site_settings(name);
        Some(DesiredSite {
            name: name.to_owned(),
            timers: failover,
            time_zone,
            link_caps,
            is_metered: metered,
            ups,
            credentials: self.site_credentials(name),
            witness: self.witness().installation,
            is_voter,
            has_bmc: host.spec.bmc.is_some(),
            peers: ids.iter().filter_map(|id| self.host(*id)).map(peer).collect(),
            others,
            enrolments,
            removed: self.removed_peers(host),
        })
    }

    /// The hosts in the previous view of `host` that have been removed, until their certificates
    /// have expired.
    fn removed_peers(&self, host: &Host) -> BTreeSet<HostId> {
        let Some(view) = &host.status.site else { return BTreeSet::new() };
        let known = view.peers.iter().map(|peer| &peer.id).chain(&view.others).chain(&view.removed);
        let removed = known.copied().filter(|id| self.revoked.contains_key(&Peer::Host(*id)));
        removed.take(REMOVED_HOSTS_MAX).collect()
    }
}

/// The facts about a host that appear in its own view of the site or in those of its peers.
fn facts_for_peers(host: &Host) -> impl PartialEq {
    let (status, site) = (&host.status, host.site_name());
    let is_down = status.connectivity == Connectivity::Down;
    let place = (site, host.is_in_site(site), host.address());
    let bmc = (host.spec.bmc.as_ref().map(|bmc| &bmc.settings), host.spec.site.is_some());
    let key = (status.key, status.revoked_at);
    (&host.meta.name, place, is_down, status.fence, key, status.needs_resync, bmc)
}
