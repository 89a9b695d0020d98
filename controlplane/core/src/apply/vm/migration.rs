//! Starts migrations and advances them through their phases.

use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::OPERATIONS_OPEN_MAX;
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::vm::{OneShotKind, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{Generation, HostId, LogIndex, OperationId, VmId};

use crate::apply::transaction::{HostPurpose, Transaction};
use crate::constraints::{self, colocation, drain};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::vm::admission::{VmActivity, VmRequest};
use crate::resources::vm::migration::{Migration, MigrationEvent, MigrationReadiness, Phase};
use crate::resources::vm::replica::ReplicaSet;
use crate::resources::vm::{Vm, VmReport};

impl Transaction<'_> {
    pub(crate) fn migrate_vm(
        &mut self,
        id: VmId,
        to: Option<HostId>,
        auto_converge: bool,
        operation: OperationId,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let vm = self.resources.vms.require_unchanged(id, expected)?;
        self.check_migratable(vm, VmRequest::Migrate)?;
        let is_of_drain = self.host_of(vm).is_some_and(|host| {
            host.status.drain.is_some()
                && operation.as_bytes().ends_with(&drain::host_tag(host.meta.id))
        });
        if let Some(to) = to.filter(|_| is_of_drain && !self.is_from_0_2)
            && let vms @ [_, _, ..] = colocation::colocated(self, vm).as_slice()
        {
            return self.migrate_together(vms, to, auto_converge);
        }
        let to = self.choose_destination(vm, to)?;
        self.start_migration(id, to, auto_converge, operation)
    }

    /// Starts the migrations of all `vms`, or of none. One at a time, the first could take the only
    /// room for the others.
    fn migrate_together(&mut self, vms: &[Vm], to: HostId, auto_converge: bool) -> ApplyResult {
        vms.iter().try_for_each(|vm| self.check_migratable(vm, VmRequest::Migrate))?;
        let open = self.open_operation_count() + vms.len() - 1;
        check_limit(open, OPERATIONS_OPEN_MAX, "open operations")?;
        if colocation::first_destination(self, vms, [to]).is_none() {
            let message = format!("{} cannot take all {} VMs", self.require_host(to)?, vms.len());
            return Err(Rejection::new(RejectionCode::Infeasible, message));
        }
        for (vm, from) in vms.iter().filter_map(|vm| Some((vm, vm.status.host?))) {
            let operation = drain::operation_id(from, vm, self.clock);
            self.start_migration(vm.meta.id, to, auto_converge, operation)?;
        }
        Ok(Outcome::Done)
    }

    fn start_migration(
        &mut self,
        id: VmId,
        to: HostId,
        auto_converge: bool,
        operation: OperationId,
    ) -> ApplyResult {
        let vm = self.resources.vms.require(id)?;
        let (usage, name, attempt) = (vm.usage(), vm.meta.name.clone(), vm.status.attempts + 1);
        let from = self.host_name(vm.status.host);
        let host = self.require_host(to)?;
        let address = self.migration_address(vm, host);
        let address = address.ok_or_else(|| conflict!("the host has no address"))?;
        let message = format!("VM {name} is migrating from host {from} to {host}");
        let (revision, phase) = (host.status.generation, Phase::Transferring);
        let migration = Migration {
            attempt,
            peer: to,
            revision,
            address,
            phase,
            auto_converge,
            has_source_rejoined: false,
        };
        self.begin_operation(operation, OperationKind::MigrateVm, OperationSubject::Vm(id))?;
        if self.vm(id).is_some_and(|vm| vm.is_synchronous_with(to)) {
            self.change_replicas(id, ReplicaSet::release_space);
        }
        self.reserve(to, &usage);
        self.assign_dedicated(id, to);
        self.change_migration(id, Some(migration));
        let now = self.clock;
        self.update_vm(id, |status| {
            status.attempts = attempt;
            status.migrated_at = Some(now);
            // A destination that hosted the VM before and still has its record would repeat the
            // revert.
            status.action.take_if(|action| matches!(action, OneShotKind::Revert(_)));
            if status.target == TargetState::Stopped {
                // To migrate a stopped VM, the source starts it paused. The guest OS never boots
                // and cannot respond to an ACPI shutdown, so force the VM off after the migration.
                status.stop_mode = StopMode::Force;
            }
        });
        self.emit(EventKind::VmMigrating, ResourceId::Vm(id), message);
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Admits a migration of `vm`, which must be known to be running, paused or stopped.
    pub(crate) fn check_migratable(&self, vm: &Vm, request: VmRequest) -> Result<(), Rejection> {
        self.require_capability(vm, Capability::Migration)?;
        // The power state says more than the bare fact that an operation is open.
        if self.activities(vm) != [VmActivity::Busy] {
            self.admit(vm, request)?;
        }
        if let MigrationReadiness::NotYet(reason) | MigrationReadiness::Blocked(reason) =
            vm.readiness(&self.observed(vm))
        {
            return Err(conflict!("{vm} cannot migrate: {reason}"));
        }
        if self.host_of(vm).is_some_and(|host| host.status.connectivity == Connectivity::Down) {
            return Err(conflict!("{vm} cannot migrate: its host is down"));
        }
        self.admit(vm, request).map(drop)
    }

    /// Returns the destination host for migrating `vm`. If the user requested the host `to`, checks
    /// that it can run the VM. Otherwise the proposer has chosen one.
    fn choose_destination(&self, vm: &Vm, to: Option<HostId>) -> Result<HostId, Rejection> {
        let infeasible = |message| Rejection::new(RejectionCode::Infeasible, message);
        if let Some(id) = to {
            let host = self.resources.hosts.require(id)?;
            let reasons = constraints::reasons_against_named_move(self, vm, host);
            if reasons.is_empty() {
                return Ok(id);
            }
            let reasons = constraints::describe(vm, &reasons);
            let message = format!("{host} cannot take {vm}: {reasons}");
            return Err(infeasible(message));
        }
        self.choose_host(self, vm, HostPurpose::Migration).ok_or_else(|| {
            let reasons = constraints::why_no_destination(self, vm);
            infeasible(format!("no host can take {vm}: {reasons}"))
        })
    }

    /// Requests that a migration be aborted, unless the switchover has already happened.
    pub(crate) fn cancel_migration(&mut self, id: VmId) {
        let Some(vm) = self.vm(id).filter(|vm| vm.is_transferring()) else { return };
        let cancelling =
            vm.status.migration.clone().map(|it| Migration { phase: Phase::Cancelling, ..it });
        self.change_migration(id, cancelling);
    }

    /// Advances a migration in response to an agent's report.
    pub(crate) fn handle_migration_event(&mut self, id: VmId, event: MigrationEvent) {
        match event {
            MigrationEvent::Completed => self.switch_over(id),
            MigrationEvent::Aborted { reason } => {
                self.stop_drain_for(id, &format!("failed to migrate: {reason}"));
                let reason = format!("migration aborted: {reason}");
                if self.open_operation_of(id).is_some_and(|it| it.spec.kind.is_migration()) {
                    let failed = OperationStatus::Failed { reason };
                    self.end_operation_on(OperationSubject::Vm(id), failed);
                }
                let migration = self.vm(id).and_then(|vm| vm.status.migration.as_ref());
                if migration.is_some_and(|it| it.has_source_rejoined) {
                    // The destination may have the only copy.
                    self.evict_from_peer(id);
                    self.touch(id);
                } else {
                    self.start_cleanup(id);
                }
            }
            MigrationEvent::CleanedUp => {
                self.finish_migration(id);
                self.purge_if_deleted(id);
            }
        }
    }

    /// Removes a VM's record if the user requested deletion and the host has deleted the VM. Called
    /// when a migration ends, because the record must be kept while the VM is migrating.
    pub(crate) fn purge_if_deleted(&mut self, id: VmId) {
        let is_gone = |vm: &Vm| {
            let seen = vm.status.seen.as_ref().map(|seen| seen.state);
            vm.status.target == TargetState::Absent && seen == Some(VmState::Absent)
        };
        if self.vm(id).is_some_and(is_gone) {
            self.purge_vm(id);
        }
    }

    /// Reassigns a migrating VM from the source host to the destination host.
    fn switch_over(&mut self, id: VmId) {
        let Some(mut vm) = self.vm(id).cloned() else { return };
        let (Some(from), Some(mut migration)) = (vm.status.host, vm.status.migration.take()) else {
            return;
        };
        let swaps_with_replica = vm.is_synchronous_with(migration.peer);
        vm.status.host = Some(migration.peer);
        vm.status.add_former_host(from);
        // Disks that were detached from the VM do not migrate with it, so stop tracking them.
        vm.status.detached.clear();
        // The guest and its snapshots record spec revisions, which come from the source host's
        // counter. Advance the destination's counter, so that later revisions compare as newer.
        let newest = vm.status.revision;
        self.update_host(migration.peer, |host| host.generation = host.generation.max(newest));
        vm.status.arrival_revision = vm.defined_revision();
        std::mem::swap(&mut vm.status.revision, &mut migration.revision);
        // The destination host has not reported the VM's power state yet, so assume one. A stopped
        // VM is migrated as a paused libvirt domain, which the destination then powers off. Its
        // assumed state is therefore `Stopping`.
        let state = match vm.status.target {
            TargetState::Stopped => VmState::Stopping,
            TargetState::Paused => VmState::Paused,
            _ => VmState::Running,
        };
        let none = Generation(0);
        let (restarts, actions) = (vm.status.restarts, vm.status.actions);
        let assumed = ObservedVm { restarts, actions, ..ObservedVm::new(id, none, state) };
        vm.status.seen = Some(VmReport::new(&assumed, self.clock));
        let (name, own) = (vm.meta.name.clone(), migration.peer);
        self.put(vm);
        migration.peer = from;
        migration.phase = Phase::Switchover;
        self.change_migration(id, Some(migration));
        // Drop any disk replica on the migration destination, because a replica on the VM's own
        // host does not protect against host failure.
        self.change_replicas(id, |replicas| replicas.remove(own));
        if swaps_with_replica {
            self.replicate_to_former_host(id, from);
            self.change_replicas(id, ReplicaSet::release_space);
        }
        self.drop_distant_sync_replicas(id);
        self.touch_replica_hosts(id);
        // Block automatic failover until the destination host acknowledges that it owns the VM.
        // Until then, that host might not stop the VM on losing contact with the control plane, so
        // a failover could run the VM twice.
        self.update_vm(id, |status| status.lease_generation = status.revision);
        let (from, to) = (self.host_name(Some(from)), self.host_name(Some(own)));
        let message = format!("VM {name} migrated from host {from} to host {to}");
        self.emit(EventKind::VmMigrated, ResourceId::Vm(id), message);
    }

    /// Starts the last phase of a migration, which deletes the unused copy of the VM. That copy is
    /// on the source after a successful migration, and on the destination after a failed one.
    pub(crate) fn start_cleanup(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let cleared =
            vm.status.migration.clone().map(|it| Migration { phase: Phase::Cleanup, ..it });
        self.change_migration(id, cleared);
    }

    /// Ends a migration. The VM had resources reserved on both hosts. Releases them on the source
    /// if the VM has moved, and on the destination otherwise.
    pub(crate) fn finish_migration(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let Some(migration) = &vm.status.migration else { return };
        self.leave_host(migration.peer, vm.usage());
        self.update_vm(id, |status| status.migration = None);
    }

    /// Stores a VM's migration status, and marks the desired state of the source and destination
    /// hosts as changed.
    fn change_migration(&mut self, id: VmId, migration: Option<Migration>) {
        self.update_vm(id, |status| status.migration = migration);
        self.touch(id);
    }
}
