//! Record of a restore from backup or a recovery from quorum loss.

use std::collections::{BTreeMap, BTreeSet};

use imbl::Vector;
use novacron_protocol::{Generation, HostId, LogIndex, MemberId, Timestamp, VmId};
use serde::{Deserialize, Serialize};

/// Record of the latest restore from backup or recovery from quorum loss. Changes missing from the
/// restored state are re-imported from the agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreInfo {
    pub at: Timestamp,
    /// Index of the last Raft log entry retained from the old cluster.
    pub from: LogIndex,
    /// Lowest valid member id after the restore. Lower ids were issued before the restore, and
    /// members that use them are rejected.
    pub first_member: MemberId,
    /// The desired sets that were made after the restore have at least this generation.
    #[serde(default)]
    pub(crate) first_generation: Generation,
}

impl RestoreInfo {
    /// Returns the starting value for each VM's migration and action counters after a restore from
    /// backup.
    ///
    /// The counters in the backup may be outdated. If a number were used twice, a host's agent
    /// could mistake a new request for one that it has already completed. The counters therefore
    /// jump to the restore time in seconds since 1970.
    pub(crate) fn attempts(&self) -> u32 {
        u32::try_from(self.at.0 / 1000).unwrap_or(u32::MAX)
    }
}

/// The mode of a restored cluster until an admin accepts what its hosts have reported. Hosts get no
/// desired state meanwhile, so the outdated records start and delete nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryMode {
    /// The time of the last change that the backup has.
    pub state_at: Timestamp,
    /// The first ways in which the hosts differ from the backup, each as a sentence.
    pub differences: Vector<String>,
    /// Number of further differences.
    pub omitted: u32,
}

/// What is known of a host that is in recovery mode, with its cluster or only with its site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecovery {
    /// Whether the host has reported without any records. It confirms none of the backup's VMs.
    pub(crate) is_reinstalled: bool,
    /// Whether the host was confirmed down since the restore. One that is down in the backup may have
    /// returned after that.
    pub(crate) is_confirmed_down: bool,
    /// The VMs that have left the host since the backup. Their records stay until its peers have reported.
    pub(crate) departed: BTreeSet<VmId>,
    /// The awaited hosts from which it receives replicas of VMs that are its own in the backup.
    pub(crate) senders: BTreeMap<VmId, HostId>,
}

impl RecoveryMode {
    const DIFFERENCES_MAX: usize = 1_000;

    pub(crate) fn record(&mut self, difference: &str) {
        match self.differences.len() < Self::DIFFERENCES_MAX {
            true => self.differences.push_back(difference.to_owned()),
            false => self.omitted = self.omitted.saturating_add(1),
        }
    }
}
