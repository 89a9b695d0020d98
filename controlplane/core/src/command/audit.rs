//! Commands that maintain the audit log.

use novacron_protocol::identity::audit::ChainLink;
use novacron_protocol::version::Version;
use serde::{Deserialize, Serialize};

use crate::audit::AuditEntry;

/// A change to the audit log. `through` is the sequence number of the last affected record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditCommand {
    /// Records requests that proposed no command of their own, such as refused ones.
    Append(Vec<AuditEntry>),
    /// Drops records from the state, because a majority of the voters has them on disk.
    Archived { through: u64 },
    /// Lets members delete the archived records up to this position.
    Expire(ChainLink),
    /// Notes that the syslog server has received records.
    Forwarded { through: u64 },
}

impl AuditCommand {
    pub(super) fn version(&self) -> Version {
        match self {
            Self::Append(_) | Self::Archived { .. } | Self::Expire(_) | Self::Forwarded { .. } => {
                Version::FIRST
            }
        }
    }
}
