//! What a restored cluster refuses until an admin has accepted its differences from the backup.

use novacron_protocol::backup::repository::MaintenanceTask;

use crate::apply::transaction::Transaction;
use crate::command::{
    BackupCommand, Command, FederationCommand, HostCommand, RepositoryCommand, TrashCommand,
    VmCommand,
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
        // The admission table guards the VMs of a site that is still recovering.
        if let Command::Trash(TrashCommand::RestoreVm { entry, .. }) = command
            && let Some(entry) = self.trash.entry(*entry)
            && entry.host().is_some_and(|host| self.is_recovering(host))
        {
            return Err(conflict!("cannot restore {entry} while its site is in recovery mode"));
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
