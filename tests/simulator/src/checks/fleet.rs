//! Invariant checks on the replicated state. No host is allocated more than its capacity. VMs are
//! placed or failed over only onto hosts that can run them. Every accepted operation eventually
//! finishes.

use std::collections::BTreeSet;

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::event::{EventKind, EventScope};
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::member::{Member, MemberRole};
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::group::InstanceGroupSpec;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, LogIndex, MemberId, OperationId};

use super::{Invariant, Violation, scheduling};

#[derive(Debug, Default)]
pub struct FleetChecks {
    /// The newest cluster state that any member has applied.
    latest: State,
    accepted: BTreeSet<OperationId>,
    failovers: u64,
    migrations: u64,
}

impl FleetChecks {
    /// Records that a client was told that `operation` has started.
    pub fn observe_accepted(&mut self, operation: OperationId) {
        self.accepted.insert(operation);
    }

    /// The newest cluster state that any member has applied.
    pub fn latest(&self) -> &State {
        &self.latest
    }

    /// Number of VMs that failed over.
    pub fn failovers(&self) -> u64 {
        self.failovers
    }

    /// Number of completed migrations.
    pub fn migrations(&self) -> u64 {
        self.migrations
    }

    /// Number of VMs that instance groups created.
    pub fn instances(&self) -> u64 {
        self.latest.store::<InstanceGroupSpec>().iter().map(|group| group.status.last_number).sum()
    }

    /// Returns the members that were just promoted to Raft voter. Finds them by comparing `state`
    /// with the newest cluster state that this checker has recorded.
    pub(super) fn new_voters(&self, state: &State) -> Vec<MemberId> {
        let is_newer = state.applied() > self.latest.applied();
        let votes = |member: &Member| member.status.role == MemberRole::Voter;
        let is_new = |member: &&Member| {
            votes(member) && self.latest.member(member.meta.id).is_some_and(|before| !votes(before))
        };
        let new = state.members().filter(|_| is_newer).filter(is_new);
        new.map(|member| member.meta.id).collect()
    }

    pub(super) fn observe_state(&mut self, state: &State) -> Result<(), Violation> {
        if state.applied() <= self.latest.applied() {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.latest, state.clone());
        state.hosts().try_for_each(|host| check_host(&before, state, host))?;
        if state.applied() != before.applied().next() {
            return Ok(());
        }
        let events =
            || state.events().after(EventScope::Everything, before.applied()).into_iter().flatten();
        // The control plane only records a takeover, whose plan may have been older than the state.
        let is_takeover = events().any(|event| event.message.ends_with("by the host's clock)"));
        if !is_takeover {
            scheduling::check_entry(&before, state)?;
        }
        let places = |kind| matches!(kind, EventKind::VmPlaced | EventKind::VmFailedOver);
        for event in events() {
            self.migrations += u64::from(event.kind == EventKind::VmMigrated);
            let Some(ResourceId::Vm(id)) = event.object else { continue };
            self.failovers += u64::from(event.kind == EventKind::VmFailedOver);
            if let Some(vm) = state.vm(id).filter(|_| places(event.kind) && !is_takeover) {
                check_placement(&before, state.applied(), vm)?;
            }
        }
        Ok(())
    }

    /// Checks that all operations, such as starting a VM, have finished by the end of the
    /// simulation. An operation may be unfinished only if no host has room for its VM, or if the
    /// VM's host is disconnected.
    pub(super) fn check_ended(
        &self,
        state: &State,
        is_revocable: impl Fn(HostId) -> bool,
    ) -> Result<(), Violation> {
        if let Some(lost) = self.accepted.iter().find(|id| state.operation(**id).is_none()) {
            let detail = format!("operation {lost} was accepted and is not known");
            return Err(Invariant::OperationsEnd.violated(detail));
        }
        let could_go = |vm: &Vm| {
            let allows = |host| scheduling::broken_rule(state, vm, host).is_none();
            let is_migrating = vm.status.migration.is_some() || vm.status.cluster_move.is_some();
            !is_migrating && state.hosts().any(|host| can_take(host, vm) && allows(host))
        };
        let lost = |vm: &Vm| {
            let host = vm.status.host.and_then(|id| state.host(id));
            host.filter(|host| host.status.connectivity != Connectivity::Connected)
        };
        let is_left = |vm: &&Vm| {
            lost(vm)
                .is_some_and(|host| may_fail_over(state, host, vm) && is_revocable(host.meta.id))
        };
        if let Some(vm) = state.vms().filter(is_left).find(|vm| could_go(vm)) {
            let detail = format!("{} is still on a host that is gone", vm.meta.name);
            return Err(Invariant::LostHostsAreReplaced.violated(detail));
        }
        for operation in state.open_operations() {
            let vm = state.vms().find(|vm| {
                state
                    .open_operation_of(vm.meta.id)
                    .is_some_and(|open| open.meta.id == operation.meta.id)
            });
            let is_gone = |id| state.host(id).is_some_and(|host| !host.is_connected());
            let waits = |vm: &Vm| {
                // `OwnerChecks` judges migrations between clusters.
                vm.status.cluster_move.is_some()
                    || lost(vm).is_some()
                    || vm.status.migration.iter().any(|it| is_gone(it.peer))
                    || (vm.status.host.is_none() && !could_go(vm))
            };
            if !vm.is_some_and(waits) {
                let (id, kind, waits) = (
                    operation.meta.id,
                    operation.spec.kind,
                    state.operation_step(operation).detail,
                );
                let detail = format!("{kind} {id} is still open: {waits}");
                return Err(Invariant::OperationsEnd.violated(detail));
            }
        }
        Ok(())
    }
}

fn check_host(before: &State, state: &State, host: &Host) -> Result<(), Violation> {
    let used = state.usage_of(host.meta.id);
    if used != host.status.allocated {
        let detail = format!(
            "{} has {:?} allocated and uses {used:?}",
            host.meta.name, host.status.allocated
        );
        return Err(Invariant::HostsAreNotOverbooked.violated(detail));
    }
    let known = before.host(host.meta.id).map(|before| before.status.generation);
    if known.is_some_and(|known| known > host.status.generation) {
        let detail = format!(
            "the generation of host {} decreased to {}",
            host.meta.name, host.status.generation
        );
        return Err(Invariant::GenerationsGrow.violated(detail));
    }
    Ok(())
}

fn check_placement(before: &State, index: LogIndex, vm: &Vm) -> Result<(), Violation> {
    let was_on = before.vm(vm.meta.id).and_then(|vm| before.host(vm.status.host?));
    let was_free = was_on.is_none_or(|host| may_fail_over(before, host, vm));
    let host = vm.status.host.and_then(|host| before.host(host));
    if was_free && host.is_some_and(|host| can_take(host, vm)) {
        return Ok(());
    }
    let host = host.map_or("nowhere".to_owned(), |host| host.meta.name.to_string());
    let detail = format!("entry {index} places {} on {host}, which cannot take it", vm.meta.name);
    Err(Invariant::HostsAreNotOverbooked.violated(detail))
}

/// Whether `vm` is eligible for failover from `host`.
fn may_fail_over(state: &State, host: &Host, vm: &Vm) -> bool {
    let is_protected =
        vm.spec.ha.fails_over() && host.status.accepted >= vm.status.lease_generation;
    let is_gone =
        host.status.connectivity == Connectivity::Disconnected && state.disarmed().is_none();
    is_protected && is_gone && vm.status.target == TargetState::Running
}

/// Whether `host` is available and has capacity for `vm`.
fn can_take(host: &Host, vm: &Vm) -> bool {
    let (capacity, after) = (host.capacity(), host.status.allocated.plus(&vm.usage()));
    let fits = after.cpus <= capacity.cpus
        && after.memory <= capacity.memory
        && after.disk <= capacity.disk;
    fits && host.status.connectivity == Connectivity::Connected && host.spec.cordon.is_none()
}
