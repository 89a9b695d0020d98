//! Record of a restore from backup or a recovery from quorum loss.

use novacron_protocol::{LogIndex, MemberId, Timestamp};
use serde::{Deserialize, Serialize};

/// The latest restore or recovery. Changes made after the restored state are re-imported from the
/// agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreInfo {
    pub at: Timestamp,
    /// Index of the last log entry that was restored.
    pub from: LogIndex,
    /// Members with lower ids belong to the lost cluster and are rejected.
    pub first_member: MemberId,
}

impl RestoreInfo {
    /// The value at which migration and one-shot action counters resume: seconds since 1970. Agents
    /// store results by number, so numbers must not repeat.
    pub(crate) fn attempts(&self) -> u32 {
        u32::try_from(self.at.0 / 1000).unwrap_or(u32::MAX)
    }
}
