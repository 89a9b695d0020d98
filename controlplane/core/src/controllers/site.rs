//! Chooses the voters of each site, and follows what the sites report.
//!
//! A site revokes the lease of a lost host and takes its VMs over by itself. If VMs remain, such as
//! those without a standby host, the leader has the site release them and then moves them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::SITE_VOTERS_MAX;
use novacron_protocol::site::DEFAULT_SITE;
use novacron_protocol::site::register::{LeaseRecord, LeaseStatus};
use novacron_protocol::wire::agent::HostReport;
use novacron_protocol::{Generation, HostId};

use crate::command::{Command, ReportedTakeover, SiteCommand};
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::{State, TakeoverNews};

/// Maximum number of takeovers in one command.
const TAKEOVERS_PER_COMMAND: usize = 256;
/// Time after a revocation in which a standby host may still claim its VMs.
const CLAIM_GRACE: Duration = Duration::from_secs(10);
/// Interval at which a site is asked again to release the VMs of a host.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// A request for `voter` to have its site release the VMs of `host`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReleaseRequest {
    pub voter: HostId,
    pub host: HostId,
    pub generation: Generation,
}

/// A host whose lease its site has revoked.
#[derive(Debug, Clone)]
struct Revocation {
    record: LeaseRecord,
    reporters: Vec<HostId>,
    /// When the leader heard of it.
    since: Duration,
    /// When the site may next be asked for the release.
    ask_at: Duration,
}

#[derive(Debug, Default)]
pub(super) struct SiteController {
    /// The sites whose voters must be reviewed.
    changed_sites: BTreeSet<String>,
    /// Hosts whose latest report on the site may not be recorded, or tells of takeovers.
    unsettled: BTreeSet<HostId>,
    revocations: BTreeMap<HostId, Revocation>,
    /// The hosts that lose a VM by the commands of the latest pass.
    losing: BTreeSet<HostId>,
    requests: Vec<ReleaseRequest>,
}

impl SiteController {
    pub(super) fn handle_report(&mut self, host: HostId) {
        self.unsettled.insert(host);
    }

    /// Takes note of a changed record of a host.
    pub(super) fn handle_host(&mut self, state: &State, old: Option<&Host>, new: Option<&Host>) {
        for host in old.into_iter().chain(new) {
            let site = host.site_name();
            let needs_voters = site != DEFAULT_SITE
                || !state.site_voters(site).is_empty()
                || state.vms_on(host.meta.id).any(|vm| vm.spec.needs_lease());
            if needs_voters && !self.changed_sites.contains(site) {
                self.changed_sites.insert(site.to_owned());
            }
        }
    }

    /// Returns the commands that record the `reports` and keep the voters in order.
    pub(super) fn reconcile(
        &mut self,
        now: Duration,
        state: &State,
        reports: &BTreeMap<HostId, HostReport>,
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        // The settings of the default site reach its hosts only together with its voters.
        if state.site_voters(DEFAULT_SITE).is_empty()
            && (state.site(DEFAULT_SITE).is_some()
                || !state.site_credentials(DEFAULT_SITE).is_empty())
        {
            self.changed_sites.insert(DEFAULT_SITE.to_owned());
        }
        self.changed_sites.retain(|site| {
            let voters = choose_voters(state, site);
            let differs = voters != state.site_voters(site);
            commands.extend(differs.then(|| SiteCommand::SetVoters { site: site.clone(), voters }));
            differs
        });
        self.losing.clear();
        let earlier = std::mem::take(&mut self.revocations);
        for id in std::mem::take(&mut self.unsettled) {
            let Some((host, report)) = state.host(id).zip(reports.get(&id)) else { continue };
            let count = commands.len();
            let is_new =
                report.site.events.iter().any(|it| it.number.is_after(host.status.last_event));
            let status = state.admitted_lease(host, &report.site.status);
            if is_new || status != host.status.lease {
                let events = report.site.events.clone();
                commands.push(SiteCommand::Report { host: id, status, events });
            }
            for takeovers in self.news(state, id, report).chunks(TAKEOVERS_PER_COMMAND) {
                commands
                    .push(SiteCommand::LearnTakeovers { host: id, takeovers: takeovers.to_vec() });
            }
            for record in revoked_records(state, id, report) {
                self.note_revocation(now, id, record, earlier.get(&record.host));
            }
            if commands.len() > count
                || !report.site.takeovers.is_empty()
                || !report.site.revoked.is_empty()
            {
                self.unsettled.insert(id);
            }
        }
        commands.into_iter().map(Command::Site).collect()
    }

    /// The hosts that their sites have revoked, and that the leader cannot reach either. The takeovers
    /// from them are all recorded.
    pub(super) fn revoked<'a>(&self, state: &'a State) -> impl Iterator<Item = &'a Host> {
        let hosts = self.revocations.keys().filter(|id| !self.losing.contains(id));
        let hosts = hosts.filter_map(|id| state.host(*id));
        hosts.filter(|host| host.status.connectivity == Connectivity::Disconnected)
    }

    /// Whether the control plane may move the VMs of `host` without asking its site.
    pub(super) fn is_released(&self, host: &Host) -> bool {
        let status = self.revocations.get(&host.meta.id).map(|it| it.record.status);
        status == Some(LeaseStatus::Released(host.status.generation))
    }

    /// The connected hosts that get no lease until their desired set changes.
    pub(super) fn returned<'a>(&self, state: &'a State) -> impl Iterator<Item = &'a Host> {
        let hosts = self.revocations.keys().filter_map(|id| state.host(*id));
        hosts.filter(|host| host.is_connected() && self.is_released(host))
    }

    /// Asks the site of `host` to release it, unless a standby host is about to claim one of `vms`.
    pub(super) fn request_release<'a>(
        &mut self,
        now: Duration,
        state: &State,
        host: &Host,
        mut vms: impl Iterator<Item = &'a Vm>,
    ) {
        let Some(revocation) = self.revocations.get_mut(&host.meta.id) else { return };
        let may_be_claimed = |vm: &Vm| {
            let offer = revocation.record.vms.get(&vm.meta.id).filter(|it| it.host == host.meta.id);
            let standby = offer.and_then(|offer| state.host(offer.standby));
            standby.is_some_and(|it| {
                it.status.connectivity != Connectivity::Down
                    && !it.status.lease.unready.contains(&vm.meta.id)
            })
        };
        if now < revocation.ask_at
            || (now < revocation.since + CLAIM_GRACE && vms.any(may_be_claimed))
        {
            return;
        }
        revocation.ask_at = now + RELEASE_INTERVAL;
        let (host, generation) = (host.meta.id, host.status.generation);
        let voters = revocation.reporters.iter().filter(|voter| **voter != host);
        self.requests.extend(voters.map(|&voter| ReleaseRequest { voter, host, generation }));
    }

    pub(super) fn take_requests(&mut self) -> Vec<ReleaseRequest> {
        std::mem::take(&mut self.requests)
    }

    /// Whether the latest pass has found a takeover from `host` that the state lacks.
    pub(super) fn is_losing(&self, host: HostId) -> bool {
        self.losing.contains(&host)
    }

    /// Lists the takeovers in the `report` of `host` that would change the state.
    fn news(&mut self, state: &State, host: HostId, report: &HostReport) -> Vec<ReportedTakeover> {
        let own = report.site.takeovers.iter().map(|(vm, it)| (*vm, *it, true));
        let decided = revoked_records(state, host, report).flat_map(|record| &record.vms);
        // A record outlasts the reinstallation of the claimant. A former host that is up speaks for itself.
        let decided =
            decided.filter(|(_, it)| !state.host(it.standby).is_some_and(Host::is_connected));
        let mut news = BTreeMap::new();
        for (vm, ownership, is_own) in own.chain(decided.map(|(vm, it)| (*vm, *it, false))) {
            match state.takeover_news(host, vm, &ownership) {
                Some(TakeoverNews::Newer) => {
                    self.losing.extend(state.vm(vm).and_then(|it| it.status.host));
                }
                // A record keeps its claims long after they were followed.
                Some(TakeoverNews::Overtaken | TakeoverNews::Unreported) if is_own => {}
                _ => continue,
            }
            let request = report.overrides.iter().find(|it| it.0 == vm && ownership.host == host);
            news.entry(vm).or_insert(ReportedTakeover {
                vm,
                ownership,
                request: request.map(|it| it.1),
            });
        }
        news.into_values().collect()
    }

    fn note_revocation(
        &mut self,
        now: Duration,
        reporter: HostId,
        record: &LeaseRecord,
        earlier: Option<&Revocation>,
    ) {
        let (since, ask_at) = earlier.map_or((now, now), |it| (it.since, it.ask_at));
        let first = || Revocation { record: record.clone(), reporters: Vec::new(), since, ask_at };
        let known = self.revocations.entry(record.host).or_insert_with(first);
        known.reporters.push(reporter);
        if record.version > known.record.version {
            known.record = record.clone();
        }
    }
}

/// The revoked records in the `report` of `host` on which the control plane may act.
fn revoked_records<'a>(
    state: &'a State,
    host: HostId,
    report: &'a HostReport,
) -> impl Iterator<Item = &'a LeaseRecord> {
    let records = report.site.revoked.iter();
    records.filter(move |it| state.may_speak_of(host, it.host) && state.is_current_record(it))
}

/// Chooses the voters of `site`. In a small site those are all hosts. In a larger one, a voter that
/// is unreachable or cordoned gives way to another host, preferably in a rack without a voter.
fn choose_voters(state: &State, site: &str) -> Vec<HostId> {
    let current = state.site_voters(site);
    let is_fit = |host: &Host| host.is_in_site(site) && host.is_in_service();
    let all_fit = current.iter().all(|id| state.host(*id).is_some_and(is_fit));
    if all_fit && current.len() == SITE_VOTERS_MAX {
        return current.to_vec();
    }
    let (mut hosts, mut chosen) = (Vec::from_iter(state.hosts_in_site(site)), Vec::<&Host>::new());
    while chosen.len() < SITE_VOTERS_MAX {
        let rank = |(_, host): &(usize, &&Host)| {
            let is_new_rack = chosen.iter().all(|voter| voter.rack() != host.rack());
            (is_fit(host), current.contains(&host.meta.id), is_new_rack, Reverse(host.meta.id))
        };
        let Some((best, _)) = hosts.iter().enumerate().max_by_key(rank) else { break };
        chosen.push(hosts.swap_remove(best));
    }
    let mut voters = Vec::from_iter(chosen.iter().map(|host| host.meta.id));
    voters.sort_unstable();
    voters
}
