//! Helpers that the backup tests share.

use anyhow::Result;
use novacron_api::backup::BackupView;
use novacron_tests::lab::Lab;

/// Backs `vm` up, waits, and returns the complete backup.
pub(crate) fn back_up(lab: &Lab, vm: &str) -> Result<BackupView> {
    lab.cli().json(&["backup", "create", vm])
}

/// Lists the backups of `vm`, newest first.
pub(crate) fn backups_of(lab: &Lab, vm: &str) -> Result<Vec<BackupView>> {
    lab.cli().json(&["backup", "list", "--vm", vm])
}
