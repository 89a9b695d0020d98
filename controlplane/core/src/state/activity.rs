//! Derives the activities of a VM, and looks its requests up in the admission table.

use novacron_protocol::backup::restore::RestorePurpose;
use novacron_protocol::vm::{DiskOrigin, TargetState};
use novacron_protocol::{HostId, OperationId, VmId};
use strum::IntoEnumIterator as _;

use super::State;
use crate::resources::operation::{Operation, OperationKey, OperationKind, OperationSubject};
use crate::resources::vm::admission::{Admission, VmActivity, VmRequest, admit};
use crate::resources::vm::cluster_move::MovePhase;
use crate::resources::vm::migration::{MigrationReadiness, Phase};
use crate::resources::vm::{Vm, VmKey, action};

impl State {
    /// Lists the activities of `vm`.
    pub fn activities(&self, vm: &Vm) -> Vec<VmActivity> {
        VmActivity::iter()
            .filter(|activity| self.describe_activity(vm, *activity).is_some())
            .collect()
    }

    /// Lists the actions that the power state and the `activities` of `vm` allow. One may still fail
    /// for another reason, such as a permission or a lack of capacity.
    pub fn allowed_actions(&self, vm: &Vm, activities: &[VmActivity]) -> Vec<VmRequest> {
        let observed = self.observed(vm);
        let status = vm.display_status(&observed);
        let is_allowed = |&request: &VmRequest| {
            let admits =
                |request| activities.iter().all(|busy| admit(*busy, request) != Admission::Refuse);
            let is_ready = match request {
                VmRequest::Migrate | VmRequest::MigrateToPeer => {
                    matches!(
                        vm.readiness(&observed),
                        MigrationReadiness::Running | MigrationReadiness::Off
                    )
                }
                VmRequest::Repin | VmRequest::BackUp | VmRequest::Restore => {
                    vm.status.host.is_some()
                }
                VmRequest::Start => !vm.is_released() || admits(VmRequest::EndPreemption),
                _ => true,
            };
            is_ready
                && admits(request)
                && action::rejection(request, vm.status.target, status).is_none()
        };
        VmRequest::iter().filter(|request| request.is_action()).filter(is_allowed).collect()
    }

    /// Returns why the activities of `vm` refuse `request`, as a phrase that follows "it".
    pub fn refusal(&self, vm: &Vm, request: VmRequest) -> Option<String> {
        self.admission(vm, |activity| admit(activity, request)).err()
    }

    /// Combines the answers of the activities of `vm`. A refusal is an error with its reason.
    pub(crate) fn admission(
        &self,
        vm: &Vm,
        answer: impl Fn(VmActivity) -> Admission,
    ) -> Result<Admission, String> {
        let mut combined = Admission::Allow;
        // Planners ask about every VM, so look only for the activities that matter.
        for activity in VmActivity::iter().filter(|activity| answer(*activity) != Admission::Allow)
        {
            match (self.describe_activity(vm, activity), answer(activity)) {
                (None, _) => {}
                (Some(reason), Admission::Refuse) => return Err(reason),
                // The run of a schedule has no operation to wait for.
                (Some(reason), Admission::Queue)
                    if self.operations_of(vm.meta.id, activity).is_empty() =>
                {
                    return Err(reason);
                }
                (Some(_), answer) => combined = combined.max(answer),
            }
        }
        Ok(combined)
    }

    /// Whether `vm` is assigned to `host`, and may leave it in a failover.
    pub(crate) fn may_fail_over(&self, host: HostId, vm: &Vm) -> bool {
        vm.status.host == Some(host) && self.refusal(vm, VmRequest::FailOver).is_none()
    }

    /// Describes `activity` and how it ends, as a phrase that follows "it". `None` if `vm` does not
    /// have that activity.
    pub(crate) fn describe_activity(&self, vm: &Vm, activity: VmActivity) -> Option<String> {
        use VmActivity as A;
        let when = |applies: bool, phrase: &str| applies.then(|| phrase.to_owned());
        let clone = |is_deleted: bool| {
            self.resources.vms.with_key(&VmKey::CloneOf(vm.meta.id)).find(|clone| {
                clone.status.host.is_some_and(|host| vm.status.host == Some(host))
                    && (clone.status.target == TargetState::Absent) == is_deleted
            })
        };
        match activity {
            A::SiteRecovering => when(
                self.recovery_mode.is_none()
                    && self.last_restore.is_some()
                    && self.host_of(vm).is_some_and(|host| host.status.recovery.is_some()),
                "cannot be changed while its site is in recovery mode; see `novacron cluster differences`",
            ),
            A::OfferedToPeer
            | A::MigratingToPeer
            | A::ChangingCluster
            | A::Migrating
            | A::MovingDisks
            | A::EndingMigration
            | A::AwaitingCleanup => {
                let (found, phrase) = self.transfer_of(vm)?;
                (found == activity).then_some(phrase)
            }
            A::Rebuilding => when(
                vm.status.rebuild.is_some(),
                "is being rebuilt; wait for the end, or cancel the operation",
            ),
            A::Importing => {
                when(vm.status.import.is_some(), "is being imported; see `novacron import list`")
            }
            A::Restoring if vm.trash_source().is_some() => {
                Some("is being restored from the trash; wait for the end".to_owned())
            }
            A::Restoring | A::RestoringLive => when(
                vm.status.restore.is_some()
                    && vm.depends_on_backup() == (activity == A::RestoringLive),
                "is being restored from a backup; wait for the end",
            ),
            A::ReplacingDisks => when(
                self.restore_in_place_of(vm).is_some(),
                "is being restored in place; wait for the end",
            ),
            A::ReceivingDisks => when(
                matches!(
                    vm.status.origin,
                    DiskOrigin::Vm(_) | DiskOrigin::Replica | DiskOrigin::Recreated
                ),
                "is still receiving its disks",
            ),
            A::BeingCloned => Some(format!(
                "is being cloned; wait for clone {} to finish, or delete the clone",
                clone(false)?.meta.name
            )),
            A::CancellingClone => {
                Some(format!("is being cloned until {} is deleted", clone(true)?))
            }
            A::BeingBackedUp => self.describe_backup(vm),
            A::ChangingSnapshots => {
                let kind = self.snapshot_operation_of(vm.meta.id)?.spec.kind;
                Some(format!("is busy: {kind} is in progress; wait for it"))
            }
            A::ChangingHardware => self
                .live_edit_of(vm.meta.id)
                .map(|edit| format!("is busy: {} is in progress; wait for it", edit.spec.kind)),
            A::HasQueue => {
                let kind = self.queued_for(vm.meta.id).next()?.spec.kind;
                Some(format!("is busy: {kind} is queued; cancel it or wait"))
            }
            A::UsingReplica => when(
                vm.replica_ahead().is_some(),
                "has a failed disk, which may lack writes that its replica has; repair the pool, migrate \
                 the VM, or stop it and turn replication off",
            ),
            A::BeingPreempted => when(vm.preemptor().is_some(), "is being preempted"),
            A::Preempted => when(vm.is_released(), "was preempted; start it first"),
            A::Busy => {
                let kind = self.open_operation_of(vm.meta.id)?.spec.kind;
                Some(format!("is busy: {kind} is in progress; cancel it or wait"))
            }
        }
    }

    /// The operations of a VM that wait for earlier ones.
    pub(crate) fn queued_for(&self, vm: VmId) -> impl Iterator<Item = &Operation> {
        self.resources.operations.with_key(&OperationKey::QueuedOn(OperationSubject::Vm(vm)))
    }

    /// The operations for which a request waits if `activity` queues it.
    pub(crate) fn operations_of(&self, vm: VmId, activity: VmActivity) -> Vec<OperationId> {
        let id = |operation: &Operation| operation.meta.id;
        match activity {
            VmActivity::ChangingSnapshots => Vec::from_iter(self.snapshot_operation_of(vm).map(id)),
            VmActivity::ChangingHardware => Vec::from_iter(self.live_edit_of(vm).map(id)),
            VmActivity::ReplacingDisks => {
                Vec::from_iter(self.vm(vm).and_then(|vm| self.restore_in_place_of(vm)).map(id))
            }
            VmActivity::HasQueue => self.queued_for(vm).map(id).collect(),
            VmActivity::BeingBackedUp => {
                self.backups_of(vm).filter_map(|it| Some(it.status.job?.operation)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// A cancelled restore does not count, so that a VM on a silent host can still be deleted.
    fn restore_in_place_of(&self, vm: &Vm) -> Option<&Operation> {
        let restore = vm
            .status
            .restore
            .as_ref()
            .filter(|it| it.purpose == RestorePurpose::InPlace && !it.live && !it.cancelled)?;
        self.operation(restore.id).filter(|it| it.is_open())
    }

    /// The VM's open operation, if it is a rebuild.
    pub(crate) fn rebuild_operation_of(&self, vm: VmId) -> Option<OperationId> {
        let open = self.open_operation_of(vm)?;
        (open.spec.kind == OperationKind::RebuildVm).then_some(open.meta.id)
    }

    fn live_edit_of(&self, vm: VmId) -> Option<&Operation> {
        let edit = self.open_operation_of(vm).filter(|it| it.spec.kind == OperationKind::EditVm);
        edit.filter(|_| self.vm(vm).is_some_and(Vm::is_updating_live))
    }

    fn snapshot_operation_of(&self, vm: VmId) -> Option<&Operation> {
        use OperationKind::{DeleteSnapshot, RevertVm, TakeSnapshot};
        let open = self.open_operation_of(vm);
        open.filter(|it| matches!(it.spec.kind, TakeSnapshot | RevertVm | DeleteSnapshot))
    }

    fn describe_backup(&self, vm: &Vm) -> Option<String> {
        if let Some(schedule) = self.requested_backup_of(vm.meta.id) {
            return Some(format!(
                "is busy: the requested run of {schedule} is still backing it up; wait for it"
            ));
        }
        let backup = self.backups_of(vm.meta.id).find(|backup| backup.status.job.is_some())?;
        Some(format!(
            "is being backed up: {backup} is still running; wait for it or cancel its operation"
        ))
    }

    /// Classifies and describes the migration or disk move of `vm`. These exclude each other.
    fn transfer_of(&self, vm: &Vm) -> Option<(VmActivity, String)> {
        use VmActivity as A;
        if let Some(moving) = &vm.status.cluster_move {
            let activity = match moving.phase {
                MovePhase::Preparing(_) => A::OfferedToPeer,
                MovePhase::Transferring(_) | MovePhase::Cancelling(_) => A::MigratingToPeer,
                MovePhase::HandedOver { .. }
                | MovePhase::Receiving { .. }
                | MovePhase::Received => A::ChangingCluster,
            };
            let hint = match vm.can_cancel_move() {
                true => "cancel the operation or wait",
                false => "wait, or see `novacron vm resolve-migration --help`",
            };
            return Some((activity, format!("is {}; {hint}", moving.describe())));
        }
        if let Some(queue) = &vm.status.disk_move {
            let activity = match self.open_operation_of(vm.meta.id).map(|open| open.spec.kind) {
                Some(OperationKind::MoveDisks) => A::MovingDisks,
                _ => A::EndingMigration,
            };
            return Some((activity, format!("is moving {}", queue.describe())));
        }
        let migration = vm.status.migration.as_ref()?;
        let other = self.host_name(Some(migration.peer));
        Some(match migration.phase {
            Phase::Transferring => (A::Migrating, "is migrating".to_owned()),
            Phase::Cancelling | Phase::Switchover => {
                (A::EndingMigration, "is migrating".to_owned())
            }
            Phase::Cleanup if self.is_connected(migration.peer) => (
                A::EndingMigration,
                format!(
                    "is busy: host {other} is still removing its old copy; retry in a few seconds"
                ),
            ),
            Phase::Cleanup => (
                A::AwaitingCleanup,
                format!(
                    "has an old copy on host {other}, which is unreachable; reconnect the host or \
                     remove it with --lost"
                ),
            ),
        })
    }
}
