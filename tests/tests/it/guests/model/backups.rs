//! Backups in the model-based test.

use std::time::Duration;
use std::{mem, thread};

use anyhow::{Context, Result, ensure};
use novacron_api::backup::BackupView;
use novacron_protocol::backup::catalog::BackupState;
use novacron_tests::wait;
use rand::RngExt as _;
use serde_json::Value;

use super::state::{Model, TIMEOUT};

impl Model<'_> {
    pub(super) fn back_up(&mut self) -> Result<()> {
        let backup = self.lab.cli().json(&["backup", "create", "box"])?;
        self.record(backup);
        Ok(())
    }

    /// Injects `fault`, in two of three cases at a random point of a backup, which may then fail.
    pub(super) fn interrupt_backup(&mut self, fault: fn(&mut Self) -> Result<()>) -> Result<()> {
        if self.rng.random_ratio(1, 3) {
            return fault(self);
        }
        let cli = self.lab.cli();
        let operation: Value = cli.json(&["backup", "create", "box", "--detach"])?;
        let previous = self.backups.last().and_then(|(backup, _)| backup.statistics.as_ref());
        let duration = Duration::from_millis(previous.map_or(0, |it| it.duration_ms.0));
        thread::sleep(duration.mul_f64(self.rng.random()));
        fault(self)?;
        let id = operation["subject"]["id"].as_str().context("the backup has no id")?;
        let backup = wait::until("the backup to end", TIMEOUT, || {
            let backup: BackupView = cli.json(&["backup", "show", id])?;
            Ok((backup.state != BackupState::Running).then_some(backup))
        })?;
        self.record(backup);
        Ok(())
    }

    fn record(&mut self, backup: BackupView) {
        println!("backup {} is {}: {:?}", backup.meta.name, backup.state, backup.statistics);
        if backup.state == BackupState::Complete {
            self.backups.push((backup, self.disks.clone()));
        }
    }

    /// Restores each complete backup as a new VM, and compares its disks with the model.
    pub(super) fn restore_all_backups(mut self) -> Result<()> {
        let backups = mem::take(&mut self.backups);
        let statistics = backups.iter().filter_map(|(backup, _)| backup.statistics.as_ref());
        let incremental = statistics.filter(|it| it.full_read.is_none()).count();
        println!("{} complete backups, {incremental} incremental", backups.len());
        ensure!(incremental > 0, "no backup used a dirty bitmap");
        for (backup, disks) in backups {
            (self.host, self.disks) = (1 - self.host, disks);
            let (name, host) = (backup.meta.name, self.lab.hosts[self.host].name());
            self.cli(&format!("backup restore {name} --as restored --host {host}"))?;
            let vm = self.lab.fleet().vm("restored")?;
            ensure!(vm.spec.disks.len() + 1 == self.disks.len(), "backup {name} has other disks");
            self.check_files(&vm).with_context(|| format!("backup {name} has wrong content"))?;
            self.cli("vm delete restored")?;
        }
        Ok(())
    }
}
