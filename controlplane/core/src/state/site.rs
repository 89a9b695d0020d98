//! Sites: groups of hosts that share a fast network, copy images from each other, and fail over
//! among themselves.

use std::net::SocketAddr;

use imbl::OrdSet;
use novacron_protocol::cluster::upgrade::UpgradeNodeId;
use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::{SITE_PEERS_MAX, VMS_MAX, VMS_PER_HOST_MAX};
use novacron_protocol::network::Cidr;
use novacron_protocol::site::register::{
    LeaseRecord, Ownership, Register, TakeoverCause, Voter, VoterId,
};
use novacron_protocol::site::{DEFAULT_SITE, SITE_LABEL, SiteSpec};
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::site::LeaseReport;
use novacron_protocol::{Generation, HostId, ImageId, Name, VmId};

use super::State;
use crate::resources::host::{Host, HostKey, HostLocation};
use crate::resources::site::Site;
use crate::resources::vm::Vm;
use crate::store::DEFAULT_PROJECT;

/// The highest epoch that a host may report, which leaves room for the control plane's own.
const EPOCH_MAX: u64 = 1 << 62;

/// How a reported takeover differs from the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TakeoverNews {
    /// The VM has the host that the takeover names.
    Newer,
    /// The reporter has taken over a VM that the control plane had moved or deleted.
    Overtaken,
    /// The reporter has taken over a VM that the restored state lacks, after it had reported its VMs.
    Unreported,
}

impl State {
    pub fn sites(&self) -> impl Iterator<Item = &Site> {
        self.resources.sites.iter()
    }

    pub fn site(&self, name: &str) -> Option<&Site> {
        self.resources.sites.by_name(DEFAULT_PROJECT, &name.parse().ok()?)
    }

    /// Returns the address to which the host of `vm` migrates it, if that is to `to`.
    pub(crate) fn migration_address(&self, vm: &Vm, to: &Host) -> Option<SocketAddr> {
        self.transfer_address(vm, to, |site| site.migration_network)
    }

    /// Returns the address to which the host of `vm` replicates it, if that is to `to`.
    pub(crate) fn replication_address(&self, vm: &Vm, to: &Host) -> Option<SocketAddr> {
        self.transfer_address(vm, to, |site| site.replication_network)
    }

    fn transfer_address(
        &self,
        vm: &Vm,
        to: &Host,
        network: fn(&SiteSpec) -> Option<Cidr>,
    ) -> Option<SocketAddr> {
        let usual = to.address()?;
        let separate = || {
            let subnet = network(&self.site(to.site_name())?.spec)?;
            // Other sites may use the same subnet.
            self.host_of(vm).filter(|it| it.is_in_site(to.site_name()))?.address_in(subnet)?;
            to.address_in(subnet)
        };
        Some(SocketAddr::new(separate().unwrap_or(usual.ip()), usual.port()))
    }

    /// The settings of the site `name`, which are the defaults if it has no object.
    pub fn site_settings(&self, name: &str) -> SiteSpec {
        self.site(name).map(|site| site.spec.clone()).unwrap_or_default()
    }

    /// The hosts of the site `name`, which may be the default site, in id order.
    pub fn hosts_in_site<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Host> + use<'a> {
        self.hosts_with(&HostKey::Site(HostLocation::hash(name)))
    }

    pub(crate) fn host_ids_in_site(&self, name: &str) -> OrdSet<HostId> {
        self.resources.hosts.ids_with_key(&HostKey::Site(HostLocation::hash(name)))
    }

    /// The hosts that vote on the leases of the site `name`, sorted.
    pub fn site_voters(&self, name: &str) -> &[HostId] {
        self.sites.voters.get(name).map_or(&[], Vec::as_slice)
    }

    /// The site that `vm` is in, or was in when it lost its host. `None` on a cloud host.
    pub fn site_of<'a>(&'a self, vm: &'a Vm) -> Option<&'a str> {
        match self.host_of(vm) {
            Some(host) => host.cloud().is_none().then(|| host.site_name()),
            None => vm.status.former_site.as_deref(),
        }
    }

    /// The control plane as a voter. A restore loses votes, and so makes it another one.
    pub fn witness(&self) -> Voter {
        Voter { id: VoterId::Witness, installation: self.last_restore.map_or(0, |it| it.at.0) }
    }

    /// The control plane's copy of the register of `host`.
    pub fn witness_register(&self, host: HostId) -> Option<&Register> {
        self.sites.registers.get(&host).map(AsRef::as_ref)
    }

    /// Whether the leader acknowledges a heartbeat of `host`, which has the desired set `generation`.
    /// The host then counts on the control plane as its witness, and to know of any takeover.
    pub fn acknowledges(&self, host: &Host, generation: Generation) -> bool {
        generation >= host.status.fence && host.is_reconciled() && self.recovery_mode.is_none()
    }

    /// Whether `host` is in recovery mode, and so has had no orders since a restore.
    pub(crate) fn is_recovering(&self, host: HostId) -> bool {
        self.recovery_mode.is_some()
            || self.host(host).is_some_and(|host| host.status.recovery.is_some())
    }

    /// Finds a host whose report `site` needs to leave recovery mode. A site without voters has had no
    /// failover, and needs none.
    pub(crate) fn awaited_host(&self, site: &str) -> Option<&Host> {
        self.site_voters(site).first()?;
        self.hosts_in_site(site).find(|host| host.is_awaited())
    }

    /// Whether `host` may propose or report a change to the lease of `holder`.
    pub fn may_speak_of(&self, host: HostId, holder: HostId) -> bool {
        let site = self.host(host).and_then(|host| host.status.site.as_ref());
        self.host(holder).is_some() && site.is_some_and(|site| host == holder || site.knows(holder))
    }

    /// Whether `record` is known to be from the present installation of its host. A reinstalled host
    /// starts another register, but a peer that has been away still has the old one.
    pub(crate) fn is_current_record(&self, record: &LeaseRecord) -> bool {
        let id = record.host;
        self.host(id).is_some_and(|host| match host.status.lease.installation {
            0 => !self.rejoined.contains_key(&id),
            installation => record.voters.contains(&Voter { id: VoterId::Host(id), installation }),
        })
    }

    /// Returns the lease that `host` has `reported`, without new voters from other sites. A host and
    /// its voters accept each other's messages, so a report must not introduce them.
    pub(crate) fn admitted_lease(&self, host: &Host, reported: &LeaseReport) -> LeaseReport {
        let is_stranger = |id: HostId| {
            self.host(id).is_some_and(|other| !other.is_in_site(host.site_name()))
                && !host.lease_voters().any(|known| known == id)
                && !self.may_speak_of(host.meta.id, id)
        };
        let mut lease = reported.clone();
        lease.voters.retain(|voter| !matches!(*voter, VoterId::Host(id) if is_stranger(id)));
        lease
    }

    /// Finds a connected host that has `host` as a voter and gets answers from it.
    pub fn answering_peer(&self, host: HostId) -> Option<&Host> {
        self.hosts_with(&HostKey::Voter(host))
            .find(|peer| peer.is_connected() && !peer.status.lease.unreachable.contains(&host))
    }

    /// The former standby host of `vm`, until it has confirmed that it will not take the VM over.
    pub(crate) fn uninformed_standby(&self, vm: &Vm) -> Option<&Host> {
        let (host, generation) = vm.status.former_standby?;
        self.host(host).filter(|it| {
            it.status.accepted < generation && it.status.connectivity != Connectivity::Down
        })
    }

    /// Compares a takeover of `vm` that `reporter` tells of with the state. `None` if it is known,
    /// if the reporter has no say in it, or if the hosts have yet to be compared after a restore.
    pub(crate) fn takeover_news(
        &self,
        reporter: HostId,
        vm: VmId,
        taken: &Ownership,
    ) -> Option<TakeoverNews> {
        let is_resynced = |id| self.host(id).filter(|host| host.is_reconciled());
        let host = is_resynced(reporter).filter(|_| self.recovery_mode.is_none())?;
        let (_, cause) = taken.takeover?;
        if taken.epoch > EPOCH_MAX || taken.host == taken.standby {
            return None;
        }
        let known = self.vm(vm);
        let owner = known.and_then(|vm| self.host_of(vm));
        let is_from_owner = owner.is_some_and(|owner| {
            let is_near = |id| self.host(id).is_some_and(|it| it.is_in_site(owner.site_name()));
            // A vote is on the former host's own offer, so that host had the VM even if a restored
            // backup does not say so.
            let was_offered = cause == TakeoverCause::Vote && self.last_restore.is_some();
            ([taken.host, taken.standby].contains(&owner.meta.id) || was_offered)
                && is_near(reporter)
                && is_near(taken.host)
        });
        if is_from_owner && known.is_some_and(|vm| vm.status.epoch < taken.epoch) {
            // The new host may have reported that a later takeover has replaced this one.
            let is_latest = |new: &&Host| new.leftover(vm).is_none_or(|it| it.epoch <= taken.epoch);
            return is_resynced(taken.host).filter(is_latest).map(|_| TakeoverNews::Newer);
        }
        let is_settled = taken.host != reporter
            || known.is_some_and(|vm| vm.hosts().any(|own| own == reporter))
            || host.leftover(vm).is_some_and(|left| left.epoch >= taken.epoch)
            || host.status.leftovers.len() >= VMS_PER_HOST_MAX;
        // A host accepts no desired set that lacks a VM which it has taken over.
        let is_unreported = known.is_none()
            && self.last_restore.is_some_and(|it| host.status.accepted < it.first_generation)
            && self.deleted_vm(vm).is_none_or(|it| it.status.target != TargetState::Absent)
            && self.resources.vms.len() < VMS_MAX;
        let news = if is_unreported { TakeoverNews::Unreported } else { TakeoverNews::Overtaken };
        (!is_settled).then_some(news)
    }

    /// Lists the hosts of `site` from the label index.
    pub fn site_hosts(&self, site: &str) -> impl Iterator<Item = HostId> {
        self.resources.hosts.ids_with_label(SITE_LABEL, site).into_iter()
    }

    /// Lists the other connected hosts in the site of `host` that have a VM with `image`. Hosts
    /// with older VMs come first, because they are the most likely to have the whole image.
    /// For the package of an upgrade, lists the site's hosts that need the same package.
    pub fn site_peers(&self, host: HostId, image: ImageId) -> Vec<(HostId, SocketAddr)> {
        let Some(site) = self.host(host).and_then(Host::site) else { return Vec::new() };
        if let Some(upgrade) = self.open_upgrade()
            && let Some(index) =
                upgrade.request.packages.iter().position(|it| it.image == Some(image))
        {
            let nodes = upgrade.nodes.iter().filter(|node| {
                node.package == Some(index as u32) && node.site.as_deref() == Some(site)
            });
            let peers = nodes.filter_map(|node| match node.id {
                UpgradeNodeId::Host(id) if id != host => {
                    Some((id, self.host(id).filter(|peer| peer.is_connected())?.address()?))
                }
                _ => None,
            });
            return peers.take(SITE_PEERS_MAX).collect();
        }
        let uses_image = |vm: &&Vm| vm.wanted_images().any(|boot| boot.image == image);
        let mut peers: Vec<_> = self
            .hosts_in_site(site)
            .filter(|peer| peer.meta.id != host && peer.is_connected() && peer.site() == Some(site))
            .filter_map(|peer| {
                let vms = self.vms_on(peer.meta.id).chain(self.standby_vms(peer.meta.id));
                let vms = vms.filter(uses_image);
                Some((vms.map(|vm| vm.meta.created_at).min()?, peer.meta.id, peer.address()?))
            })
            .collect();
        peers.sort_unstable();
        peers.into_iter().take(SITE_PEERS_MAX).map(|(_, id, address)| (id, address)).collect()
    }
}

impl Host {
    /// Returns the host's site, which is its label `site`.
    pub fn site(&self) -> Option<&str> {
        self.meta.labels.value(SITE_LABEL)
    }

    /// Like [`Self::site`], but a host without the label is in the default site.
    pub fn site_name(&self) -> &str {
        self.site().unwrap_or(DEFAULT_SITE)
    }

    /// The label `site` that the host's spec asks for, or else the present one.
    pub(crate) fn wanted_site(&self) -> Option<&str> {
        let labelled = self.spec.labels.as_ref().and_then(|labels| labels.value(SITE_LABEL));
        self.spec.site.as_ref().map(Name::as_str).or(labelled).or(self.site())
    }

    /// The [`Self::wanted_site`] of a host that has reported, if it is not in that site yet.
    pub(crate) fn next_site(&self) -> Option<&str> {
        let wanted = self.wanted_site().filter(|_| self.status.inventory.is_some())?;
        (wanted != self.site_name()).then_some(wanted)
    }

    /// Whether this host is one of [`State::hosts_in_site`].
    pub fn is_in_site(&self, name: &str) -> bool {
        self.site_name() == name && self.cloud().is_none()
    }

    /// Whether the records of this host's VMs are final after the last restore, if there was one.
    pub fn is_reconciled(&self) -> bool {
        !self.status.needs_resync && self.status.recovery.is_none()
    }

    /// Whether this host keeps its site in recovery mode. A witness host has no VMs to report.
    pub fn is_awaited(&self) -> bool {
        let is_down = self.status.connectivity == Connectivity::Down;
        self.status.needs_resync
            && self.status.recovery.as_ref().is_some_and(|it| !(it.is_confirmed_down && is_down))
            && !self.is_witness()
    }

    /// Returns the host's rack within its site, which is its label `rack`.
    pub fn rack(&self) -> Option<&str> {
        self.meta.labels.value("rack")
    }
}
