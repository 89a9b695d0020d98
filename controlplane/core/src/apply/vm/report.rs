//! Records the VM states that agents report. Ends a VM's operation when a report shows that it
//! succeeded or failed.

use novacron_protocol::version::Version;
use novacron_protocol::vm::{GuestHealth, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{ByteCount, Generation, HostId, VmId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationStatus, OperationSubject};
use crate::resources::vm::migration::Phase;
use crate::resources::vm::{Vm, VmReport};

impl Transaction<'_> {
    /// Records the VM states that an agent reported. Ignores outdated states and VMs that are
    /// assigned to other hosts.
    pub(crate) fn observe(
        &mut self,
        host_id: HostId,
        generation: Generation,
        reports: &[ObservedVm],
    ) -> ApplyResult {
        let host = self.require_host(host_id)?;
        let accepted = generation.min(host.status.generation);
        if accepted > host.status.accepted {
            self.update_host(host_id, |status| status.accepted = accepted);
        }
        for report in reports {
            if !self.observe_leftover(host_id, report) {
                self.observe_vm(host_id, report);
            }
        }
        Ok(Outcome::Done)
    }

    fn observe_vm(&mut self, host: HostId, report: &ObservedVm) {
        if let Some(end) = self.vm(report.id).and_then(|vm| vm.disk_move_outcome(host, report)) {
            self.handle_disk_move_outcome(report.id, end);
        }
        if let Some(news) = self.vm(report.id).and_then(|vm| vm.move_report(host, report)) {
            self.handle_move_report(report.id, news);
        }
        let event = self
            .vm(report.id)
            .and_then(|vm| vm.migration_event(host, report, self.receiver_of(vm)));
        if let Some(event) = event {
            self.handle_migration_event(report.id, event);
        }
        let Some(vm) = self.vm(report.id).filter(|vm| vm.status.host == Some(host)) else {
            return;
        };
        let stale = vm.status.seen.as_ref().is_some_and(|seen| report.revision < seen.revision);
        if stale || report.revision > vm.status.revision || vm.is_about_to_resume(report) {
            return;
        }
        let is_current = report.revision == vm.status.revision;
        self.store_report(report);
        if is_current && !report.missing_disks.is_empty() {
            self.fail_backups_of(report.id, &report.reason);
            if self.undo_switchover(report.id).is_some() {
                return;
            }
        }
        self.release_memory(report.id);
        self.observe_rebuild(report.id);
        if is_current && !self.observe_import(report) && !self.observe_restore(report) {
            self.finish_reported_work(report);
        }
    }

    fn store_report(&mut self, report: &ObservedVm) {
        let Some(vm) = self.vm(report.id) else { return };
        let has_released_disks = vm.is_updating_live()
            && report.actions >= vm.status.actions
            && report.action_failure.is_empty();
        let runs_secure_boot = report.state == VmState::Running
            && report.defined >= vm.status.hardware_revision
            && vm.spec.platform().secure_boot;
        let differs = |seen: &VmReport| seen.state != report.state || seen.reason != report.reason;
        if vm.status.seen.as_ref().is_none_or(differs) {
            let mut message = format!("{vm} is {}", report.state);
            if !report.reason.is_empty() {
                message = format!("{message}: {}", report.reason);
            }
            self.emit(EventKind::VmObserved, ResourceId::Vm(report.id), message);
        } else if let Some(address) = report.addresses.first()
            && vm.status.seen.as_ref().is_some_and(|seen| !seen.addresses.contains(address))
        {
            let message = format!("{vm} has the address {address}");
            self.emit(EventKind::VmObserved, ResourceId::Vm(report.id), message);
        }
        self.note_health(report);
        let seen = VmReport::new(report, self.clock);
        let is_on_san = self.vm(report.id).is_some_and(|vm| self.size_on_san(vm) > ByteCount::ZERO);
        self.update_vm(report.id, |status| {
            status.snapshots_reserved =
                if is_on_san { status.snapshots_reserved.max(seen.snapshots) } else { 0 };
            if runs_secure_boot {
                status.has_secure_boot_keys = Some(true);
            }
            if report.defined >= status.hardware_revision {
                status.held_vcpus = 0;
            }
            let replicas = &mut status.replicas;
            match report.state {
                VmState::Failed => replicas.source_failed = replicas.current().is_some(),
                VmState::Running => replicas.source_failed = false,
                _ => {}
            }
            // A host that is still preparing the VM has not defined its snapshots yet.
            let is_current = report.revision == status.revision && seen.state != VmState::Preparing;
            if is_current && !seen.has_snapshots {
                status.snapshot_needs.clear();
            }
            // An agent that finds a stopped domain of an earlier installation has not checked its disks.
            let is_checked = seen.state != VmState::Stopped || seen.defined > Generation(0);
            if is_current && is_checked && status.target.is_met_by(seen.state) {
                status.recovers_disks = false;
            }
            status.seen = Some(seen);
            status.detached.retain(|(_, at)| !has_released_disks && report.defined < *at);
        });
    }

    /// Emits an event if the guest has become unhealthy, or has recovered.
    fn note_health(&mut self, report: &ObservedVm) {
        let Some((vm, health)) = self.vm(report.id).zip(report.health.as_ref()) else { return };
        let is_unhealthy = |health: &GuestHealth| matches!(health, GuestHealth::Unhealthy { .. });
        let before = vm.status.seen.as_ref().and_then(|seen| seen.health.as_deref());
        if before.is_some_and(is_unhealthy) != is_unhealthy(health) {
            let message = format!("the guest of {vm} is {health}");
            self.emit(EventKind::VmObserved, ResourceId::Vm(report.id), message);
        }
    }

    /// Uses an agent's `report` to advance or finish work in progress on a VM, such as a migration,
    /// cloning or deletion. The report must reflect the VM's latest desired state.
    fn finish_reported_work(&mut self, report: &ObservedVm) {
        let is_at_rest = |vm: &&Vm| {
            let status = &vm.status;
            !vm.is_transferring() && status.disk_move.is_none() && status.cluster_move.is_none()
        };
        let Some(vm) = self.vm(report.id).filter(is_at_rest) else { return };
        // The host had stopped the paused guest before it learned that the deletion was taken back.
        if vm.trash_source().is_some() && vm.has_stopped_while_paused(report.state) {
            return self.retarget(report.id, TargetState::Stopped, StopMode::Graceful);
        }
        // An agent defines the domain after it has taken the disks from the trash.
        if vm.trash_source().is_some()
            && report.state == VmState::Stopped
            && report.defined < report.revision
        {
            return;
        }
        let (target, result) = (vm.status.target, operation_result(vm, report));
        // The agent retries a failed deletion, and terminates the instance once the cloud allows it.
        let is_terminating = target == TargetState::Absent && self.is_on_cloud_host(vm);
        let result = result.filter(|_| !is_terminating || report.state != VmState::Failed);
        // The VM cannot come back from the trash until the other host of a migration has let it go.
        let awaits_peer = report.state == VmState::Absent
            && !self.is_from_0_2
            && vm.status.migration.as_ref().is_some_and(|it| self.is_connected(it.peer));
        // `purge_vm` decides when the restore of a volume ends.
        let leaves_volume = report.state == VmState::Absent && self.is_becoming_volume(vm);
        let is_rebuild = self.rebuild_operation_of(report.id).is_some();
        let result = result.filter(|_| !awaits_peer && !leaves_volume && !is_rebuild);
        let phase = vm.status.migration.as_ref().map(|migration| migration.phase);
        let has_arrived_stopped = phase == Some(Phase::Switchover)
            && vm.has_stopped_while_paused(report.state)
            && self.version() >= Version::FEDERATION;
        let has_arrived = vm.has_arrived(report.state) || has_arrived_stopped;
        let result = result.or_else(|| {
            let reason = "the VM migrated, but stopped while paused; resume it to start it";
            has_arrived_stopped.then(|| OperationStatus::Failed { reason: reason.to_owned() })
        });
        // A repeated report finds no open operation, so a forced stop is recorded once.
        let is_forced = report.forced_off && self.open_operation_of(report.id).is_some();
        let forced_message = is_forced.then(|| format!("{vm}: {}", ObservedVm::FORCED_OFF));
        // A destination that reports the deletion may never have owned the disks, or have lost them.
        let keeps_source = phase == Some(Phase::Switchover)
            && (target, report.state) == (TargetState::Absent, VmState::Absent)
            && (vm.status.trash.is_some() || vm.status.keeps_disks)
            && !self.is_from_0_2;
        if keeps_source {
            self.evict_from_peer(report.id);
            return self.purge_vm(report.id);
        }
        if phase == Some(Phase::Switchover) && has_arrived {
            self.start_cleanup(report.id);
        }
        if let Some(result) = result {
            if let Some(message) = forced_message {
                self.emit(EventKind::VmForcedOff, ResourceId::Vm(report.id), message);
                self.warn_operation_on(OperationSubject::Vm(report.id), ObservedVm::FORCED_OFF);
            }
            self.end_operation_on(OperationSubject::Vm(report.id), result);
        }
        self.observe_disk_origin(report.id, report.state);
        if target == TargetState::Absent && report.state == VmState::Absent && phase.is_none() {
            self.purge_vm(report.id);
        }
    }

    /// Reduces a VM's memory reservation on its host after the VM was resized to less memory. The
    /// old amount stays reserved until the guest has actually given up the memory.
    fn release_memory(&mut self, id: VmId) {
        let can_release =
            |vm: &&Vm| vm.status.held_memory != ByteCount::ZERO && vm.has_released_memory();
        let Some(mut vm) = self.vm(id).filter(can_release).cloned() else { return };
        let before = vm.usage();
        vm.status.held_memory = ByteCount::ZERO;
        for host in vm.hosts() {
            self.release(host, &before);
            self.reserve(host, &vm.usage());
        }
        self.put(vm);
    }
}

/// Derives the result of the VM's current operation from an agent's `report`. Returns `None` if the
/// operation has not finished.
fn operation_result(vm: &Vm, report: &ObservedVm) -> Option<OperationStatus> {
    let failed = |reason: &String| OperationStatus::Failed { reason: reason.clone() };
    if vm.status.action.is_some() && report.actions >= vm.status.actions {
        // A change that cannot be hot-plugged takes effect at the next start and is not a failure.
        let is_deferred =
            vm.is_updating_live() && matches!(report.state, VmState::Running | VmState::Paused);
        let is_done = report.action_failure.is_empty() || is_deferred;
        return Some(if is_done { OperationStatus::Done } else { failed(&report.action_failure) });
    }
    let is_converged =
        vm.status.target.is_met_by(report.state) && report.restarts == vm.status.restarts;
    if vm.status.action.is_none() && is_converged {
        return Some(OperationStatus::Done);
    }
    (report.state == VmState::Failed).then(|| failed(&report.reason))
}
