//! A user who sends random requests without waiting for earlier ones, and who tidies up at the end.

use std::iter;

use novacron_controlplane_core::command::{
    BackupCommand, ClusterCommand, NewBackup, NewVm, OperationCommand, RepositoryCommand,
    StartPolicy, TrashCommand, VmAction, VmCommand,
};
use novacron_controlplane_core::constraints::missing_disks;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::backup::repository::MaintenanceTask;
use novacron_protocol::backup::restore::RestoreStart;
use novacron_protocol::vm::{HaPolicy, StopMode, TargetState, VmSpec};
use novacron_protocol::{ByteCount, ObjectId, OperationId, VcpuCount, VmId};
use uuid::Uuid;

use super::ledger::name_of;
use super::{DataWorld, repository};
use crate::checks::Violation;
use crate::env::rng::SimRng;
use crate::{bootstrap, case};

const VMS_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct Operator {
    rng: SimRng,
    created: u128,
    /// The VM that gets the next request, in quick succession.
    focus: Option<VmId>,
}

impl DataWorld {
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        let is_quiet = self.now() >= self.case.quiet_at();
        let Some(command) = self.operator.next(&self.control.state, is_quiet) else {
            return Ok(());
        };
        // The host learns of a safety backup and of the restore after it at the same time.
        let restore = match &command {
            Command::Backup(BackupCommand::Start(new)) if case::is_targeted(self.case.seed) => {
                let operation = OperationId::from_uuid(self.rng.uuid());
                self.operator.restore(&self.control.state, new.vm, operation)
            }
            _ => None,
        };
        for command in iter::once(command).chain(restore) {
            self.ledger.summary.requests += u64::from(self.apply(command)?);
        }
        Ok(())
    }
}

impl Operator {
    pub(super) fn new(rng: SimRng) -> Self {
        Self { rng, created: 0, focus: None }
    }

    fn next(&mut self, state: &State, is_quiet: bool) -> Option<Command> {
        if !self.rng.chance(if self.focus.is_some() { 800 } else { 100 }) {
            return None;
        }
        if state.recovery_mode().is_some() {
            return Some(ClusterCommand::AcceptRestore { force: false }.into());
        }
        let operation = OperationId::from_uuid(self.rng.uuid());
        if state.vms().count() < VMS_MAX && !is_quiet && self.rng.chance(200) {
            return Some(VmCommand::Create(self.new_vm(operation)).into());
        }
        let vm =
            self.focus.take().and_then(|id| state.vm(id)).or_else(|| self.pick(state.vms()))?;
        self.focus = self.rng.chance(600).then_some(vm.meta.id);
        let id = vm.meta.id;
        if let Some(missing) = missing_disks::survey(state, vm).filter(|_| self.rng.chance(500)) {
            let from = self.pick(missing.options.iter())?.from;
            return Some(
                VmCommand::Recover { vm: id, from, operation: Some(operation), expected: None }
                    .into(),
            );
        }
        if is_quiet {
            let start =
                VmCommand::SetTarget { vm: id, action: VmAction::Start, operation, expected: None };
            return (vm.status.target == TargetState::Stopped).then(|| start.into());
        }
        self.request_for(state, vm, operation)
    }

    fn request_for(&mut self, state: &State, vm: &Vm, operation: OperationId) -> Option<Command> {
        let (vm, expected) = (vm.meta.id, None);
        let snapshot = format!("s{}", self.rng.below(3)).parse().expect("the name is valid");
        let act = |action| VmCommand::SetTarget { vm, action, operation, expected }.into();
        Some(match self.rng.below(50) {
            0..=9 => act(VmAction::Start),
            10..=11 => act(VmAction::Stop(StopMode::Graceful)),
            12..=14 => act(VmAction::Stop(StopMode::Force)),
            15..=17 => act(VmAction::TakeSnapshot(snapshot)),
            18..=20 => act(VmAction::Revert(snapshot)),
            21 => act(VmAction::Delete { keep_disks: false, purge: self.rng.chance(200) }),
            22..=26 => {
                VmCommand::Migrate { vm, to: None, auto_converge: true, operation, expected }.into()
            }
            27..=31 => {
                let id = ObjectId::from_uuid(self.rng.uuid());
                BackupCommand::Start(NewBackup {
                    id,
                    operation,
                    vm,
                    repository: None,
                    full: false,
                    protected: false,
                })
                .into()
            }
            32..=38 => self.restore(state, vm, operation)?,
            39..=40 => {
                OperationCommand::Cancel { operation: self.pick(state.open_operations())?.meta.id }
                    .into()
            }
            41..=42 => {
                let task = MaintenanceTask::Prune { immediate: false };
                RepositoryCommand::Start { repository: repository::id(), task, operation }.into()
            }
            43 => TrashCommand::Purge { entry: self.pick(state.trash().entries())?.id }.into(),
            _ => self.restore_from_trash(state, operation)?.into(),
        })
    }

    fn restore(&mut self, state: &State, vm: VmId, operation: OperationId) -> Option<Command> {
        let backup = self.pick(state.backups_of(vm))?.meta.id;
        let start = self.pick([RestoreStart::Start, RestoreStart::LeaveStopped].into_iter())?;
        Some(VmCommand::RestoreInPlace { backup, disks: Vec::new(), start, operation }.into())
    }

    fn restore_from_trash(
        &mut self,
        state: &State,
        operation: OperationId,
    ) -> Option<TrashCommand> {
        let is_backup = self.rng.chance(100);
        let entries = state.trash().entries().filter(|it| it.backup.is_some() == is_backup);
        let found = self.pick(entries.cloned().chain(state.pending_trash()))?;
        let (entry, start) =
            (found.id, self.pick([StartPolicy::Start, StartPolicy::LeaveStopped].into_iter())?);
        Some(match state.undeleted_spec(&found) {
            _ if is_backup => TrashCommand::RestoreBackup { entry },
            Ok((id, spec, _)) => TrashCommand::RestoreVm {
                entry,
                vm: NewVm { id, name: found.name, spec: Box::new(spec), start, operation },
            },
            Err(_) => TrashCommand::RestoreInPlace { entry, start, operation },
        })
    }

    fn new_vm(&mut self, operation: OperationId) -> NewVm {
        self.created += 1;
        let mut spec =
            Box::new(VmSpec::new(VcpuCount(1), ByteCount::mib(256), bootstrap::image_id()));
        spec.stop_timeout = "10s".parse().expect("the duration is valid");
        (spec.ha, spec.replicate) = match self.rng.below(7) {
            5.. => (HaPolicy::Restart, "sync".parse().ok()),
            0 => (HaPolicy::None, None),
            1 => (HaPolicy::None, "1m".parse().ok()),
            2 => (HaPolicy::Restore, None),
            _ => (HaPolicy::Restart, "1m".parse().ok()),
        };
        spec.root.pool = spec.is_synchronous().then(super::sync::pool_name);
        let id = VmId::from_uuid(Uuid::from_u128(self.created));
        NewVm {
            id,
            name: name_of(id).parse().expect("the name is valid"),
            spec,
            start: StartPolicy::Start,
            operation,
        }
    }

    fn pick<T>(&mut self, all: impl Iterator<Item = T>) -> Option<T> {
        let mut all = Vec::from_iter(all);
        (!all.is_empty()).then(|| all.swap_remove(self.rng.index(all.len())))
    }
}
