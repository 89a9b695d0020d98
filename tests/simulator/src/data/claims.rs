//! Compares the reported status with the simulated data.

use std::collections::BTreeMap;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{BackupCommand, TrashCommand, VmAction, VmCommand};
use novacron_controlplane_core::resources::operation::OperationStatus;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::backup::catalog::CoverageStatus;
use novacron_protocol::{ObjectId, OperationId, VmId};

use super::DataWorld;
use super::ledger::{Content, Effect, name_of};
use crate::checks::{Invariant, Violation};

/// The expected results of the open operations, checked when they succeed.
#[derive(Debug, Default)]
pub(super) struct Claims(BTreeMap<OperationId, (VmId, Promise)>);

#[derive(Debug, Clone, Copy)]
enum Promise {
    /// The manifest holds the data that the VM had when the request was accepted.
    Backup(ObjectId, Content),
    /// A snapshot or revert that is still queued, and so has no number.
    QueuedAction,
    Effect(Effect),
}

impl Claims {
    /// Forgets the operations of a cluster that a restored one has replaced.
    pub(super) fn handle_restored(&mut self) {
        self.0.clear();
    }
}

impl DataWorld {
    /// Records the permitted data loss and the expected result of an accepted command.
    pub(super) fn observe_accepted(&mut self, command: &Command) {
        match *command {
            Command::Vm(VmCommand::SetTarget { vm, ref action, operation, .. }) => match action {
                VmAction::Delete { purge: true, .. } => _ = self.ledger.purged_vms.insert(vm),
                VmAction::TakeSnapshot(_) | VmAction::Revert(_) => {
                    _ = self.claims.0.insert(operation, (vm, Promise::QueuedAction));
                }
                _ => {}
            },
            Command::Vm(VmCommand::RestoreInPlace { backup, operation, .. }) => {
                let vm = self.control.state.backup(backup).map(|it| it.spec.origin.vm);
                self.claims.0.extend(
                    vm.map(|vm| (operation, (vm, Promise::Effect(Effect::Restore(operation))))),
                );
            }
            Command::Backup(BackupCommand::Start(ref new)) => {
                let content = self.current_content(new.vm).unwrap_or_default();
                self.claims.0.insert(new.operation, (new.vm, Promise::Backup(new.id, content)));
            }
            Command::Trash(TrashCommand::Purge { entry }) => {
                _ = self.ledger.purged_entries.insert(entry);
            }
            _ => {}
        }
    }

    /// Checks that the operations which have just succeeded have kept their promises.
    pub(super) fn check_operations(&mut self) -> Result<(), Violation> {
        let state = &self.control.state;
        for (id, (vm, mut promise)) in std::mem::take(&mut self.claims.0) {
            let Some(operation) = state.operation(id) else { continue };
            if let (Promise::QueuedAction, None, Some(record)) =
                (promise, &operation.status.queued, state.vm(vm))
            {
                promise = Promise::Effect(Effect::Action(vm, record.status.actions));
            }
            if operation.is_open() {
                self.claims.0.insert(id, (vm, promise));
                continue;
            }
            let is_kept = match promise {
                Promise::Backup(manifest, content) => self
                    .repository
                    .content(manifest)
                    .is_some_and(|it| self.ledger.includes(it, content)),
                Promise::QueuedAction => false,
                Promise::Effect(effect) => self.ledger.effects.contains_key(&effect),
            };
            if operation.status.state == OperationStatus::Done && !is_kept {
                let detail = format!(
                    "{} of {} is done without {promise:?}",
                    operation.spec.kind,
                    name_of(vm)
                );
                return Err(Invariant::ReportsAreTrue.violated(detail));
            }
        }
        Ok(())
    }

    /// Checks the invariants that apply some time after the last fault.
    pub(super) fn check_settled(&self) -> Result<(), Violation> {
        let state = &self.control.state;
        if state.recovery_mode().is_some() {
            return Err(Invariant::Convergence.violated("the cluster is still in recovery mode"));
        }
        state.vms().try_for_each(|vm| self.check_protected(vm))?;
        if let Some((_, vm)) = self.missing_backups().next() {
            return Err(Invariant::ReportsAreTrue
                .violated(format!("a complete backup of {} does not exist", name_of(vm))));
        }
        for host in &self.hosts {
            let is_forgotten = |vm: &VmId| {
                state.vm(*vm).is_none_or(|it| it.status.host != Some(host.machine.id))
                    && host.files.content(*vm).is_some_and(|it| {
                        self.ledger.is_wanted(*vm, it)
                            && !self
                                .ledger
                                .includes(self.current_content(*vm).unwrap_or_default(), it)
                    })
            };
            let unlisted =
                host.files.trashed().filter(|(id, _)| state.trash().entry(*id).is_none());
            if let Some(vm) =
                host.files.vms().filter(is_forgotten).chain(unlisted.map(|(_, vm)| vm)).next()
            {
                return Err(Invariant::LastCopyIsKept
                    .violated(format!("the cluster does not know a disk of {}", name_of(vm))));
            }
        }
        match state.open_operations().next() {
            Some(open) => Err(Invariant::OperationsEnd
                .violated(format!("{} of {:?} is open", open.spec.kind, open.spec.subject))),
            None => Ok(()),
        }
    }

    /// Checks that `vm` runs, and that the backup and replica which the cluster names are recent.
    fn check_protected(&self, vm: &Vm) -> Result<(), Violation> {
        let (state, id) = (&self.control.state, vm.meta.id);
        let Some(host) = vm.status.host else { return Ok(()) };
        if !self.hosts[self.node_of(host)].machine.hypervisor.is_on(id) {
            let seen = vm.status.seen.as_ref().map(|it| (it.state, &it.reason));
            return Err(Invariant::Convergence
                .violated(format!("{vm} does not run: {seen:?}, {:?}", state.activities(vm))));
        }
        let is_recent = |copy| self.ledger.includes(self.ledger.latest(id), copy);
        let backup =
            state.latest_backup(id).and_then(|it| self.repository.0.get(&it.spec.manifest));
        let coverage = state.backup_coverage(vm, self.control.clock.timestamp(self.now()));
        if coverage != CoverageStatus::Protected {
            return Err(
                Invariant::Convergence.violated(format!("the coverage of {vm} is {coverage}"))
            );
        }
        if !backup.is_some_and(|it| it.stored_at > self.case.quiet_at() && is_recent(it.content)) {
            return Err(Invariant::ReportsAreTrue
                .violated(format!("{vm} is protected without a recent backup")));
        }
        let is_synced = vm.status.replicas.complete().is_some_and(|claimed| {
            let stored = self.hosts[self.node_of(claimed.host)].files.replicas.get(&id);
            stored.is_some_and(|it| Some(it.at) == claimed.at && is_recent(it.content))
        });
        if vm.spec.replicate.is_some() && !is_synced {
            return Err(Invariant::ReportsAreTrue.violated(format!(
                "the replica of {vm} is not as recorded: {:?}",
                vm.status.replicas.complete().map(|it| it.at)
            )));
        }
        Ok(())
    }
}
