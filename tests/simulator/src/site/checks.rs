//! Decides from the faults alone, without looking at any lease, when the VMs of a site must run.

use std::time::Duration;

use novacron_agent_core::DomainState;
use novacron_protocol::limits::SITE_VOTERS_MAX;
use novacron_protocol::site::register::{LeaseRecord, VoterId};
use novacron_protocol::{HostId, VmId};

use super::SiteWorld;
use super::control::vm_id;
use crate::checks::{Invariant, Violation};
use crate::env::faults::FaultKind;
use crate::env::faults::site::{SiteFault, VMS};

/// Time without faults after which a site is in its normal state.
const RECOVERY: Duration = Duration::from_secs(30);
/// The longest time from a fault until a standby host runs the VMs: a lease, the votes and a start.
const TAKEOVER_MAX: Duration = Duration::from_secs(15);
/// The same on the word of a BMC, whose first answer may be late or lost.
const BMC_TAKEOVER_MAX: Duration = Duration::from_secs(40);
/// Time without the uplink after which two hosts have agreed to run on without their witness.
const AGREEMENT_MAX: Duration = Duration::from_secs(10);

/// The faults since the site was last in its normal state.
#[derive(Debug, Default)]
pub(super) struct Availability {
    /// When a fault last began or ended.
    changed_at: Duration,
    /// The host and the standby host of each HA VM in that state.
    places: Vec<(VmId, usize, Option<usize>)>,
    /// Whether the hosts and their LAN have had no fault.
    is_site_intact: bool,
    /// Whether machines and links have only failed outright, and none has come back.
    is_degrading: bool,
    /// When a host first lost a voter that others still reach. It may then run on without voters, and
    /// no majority can tell whether it has died since.
    split_at: Option<Duration>,
    /// When the whole site lost the control plane.
    offline_since: Option<Duration>,
    /// The host that was switched off well after that, if the site has had no other fault.
    off_host: Option<usize>,
}

impl Availability {
    pub(super) fn handle_fault(&mut self, now: Duration, fault: FaultKind) {
        let is_remote = matches!(
            fault,
            FaultKind::Blackout(_)
                | FaultKind::ClusterRestored
                | FaultKind::Site(SiteFault::UplinkCut { .. } | SiteFault::LeaderChanges)
        );
        let is_outright = matches!(
            fault,
            FaultKind::HostPartition { .. }
                | FaultKind::HostPowerCut { .. }
                | FaultKind::HostReinstalled { .. }
                | FaultKind::AgentStops { .. }
                | FaultKind::Site(SiteFault::AgentHangs { .. } | SiteFault::LinkCut { .. })
        );
        let has_agreed = self.offline_since.is_some_and(|at| now >= at + AGREEMENT_MAX);
        match fault {
            FaultKind::Blackout(_) | FaultKind::Site(SiteFault::UplinkCut { host: None }) => {
                self.offline_since.get_or_insert(now);
            }
            FaultKind::HostPowerCut { host } if self.is_site_intact && has_agreed => {
                self.off_host = Some(host);
            }
            _ if is_remote => {}
            _ => self.off_host = None,
        }
        self.changed_at = now;
        self.is_site_intact &= is_remote;
        self.is_degrading &= (is_remote || is_outright) && self.split_at.is_none_or(|at| at == now);
        if let FaultKind::Site(
            SiteFault::LinkCut { .. }
            | SiteFault::UplinkCut { host: Some(_) }
            | SiteFault::LeaderChanges,
        ) = fault
        {
            self.split_at.get_or_insert(now);
        }
    }

    pub(super) fn handle_recovery(&mut self, now: Duration) {
        (self.changed_at, self.is_degrading) = (now, false);
    }
}

impl SiteWorld {
    /// Checks that no fault beyond the site stops a VM, and that a VM runs whenever a majority of the
    /// voters is together with its host or its standby host, or a BMC can stand in for the witness.
    pub(super) fn check_availability(&mut self) -> Result<(), Violation> {
        let (quiet_for, state) = (self.now - self.availability.changed_at, &self.control.state);
        if self.active.is_empty() && quiet_for >= RECOVERY && self.check_settled().is_ok() {
            let place = |vm: VmId| {
                let known = state.vm(vm)?;
                Some((
                    vm,
                    self.node_of(known.status.host?),
                    known.standby_host().map(|it| self.node_of(it)),
                ))
            };
            self.availability.places = (1..VMS).map(vm_id).filter_map(place).collect();
            (self.availability.is_site_intact, self.availability.is_degrading) = (true, true);
            self.availability.split_at = None;
            (self.availability.offline_since, self.availability.off_host) = (None, None);
        }
        let Availability { places, is_site_intact, is_degrading, .. } = &self.availability;
        for &(vm, host, standby) in places.iter().filter(|(vm, ..)| !self.is_running(*vm)) {
            if *is_site_intact {
                return Err(Invariant::NoUnrequestedStop
                    .violated(format!("{vm} stopped in a healthy site")));
            }
            let could_run = |node: usize| self.has_majority(node);
            if *is_degrading
                && quiet_for >= TAKEOVER_MAX
                && (could_run(host) || standby.is_some_and(could_run))
            {
                let detail =
                    format!("{vm} of h{} does not run, although there is a majority", host + 1);
                return Err(Invariant::LostHostsAreReplaced.violated(detail));
            }
            if *is_degrading
                && quiet_for >= BMC_TAKEOVER_MAX
                && self.case.has_bmcs_and_ups()
                && self.hosts.len() == 2
                && standby.is_some()
                && self.availability.off_host == Some(host)
            {
                let detail =
                    format!("{vm} does not run, although the BMC of h{} says off", host + 1);
                return Err(Invariant::LostHostsAreReplaced.violated(detail));
            }
        }
        Ok(())
    }

    /// Checks that every VM runs, and that the control plane knows where.
    pub(super) fn check_settled(&self) -> Result<(), Violation> {
        let (state, unsettled) =
            (&self.control.state, |detail| Err(Invariant::Convergence.violated(detail)));
        for id in (0..VMS).map(vm_id) {
            let Some(vm) = state.vm(id) else { return unsettled(format!("{id} is unknown")) };
            let host = vm.status.host.map(|host| &self.hosts[self.node_of(host)].machine);
            if host.is_none_or(|it| it.hypervisor.state(id) != Some(DomainState::On)) {
                return unsettled(format!(
                    "{vm} does not run on {:?}: {:?}",
                    vm.status.host, vm.status.seen
                ));
            }
        }
        for host in state.hosts() {
            let machine = &self.hosts[self.node_of(host.meta.id)].machine;
            let has_news =
                machine.core().is_none_or(|core| !core.site_report().takeovers.is_empty());
            let lacks_voters = !machine.is_revocable()
                && state.vms_on(host.meta.id).any(|vm| vm.spec.needs_lease());
            if !host.is_connected() || has_news || lacks_voters || !host.status.leftovers.is_empty()
            {
                return unsettled(format!(
                    "{host} has not recovered: {:?}",
                    machine.core().map(novacron_agent_core::HostReconciler::site_report)
                ));
            }
        }
        match state.open_operations().next() {
            Some(open) => Err(Invariant::OperationsEnd
                .violated(format!("{} of {:?} is open", open.spec.kind, open.spec.subject))),
            None if state.recovery_mode().is_some() => {
                unsettled("the cluster is in recovery mode".to_owned())
            }
            None => Ok(()),
        }
    }

    fn is_running(&self, vm: VmId) -> bool {
        self.hosts.iter().any(|host| host.machine.hypervisor.is_on(vm))
    }

    /// Whether host `node` is in a majority whose members all reach each other, and no other host.
    fn has_majority(&self, node: usize) -> bool {
        let is_up = |host: &usize| self.hosts[*host].machine.runs() && !self.is_hanging(*host);
        let up = || (0..self.hosts.len()).filter(is_up);
        let group =
            Vec::from_iter(up().filter(|other| *other == node || self.is_open(node, *other)));
        let is_closed = |a: &usize| {
            up().all(|b| {
                *a == b || [self.is_open(*a, b), self.is_open(b, *a)] == [group.contains(&b); 2]
            })
        };
        // Any of the hosts outside the group may be a voter.
        let voters = self.hosts.len().min(SITE_VOTERS_MAX);
        let votes = voters.saturating_sub(self.hosts.len() - group.len());
        let has_witness =
            voters.is_multiple_of(2) && group.iter().all(|host| self.has_uplink(*host));
        let is_rivalled = 2 * votes == voters
            && up().any(|other| !group.contains(&other) && self.has_uplink(other));
        is_up(&node)
            && group.iter().all(is_closed)
            && 2 * (votes + usize::from(has_witness && !is_rivalled)) > voters
    }
}

/// Summarises a record for the trace.
pub(super) fn describe(record: &LeaseRecord) -> String {
    let name = |host: HostId| format!("h{}", host.as_uuid().as_u128());
    let voters = record.voters.iter().map(|voter| match voter.id {
        VoterId::Host(host) => name(host),
        VoterId::Witness => "witness".to_owned(),
    });
    let vms = record
        .vms
        .iter()
        .map(|(vm, it)| format!("vm-{}@{} on {}", vm.as_uuid().as_u128(), it.epoch, name(it.host)));
    let (voters, vms) = (Vec::from_iter(voters).join(" "), Vec::from_iter(vms).join(", "));
    format!("{} #{} {:?} by {voters}: {vms}", name(record.host), record.version.term, record.status)
}
