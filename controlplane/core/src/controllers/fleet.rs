//! The leader's controller for hosts and VMs: turns agent reports and desired state into commands.
//!
//! [`FleetController::reconcile`] is level-triggered and idempotent, so lost commands are proposed
//! again and duplicates are harmless. The caller proposes the returned commands, waits until they
//! are applied or fail, and calls again. A call visits only the hosts that changed, reported,
//! are unreachable or are being drained.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::host::{Connectivity, HostInventory};
use novacron_protocol::storage::replica::ObservedReplica;
use novacron_protocol::wire::agent::HostReport;
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{Generation, HostId, OperationId, Timestamp, VmId};

use crate::command::{
    ClusterCommand, Command, FederationCommand, HostCommand, OperationCommand, VmCommand,
};
use crate::constraints::missing_disks;
use crate::controllers::liveness::HostLiveness;
use crate::controllers::locked_keys::LockedKeys;
use crate::controllers::placement::VmPlacer;
use crate::controllers::preemption::PreemptionController;
use crate::controllers::replica::ReplicaPlacer;
use crate::controllers::site::{ReleaseRequest, SiteController};
use crate::forecast::Forecasts;
use crate::resources::federation::reservation::ReservationCommand;
use crate::resources::host::{Host, HostKey, HostSpec};
use crate::resources::vm::{Vm, VmKey, VmReport};
use crate::scheduler::drain::{self, DrainStep};
use crate::scheduler::failover;
use crate::state::State;
use crate::store::Store;

/// Maximum number of VM reports in one `Observe` command. A report has up to four texts of 1,024
/// bytes and a few shorter ones, so a command takes about 200 kB, below the command size limit.
const OBSERVATIONS_PER_COMMAND: usize = 36;
/// Maximum number of replica reports in one `ObserveReplicas` command. Bounds the command's size,
/// because each report may include a 512-byte error message.
const REPLICAS_PER_COMMAND: usize = 256;
/// Maximum number of timed-out operations listed in one `Expire` command.
const EXPIRIES_PER_COMMAND: usize = 1_000;

/// The Raft leader's controller for hosts and VMs. Holds the latest agent reports received since
/// this member became leader.
#[derive(Debug, Default)]
pub struct FleetController {
    liveness: HostLiveness,
    sites: SiteController,
    inventories: BTreeMap<HostId, HostInventory>,
    /// Hosts whose latest inventory may differ from the recorded one.
    new_inventories: BTreeSet<HostId>,
    /// The host records at the latest call to [`Self::reconcile`].
    hosts: Store<HostSpec>,
    reports: BTreeMap<HostId, HostReport>,
    /// Hosts whose latest report may list local overrides.
    overriding: BTreeSet<HostId>,
    /// VM start and stop requests made on a host (`--local`) that this leader has already proposed
    /// to Raft. Each is identified by the VM and the version of its desired state at the time.
    adopted: BTreeSet<(VmId, Generation)>,
    /// Hosts whose latest VM report may not be recorded in the replicated state yet.
    unsettled: BTreeSet<HostId>,
    /// The status of VM disk replicas, as last reported by each host.
    replicas: BTreeMap<HostId, Vec<ObservedReplica>>,
    /// Hosts that have reported on their disk replicas since the last call to `reconcile`.
    new_replica_reports: BTreeSet<HostId>,
    vm_placer: VmPlacer,
    replica_placer: ReplicaPlacer,
    preemption: PreemptionController,
    locked_keys: LockedKeys,
}

impl FleetController {
    /// Creates the controller for a new leader. A host counts as disconnected after `host_timeout`
    /// without a message.
    pub fn new(now: Duration, host_timeout: Duration) -> Self {
        Self { liveness: HostLiveness::new(now, host_timeout), ..Self::default() }
    }

    pub fn handle_heartbeat(&mut self, now: Duration, host: HostId) {
        self.liveness.handle_contact(now, host);
    }

    pub fn handle_inventory(&mut self, now: Duration, host: HostId, inventory: HostInventory) {
        self.liveness.handle_contact(now, host);
        self.inventories.insert(host, inventory);
        self.new_inventories.insert(host);
    }

    pub fn handle_report(&mut self, now: Duration, host: HostId, report: HostReport) {
        self.liveness.handle_contact(now, host);
        self.sites.handle_report(host);
        match report.overrides.is_empty() {
            true => self.overriding.remove(&host),
            false => self.overriding.insert(host),
        };
        #[cfg(feature = "planted")]
        if novacron_protocol::planted::is_injected(
            novacron_protocol::planted::InjectedBug::LoseOperation,
        ) && self.reports.get(&host).is_none_or(|before| before.vms == report.vms)
        {
            self.reports.insert(host, report);
            return;
        }
        self.reports.insert(host, report);
        self.unsettled.insert(host);
    }

    /// Records a host's report on its outgoing and incoming disk replication.
    pub fn handle_replicas(&mut self, now: Duration, host: HostId, replicas: Vec<ObservedReplica>) {
        self.liveness.handle_contact(now, host);
        match replicas.is_empty() {
            true => self.replicas.remove(&host),
            false => self.replicas.insert(host, replicas),
        };
        self.new_replica_reports.insert(host);
    }

    /// Sets the load forecasts for the placement of new VMs. Cheap if they have not changed.
    pub fn handle_forecasts(&mut self, forecasts: Forecasts) {
        self.vm_placer.set_forecasts(forecasts);
    }

    /// Records which data keys the leader lacks. No VM moves to or from a host that needs one.
    pub fn handle_locked_keys(&mut self, keys: LockedKeys) {
        self.locked_keys = keys;
    }

    /// Returns the commands to propose. `now` is monotonic; `at` is wall-clock time, for operation
    /// deadlines.
    pub fn reconcile(&mut self, now: Duration, at: Timestamp, state: &State) -> Vec<Command> {
        self.follow_hosts(state);
        // Inventories precede observations, so that a released disk always counts towards a quota.
        let mut commands = self.new_inventories(state);
        let changes = self.liveness.poll_changes(now);
        if !changes.is_empty() {
            commands.push(HostCommand::SetConnectivity { hosts: changes }.into());
        }
        // A host reports on a VM that it has taken over, and confirms a set that lacks the VM.
        commands.extend(self.sites.reconcile(now, state, &self.reports));
        commands.extend(self.new_observations(state));
        commands.extend(self.new_overrides(state));
        commands.extend(self.new_replicas(now, state));
        if state.is_ahead_of(at) {
            commands.push(ClusterCommand::CorrectTime { to: at }.into());
        }
        if state.recovery_mode().is_some() {
            return commands;
        }
        let mut plan = state.clone();
        let withheld = self.locked_keys.withheld_hosts(state);
        commands.extend(self.failovers(now, &mut plan, &withheld));
        commands.extend(self.vm_placer.placements(now, &mut plan, &self.locked_keys, &withheld));
        commands.extend(self.preemption.reconcile(now, &plan, &self.locked_keys, &withheld));
        commands.extend(self.replica_placer.placements(now, &mut plan));
        commands.extend(disk_recoveries(state));
        commands.extend(drains(state, at, &withheld));
        commands.extend(expiries(state, at));
        if state.late_reservations(at).next().is_some() {
            commands.push(FederationCommand::Reservation(ReservationCommand::Expire).into());
        }
        commands
    }

    /// The time at which `reconcile` must run even without new messages or state changes.
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.liveness.poll_timeout().into_iter().chain(self.preemption.poll_timeout()).min()
    }

    /// Returns the requests to send to hosts after a call to [`Self::reconcile`].
    pub fn take_release_requests(&mut self) -> Vec<ReleaseRequest> {
        self.sites.take_requests()
    }

    /// Returns commands that move the VMs that their sites leave to the control plane. Reserves
    /// capacity for them in `plan`, a scratch copy of the cluster state. Skips the `withheld` hosts,
    /// which cannot be sent their desired state.
    fn failovers(
        &mut self,
        now: Duration,
        plan: &mut State,
        withheld: &BTreeSet<HostId>,
    ) -> Vec<Command> {
        let known = plan.clone();
        let down = known.hosts_with(&HostKey::Unreachable).filter(|host| {
            host.status.connectivity == Connectivity::Down && !self.sites.is_losing(host.meta.id)
        });
        let revoked = self.sites.revoked(&known).filter(|_| known.disarmed().is_none());
        // After a restore, the list of a host's VMs may be outdated until it has reported.
        let is_known = |host: &&Host| host.is_reconciled() && !withheld.contains(&host.meta.id);
        let lost: Vec<&Host> = down.chain(revoked).filter(is_known).collect();
        // Nothing stops a standby host from claiming the VMs of a host that is only said to be down.
        let is_down = |host: &Host| host.status.connectivity == Connectivity::Down;
        let awaited = |vm: &Vm| {
            known.uninformed_standby(vm).filter(|_| known.host_of(vm).is_some_and(is_down))
        };
        // A connected one answers at once. Until then, VMs of lower priority must not take the room.
        let is_ready = |vm: &Vm| {
            awaited(vm).is_none_or(|it| it.is_connected() && !withheld.contains(&it.meta.id))
        };
        let mut commands = Vec::new();
        for (id, moves) in failover::moves(plan, &lost, withheld, is_ready) {
            let Some(host) = known.host(id).filter(|_| !moves.is_empty()) else { continue };
            if moves.iter().any(|(vm, _)| known.vm(*vm).and_then(&awaited).is_some()) {
                continue;
            }
            if is_down(host) || self.sites.is_released(host) {
                let generation = host.status.generation;
                commands.push(HostCommand::FailOver { host: id, generation, moves }.into());
            } else {
                let vms = moves.iter().filter_map(|(vm, _)| known.vm(*vm));
                self.sites.request_release(now, &known, host, vms);
            }
        }
        // A host that is back before its VMs have moved needs a new generation to get a lease.
        commands.extend(self.sites.returned(&known).map(|host| {
            let (host, generation) = (host.meta.id, host.status.generation);
            HostCommand::FailOver { host, generation, moves: Vec::new() }.into()
        }));
        commands
    }

    /// Takes note of the hosts that changed, and forgets those that do not exist.
    fn follow_hosts(&mut self, state: &State) {
        let earlier = std::mem::replace(&mut self.hosts, state.store().clone());
        self.liveness.handle_fleet(self.hosts.len());
        let changed = self.hosts.changes_since(&earlier).map(|change| {
            self.sites.handle_host(state, change.old, change.new);
            change.id
        });
        for id in changed.chain(self.liveness.returning()).collect::<Vec<_>>() {
            let host = state.host(id);
            self.liveness.handle_host(id, host);
            self.new_inventories.insert(id);
            if host.is_none_or(Host::is_revoked) {
                self.inventories.remove(&id);
                self.reports.remove(&id);
                self.overriding.remove(&id);
                self.unsettled.remove(&id);
                self.replicas.remove(&id);
            }
        }
    }

    /// Returns commands that record the disk replica status that hosts have reported.
    ///
    /// Reports that were already processed are checked again periodically, for the following case.
    /// A replica is removed from a host and then assigned to the same host again, which clears its
    /// recorded status. The host may notice neither change, so it sends no new report.
    fn new_replicas(&mut self, now: Duration, state: &State) -> Vec<Command> {
        let mut hosts = std::mem::take(&mut self.new_replica_reports);
        if self.replica_placer.is_scan_due(now) {
            hosts.extend(self.replicas.keys().copied());
        }
        let mut commands = Vec::new();
        for host in hosts {
            let is_update = |replica: &&ObservedReplica| state.is_replica_update(host, replica);
            let reported = self.replicas.get(&host).into_iter().flatten();
            let updates: Vec<ObservedReplica> = reported.filter(is_update).cloned().collect();
            commands.extend(updates.chunks(REPLICAS_PER_COMMAND).map(|replicas| {
                HostCommand::ObserveReplicas { host, replicas: replicas.to_vec() }.into()
            }));
        }
        commands
    }

    fn new_inventories(&mut self, state: &State) -> Vec<Command> {
        let mut commands = Vec::new();
        self.new_inventories.retain(|&host| {
            let known = state.host(host);
            let recorded = known.and_then(|host| host.status.inventory.as_ref());
            let changed = self.inventories.get(&host).filter(|it| Some(*it) != recorded);
            let Some(reported) = changed else { return false };
            let own = known.map_or(Cow::Borrowed(reported), |it| state.own_inventory(it, reported));
            if Some(&*own) != recorded {
                let inventory = own.into_owned();
                commands.push(HostCommand::SetInventory { host, inventory }.into());
            }
            // A volume that was left out appears once the state allows it.
            true
        });
        commands
    }

    /// Returns commands that record the VM starts and stops that operators requested on hosts with
    /// `--local`.
    fn new_overrides(&mut self, state: &State) -> Vec<Command> {
        let mut commands = Vec::new();
        for (&host, report) in
            self.overriding.iter().filter_map(|id| self.reports.get_key_value(id))
        {
            for &(id, request) in &report.overrides {
                let Some(vm) = state.vm(id).filter(|vm| vm.status.host == Some(host)) else {
                    continue;
                };
                // An operator started or stopped this VM directly on its host. Propose each such
                // request at least once, so that it reaches the event log. Propose it again for as
                // long as it would still change the VM.
                if self.adopted.insert((id, request.revision)) || vm.accepts_override(&request) {
                    commands.push(VmCommand::AdoptOverride { host, vm: id, request }.into());
                }
            }
        }
        self.adopted.retain(|(vm, _)| state.vm(*vm).is_some());
        commands
    }

    fn new_observations(&mut self, state: &State) -> Vec<Command> {
        let mut commands = Vec::new();
        self.unsettled.retain(|id| {
            // After a restore from backup, skip each host until its VMs have been imported. Before
            // that, the host may report VMs that are missing from the backup. The state machine
            // would ignore those reports, and the leader would propose them again and again.
            let host = state.host(*id).filter(|host| !host.status.needs_resync);
            let (Some(report), Some(host)) = (self.reports.get(id), host) else { return true };
            let updates: Vec<ObservedVm> =
                report.vms.iter().filter(|seen| is_update(state, *id, seen)).cloned().collect();
            let generation = report.generation;
            let observe = |vms: &[_]| {
                HostCommand::Observe { host: *id, generation, vms: vms.to_vec() }.into()
            };
            let has_newer_set = generation.min(host.status.generation) > host.status.accepted;
            if updates.is_empty() && has_newer_set {
                commands.push(observe(&[]));
            }
            commands.extend(updates.chunks(OBSERVATIONS_PER_COMMAND).map(observe));
            // What a host reports of a VM that it has taken over counts once that is recorded, and an
            // abort once the destination has answered.
            let is_early = !report.site.takeovers.is_empty()
                || state.vms_on(*id).any(|vm| vm.awaits_destination(state.receiver_of(vm)));
            has_newer_set || !updates.is_empty() || is_early
        });
        commands
    }
}

/// Whether an agent's `report` on a VM would change the replicated state.
fn is_update(state: &State, host: HostId, report: &ObservedVm) -> bool {
    if let Some(host) = state.host(host).filter(|host| host.has_leftover(report.id)) {
        return host.confirms_leftover_removed(report);
    }
    let Some(vm) = state.vm(report.id) else { return false };
    if vm.migration_event(host, report, state.receiver_of(vm)).is_some()
        || vm.move_report(host, report).is_some()
        || vm.disk_move_outcome(host, report).is_some()
    {
        return true;
    }
    // The state machine ignores a report from a host that does not own the VM. It also ignores a
    // report about a newer version of the VM than it knows. Skip both here, or the leader would
    // propose them again and again.
    if vm.status.host != Some(host) || report.revision > vm.status.revision {
        return false;
    }
    vm.status.seen.as_ref().is_none_or(|seen| {
        report.revision >= seen.revision && *seen != VmReport::new(report, seen.at)
    })
}

/// Returns commands that start the next migrations of each host drain, or end a drain that is
/// complete or blocked. A migration waits while the desired state of either host is `withheld`.
fn drains(state: &State, at: Timestamp, withheld: &BTreeSet<HostId>) -> Vec<Command> {
    let mut commands = Vec::new();
    for host in state.hosts_with(&HostKey::Draining).filter(|it| it.status.recovery.is_none()) {
        let Some(drain) = &host.status.drain else { continue };
        match drain::next(state, host, drain) {
            DrainStep::Wait => {}
            DrainStep::End => {
                commands.push(HostCommand::EndDrain { host: host.meta.id }.into());
            }
            DrainStep::Migrate(vms) => commands.extend(vms.into_iter().filter_map(|(vm, to)| {
                if withheld.contains(&host.meta.id) || withheld.contains(&to) {
                    return None;
                }
                let operation = drain::operation_id(host.meta.id, state.vm(vm)?, at);
                let (to, expected) = (Some(to), None);
                Some(VmCommand::Migrate { vm, to, auto_converge: true, operation, expected }.into())
            })),
        }
    }
    commands
}

/// Returns commands that give the VMs of replaced hosts their missing disks.
fn disk_recoveries(state: &State) -> impl Iterator<Item = Command> {
    state.resources.vms.with_key(&VmKey::RecoversDisks).filter_map(|vm| {
        if vm.status.host.is_some_and(|host| state.is_recovering(host)) {
            return None;
        }
        let (from, expected) =
            (missing_disks::obvious_source(state, vm)?, Some(vm.meta.generation));
        Some(VmCommand::Recover { vm: vm.meta.id, from, operation: None, expected }.into())
    })
}

fn expiries(state: &State, at: Timestamp) -> Option<Command> {
    let late = state.late_operations(at);
    let operations: Vec<OperationId> =
        late.map(|operation| operation.meta.id).take(EXPIRIES_PER_COMMAND).collect();
    (!operations.is_empty()).then_some(OperationCommand::Expire { operations }.into())
}
