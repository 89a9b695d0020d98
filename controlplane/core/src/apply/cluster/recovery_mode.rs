//! What a restored cluster refuses until an admin has accepted its differences from the backup.

use novacron_protocol::backup::repository::MaintenanceTask;

use crate::apply::transaction::Transaction;
use crate::command::{
    BackupCommand, Command, FederationCommand, HostCommand, RepositoryCommand, VmCommand,
};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::federation::recovery::RecoveryCommand;
use crate::resources::host::HostKey;

impl Transaction<'_> {
    /// Refuses the requests that would act on outdated records, or wait for hosts without saying why.
    pub(crate) fn check_recovery_mode(&self, command: &Command) -> Result<(), Rejection> {
        let must_wait = match command {
            Command::Vm(
                VmCommand::AdoptOverride { .. }
                | VmCommand::RecordConsole { .. }
                | VmCommand::RecordGuestAccess { .. },
            ) => false,
            Command::Vm(_)
            | Command::Trash(_)
            | Command::Delete { id: ResourceId::InstanceGroup(_), .. }
            | Command::Federation(FederationCommand::Recovery(
                RecoveryCommand::FailOver { .. }
                | RecoveryCommand::StartTest { .. }
                | RecoveryCommand::EndTest { .. },
            ))
            | Command::Host(HostCommand::Drain { .. } | HostCommand::DrainAcrossSites { .. })
            | Command::Backup(
                BackupCommand::Start(_)
                | BackupCommand::StartVolume(_)
                | BackupCommand::Delete { .. },
            ) => true,
            Command::Repository(RepositoryCommand::Start { task, .. }) => {
                matches!(task, MaintenanceTask::Prune { .. })
            }
            _ => false,
        };
        if must_wait && self.recovery_mode.is_some() {
            return Err(conflict!(
                "the cluster is in recovery mode after a restore; review `novacron cluster \
                 differences`, then run `novacron cluster accept`"
            ));
        }
        self.check_site_recovery(command)
    }

    /// Refuses to change a VM whose record another host of its site may yet replace.
    fn check_site_recovery(&self, command: &Command) -> Result<(), Rejection> {
        let Command::Vm(command) = command else { return Ok(()) };
        let id = match command {
            VmCommand::Clone { source: vm, .. }
            | VmCommand::SetSpec { vm, .. }
            | VmCommand::SetTarget { vm, .. }
            | VmCommand::Migrate { vm, .. }
            | VmCommand::Rename { vm, .. }
            | VmCommand::Repin { vm, .. }
            | VmCommand::MoveDisks { vm, .. }
            | VmCommand::Recover { vm, .. } => Some(*vm),
            VmCommand::RestoreInPlace { backup, .. } => {
                self.backup(*backup).map(|it| it.spec.origin.vm)
            }
            _ => None,
        };
        let Some(vm) = id.and_then(|id| self.vm(id)) else { return Ok(()) };
        if self.host_of(vm).is_some_and(|host| host.status.recovery.is_some()) {
            return Err(conflict!(
                "cannot change {vm}: its site is in recovery mode until all of its hosts have \
                 reported or are confirmed down; see `novacron doctor`"
            ));
        }
        Ok(())
    }

    pub(crate) fn record_difference(&mut self, difference: &str) {
        if let Some(mode) = &mut self.recovery_mode {
            mode.record(difference);
        }
    }

    pub(crate) fn accept_restore(&mut self, force: bool) -> ApplyResult {
        if self.recovery_mode.is_none() {
            return Err(conflict!("the cluster is not in recovery mode"));
        }
        let silent = self.hosts_with(&HostKey::NeedsResync).count();
        if let Some(host) = self.hosts_with(&HostKey::NeedsResync).next().filter(|_| !force) {
            return Err(conflict!(
                "cannot accept the restore: {silent} host(s) have not reported, such as {}, and may \
                 have newer disks; wait for them, or use --force",
                host.meta.name
            ));
        }
        self.recovery_mode = None;
        self.end_recovery_of(self.hosts().map(|host| host.site_name().to_owned()).collect());
        for id in self.resources.hosts.ids() {
            self.touch_host(id);
        }
        // The catalog lacks the newest backups, and may list some that were pruned since.
        for id in self.resources.repositories.ids_where(|it| it.status.ready) {
            self.request_scan(id);
        }
        let message = format!("restore accepted; {silent} host(s) have not reported");
        self.emit(EventKind::ClusterRestoreAccepted, None, message);
        Ok(Outcome::Done)
    }
}
