//! Commands for backups, repositories and schedules.

mod catalog;
mod files;
pub(super) mod local;
mod location;
mod offline;
pub(super) mod repository;
mod restore;
pub(super) mod schedule;

use crate::error::CliResult;
use crate::invocation::Invocation;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    #[command(flatten)]
    Catalog(catalog::CatalogCommand),
    #[command(flatten)]
    Restore(restore::RestoreCommand),
    #[command(flatten)]
    Files(files::FilesCommand),
    /// Read a repository with only its key, without a cluster
    #[command(subcommand)]
    Offline(offline::OfflineCommand),
}

pub(super) fn run(invocation: &Invocation, command: BackupCommand) -> CliResult {
    match command {
        BackupCommand::Catalog(command) => catalog::run(invocation, command),
        BackupCommand::Restore(command) => restore::run(invocation, command),
        BackupCommand::Files(command) => files::run(invocation, command),
        BackupCommand::Offline(command) => offline::run(invocation, command),
    }
}
