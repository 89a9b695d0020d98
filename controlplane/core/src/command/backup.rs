//! Commands that change the catalog of VM backups.

use novacron_protocol::backup::catalog::BackupReport;
use novacron_protocol::version::Version;
use novacron_protocol::{HostId, LogIndex, Name, ObjectId, OperationId, VmId};
use serde::{Deserialize, Serialize};

/// A change to the catalog of VM backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupCommand {
    /// Asks a VM's host to make a backup.
    Start(NewBackup),
    /// Records the result of a backup. Safe to repeat.
    Record {
        host: HostId,
        report: Box<BackupReport>,
    },
    SetProtected {
        backup: ObjectId,
        protected: bool,
    },
    /// Moves a backup to the trash, or with `purge` marks it for removal from its repository.
    Delete {
        backup: ObjectId,
        operation: OperationId,
        expected: Option<LogIndex>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        purge: bool,
    },
    /// Like `Start`, for the detached volume whose id is given as `vm`.
    StartVolume(NewBackup),
}

/// A request for a manual backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewBackup {
    pub id: ObjectId,
    pub operation: OperationId,
    pub vm: VmId,
    /// `None` selects the default repository.
    pub repository: Option<Name>,
    pub full: bool,
    pub protected: bool,
}

impl BackupCommand {
    pub(super) fn version(&self) -> Version {
        match self {
            Self::Start(_)
            | Self::StartVolume(_)
            | Self::Record { .. }
            | Self::SetProtected { .. }
            | Self::Delete { .. } => Version::FIRST,
        }
    }
}
