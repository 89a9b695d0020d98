//! Control-plane backups, and the leader's maintenance of backup repositories.

mod control_plane;
mod retention;
mod service;
mod source;
mod tasks;
mod worker;

pub use self::service::run_repository_maintenance;
pub(crate) use self::source::LOG_FORMAT;
pub use self::source::{BackupSource, CreateBackupError};
pub use self::worker::MaintenanceContext;
