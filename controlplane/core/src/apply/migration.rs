//! Starts migrations and advances them through their phases.

use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{StopMode, TargetState, VmState};
use novacron_protocol::{HostId, LogIndex, OperationId, VmId};

use super::ApplyContext;
use crate::command::Actor;
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::vm::migration::{Migration, MigrationEvent, MigrationReadiness, Phase};
use crate::resources::vm::{Vm, VmReport};
use crate::scheduler;
use crate::state::State;

impl State {
    pub(super) fn migrate_vm(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        to: Option<HostId>,
        (operation, kind): (OperationId, OperationKind),
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let vm = self.vm_to_change(id, expected)?;
        self.check_migratable(vm)?;
        let to = self.choose_destination(vm, to)?;
        let (usage, name, attempt) = (vm.usage(), vm.name.clone(), vm.attempts + 1);
        let from = self.host_name(vm.host);
        let host = self.host_mut(to)?;
        let address = host.inventory.as_ref().and_then(|inventory| inventory.address);
        let address = address.ok_or_else(|| Rejection::conflict("the host has no address"))?;
        let message = format!("VM {name} is migrating from host {from} to host {}", host.name);
        self.begin_operation(context, operation, kind, OperationSubject::Vm(id))?;
        let host = self.host_mut(to)?;
        host.allocated = host.allocated.plus(&usage);
        self.index.vms_by_host.entry(to).or_default().insert(id);
        let revision = host_generation(self, to);
        let migration =
            Migration { attempt, peer: to, revision, address, phase: Phase::Transferring };
        self.change_migration(id, Some(migration));
        if let Some(vm) = self.vms.get_mut(&id) {
            vm.attempts = attempt;
            if vm.target == TargetState::Stopped {
                // A stopped VM migrates as a paused guest that never ran and so ignores ACPI
                // shutdown.
                vm.stop_mode = StopMode::Force;
            }
        }
        self.emit(context, EventKind::VmMigrating, EventObject::Vm(id), message);
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Rejects a command while `vm` is in any phase of a migration.
    pub(super) fn check_not_migrating(&self, vm: &Vm) -> Result<(), Rejection> {
        let name = &vm.name;
        if let Some(migration) = &vm.migration {
            let other = self.host_name(Some(migration.peer));
            let message = match migration.phase {
                Phase::Cleanup if !self.is_connected(migration.peer) => format!(
                    "host {other} has an old copy of VM {name} and is unreachable; reconnect \
                     the host or remove it with --lost"
                ),
                Phase::Cleanup => {
                    format!(
                        "host {other} is still removing its old copy of VM {name}; retry in a \
                         few seconds"
                    )
                }
                _ => format!("VM {name} is migrating"),
            };
            return Err(Rejection::conflict(message));
        }
        Ok(())
    }

    /// Checks that `vm` is known to be running or stopped and has no other operation in progress.
    fn check_migratable(&self, vm: &Vm) -> Result<(), Rejection> {
        self.check_not_migrating(vm)?;
        let name = &vm.name;
        // Check the VM's state before its open operation, because it gives the more useful message.
        if let MigrationReadiness::NotYet(reason) | MigrationReadiness::Blocked(reason) =
            vm.readiness(&self.observed(vm))
        {
            let message = format!("VM {name} cannot migrate: {reason}");
            return Err(Rejection::conflict(message));
        }
        if let Some(open) = self.open_operation_of(vm.id) {
            let message = format!("{} of VM {name} is in progress; cancel it or wait", open.kind);
            return Err(Rejection::conflict(message));
        }
        if self.is_being_cloned(vm) {
            return Err(Rejection::conflict(format!(
                "VM {name} cannot migrate: it is being cloned"
            )));
        }
        let host = vm.host.and_then(|host| self.hosts.get(&host));
        if host.is_some_and(|host| host.connectivity == Connectivity::Down) {
            let message = format!("VM {name} cannot migrate: its host is down");
            return Err(Rejection::conflict(message));
        }
        Ok(())
    }

    /// Validates the requested destination, or picks the best one if `to` is `None`.
    fn choose_destination(&self, vm: &Vm, to: Option<HostId>) -> Result<HostId, Rejection> {
        let infeasible = |message| Rejection::new(RejectionCode::Infeasible, message);
        if let Some(id) = to {
            let host =
                self.hosts.get(&id).ok_or_else(|| Rejection::not_found(format!("host {id}")))?;
            let reasons = scheduler::reasons_against_move(vm, host);
            if reasons.is_empty() {
                return Ok(id);
            }
            let reasons: Vec<String> = reasons.iter().map(ToString::to_string).collect();
            let reasons = reasons.join("; ");
            let message = format!("host {} cannot take VM {}: {reasons}", host.name, vm.name);
            return Err(infeasible(message));
        }
        scheduler::choose_move(self, vm).ok_or_else(|| {
            let reasons = scheduler::why_no_destination(self, vm);
            infeasible(format!("no host can take VM {}: {reasons}", vm.name))
        })
    }

    /// Whether a migration may throttle the guest's CPUs to converge. Users opt in; a drain always
    /// allows it.
    pub fn auto_converges(&self, id: VmId) -> bool {
        let asked = self.open_operation_of(id);
        asked.is_none_or(|it| it.actor == Actor::System || it.kind != OperationKind::MigrateVm)
    }

    /// Requests that a migration be aborted, unless the switchover has already happened.
    pub(super) fn cancel_migration(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id).filter(|vm| vm.is_transferring()) else { return };
        let cancelling =
            vm.migration.clone().map(|it| Migration { phase: Phase::Cancelling, ..it });
        self.change_migration(id, cancelling);
    }

    /// Advances a migration in response to an agent's report.
    pub(super) fn handle_migration_event(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        event: MigrationEvent,
    ) {
        match event {
            MigrationEvent::Completed => self.switch_over(context, id),
            MigrationEvent::Aborted { reason } => {
                self.stop_drain_for(id, &format!("failed to migrate: {reason}"));
                let reason = format!("migration aborted: {reason}");
                if self.open_operation_of(id).is_some_and(|it| it.kind.is_migration()) {
                    let failed = OperationStatus::Failed { reason };
                    self.end_operations_of(context, OperationSubject::Vm(id), &failed);
                }
                self.start_cleanup(id);
            }
            MigrationEvent::CleanedUp => {
                self.finish_migration(id);
                self.purge_if_deleted(context, id);
            }
        }
    }

    /// Purges a deleted VM that was waiting only for the cleanup of a migration.
    pub(super) fn purge_if_deleted(&mut self, context: &mut ApplyContext, id: VmId) {
        let is_gone = |vm: &Vm| {
            let seen = vm.seen.as_ref().map(|seen| seen.state);
            vm.target == TargetState::Absent && seen == Some(VmState::Absent)
        };
        if self.vms.get(&id).is_some_and(is_gone) {
            self.purge_vm(context, id);
        }
    }

    /// Makes the migration destination the VM's host.
    fn switch_over(&mut self, context: &mut ApplyContext, id: VmId) {
        let clock = self.clock;
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let (Some(from), Some(mut migration)) = (vm.host, vm.migration.take()) else { return };
        vm.host = Some(migration.peer);
        // Detached disks stay on the source host.
        vm.detached.clear();
        std::mem::swap(&mut vm.revision, &mut migration.revision);
        let stood = vm.indexed_state();
        // The destination has not reported yet, so assume the state. It shuts a stopped VM down
        // before the guest executes.
        let state = match vm.target {
            TargetState::Stopped => VmState::Stopping,
            _ => VmState::Running,
        };
        let none = novacron_protocol::Generation(0);
        // Revisions are per host. A pending hardware change must stay newer than the definition on
        // the destination.
        vm.hardware_revision = if vm.needs_restart() { none.next() } else { none };
        vm.seen = Some(VmReport {
            state,
            revision: none,
            restarts: vm.restarts,
            reason: String::new(),
            at: clock,
            actions: vm.actions,
            action_failure: String::new(),
            defined: none,
            has_snapshots: false,
        });
        self.index.restand(vm, stood);
        let (name, own) = (vm.name.clone(), migration.peer);
        migration.peer = from;
        migration.phase = Phase::Switchover;
        self.change_migration(id, Some(migration));
        // A replica on the VM's own host gives no protection.
        self.change_replicas(id, |replicas| replicas.remove(own));
        self.touch_replica_hosts(id);
        if let Some(vm) = self.vms.get_mut(&id) {
            // Rely on the destination's lease only after it has acknowledged the VM.
            vm.lease_generation = vm.revision;
        }
        let (from, to) = (self.host_name(Some(from)), self.host_name(Some(own)));
        let message = format!("VM {name} migrated from host {from} to host {to}");
        self.emit(context, EventKind::VmMigrated, EventObject::Vm(id), message);
    }

    /// Enters the cleanup phase, in which the peer removes its copy of the VM.
    pub(super) fn start_cleanup(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id) else { return };
        let cleared = vm.migration.clone().map(|it| Migration { phase: Phase::Cleanup, ..it });
        self.change_migration(id, cleared);
    }

    /// Ends a migration and releases the VM's resources on the peer.
    pub(super) fn finish_migration(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let Some(migration) = vm.migration.take() else { return };
        let usage = vm.usage();
        vm.changed = self.applied;
        self.leave_host(id, migration.peer, usage);
    }

    /// Updates a migration and the desired sets of both hosts.
    fn change_migration(&mut self, id: VmId, migration: Option<Migration>) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        vm.migration = migration;
        vm.changed = self.applied;
        if let Some(host) = vm.host {
            self.touch(id, host);
        }
    }

    pub(super) fn host_name(&self, id: Option<HostId>) -> String {
        let host = id.and_then(|id| self.hosts.get(&id));
        host.map_or_else(|| "?".to_owned(), |host| host.name.to_string())
    }
}

fn host_generation(state: &State, id: HostId) -> novacron_protocol::Generation {
    state.hosts.get(&id).map(|host| host.generation).unwrap_or_default()
}
