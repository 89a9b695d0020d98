//! Record of a restore from backup or a recovery from quorum loss.

use novacron_protocol::{LogIndex, MemberId, Timestamp};
use serde::{Deserialize, Serialize};

/// Record of the latest restore from backup or recovery from quorum loss. Changes missing from the
/// restored state are re-imported from the agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreInfo {
    pub at: Timestamp,
    /// Index of the last log entry that was restored.
    pub from: LogIndex,
    /// Lowest valid member id. Members with lower ids belong to the cluster from before the restore
    /// and are rejected.
    pub first_member: MemberId,
}

impl RestoreInfo {
    /// Returns the sequence number from which VM migrations and actions continue after the restore.
    /// It is the restore time in seconds since 1970.
    ///
    /// Agents remember results by sequence number, so a reused number could match an old result.
    pub(crate) fn attempts(&self) -> u32 {
        u32::try_from(self.at.0 / 1000).unwrap_or(u32::MAX)
    }
}
