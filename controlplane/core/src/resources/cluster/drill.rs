//! Failure drills.

use novacron_protocol::cluster::drill::{BlastRadius, DrillResult, StartDrill};
use novacron_protocol::limits::DRILLS_RETAINED;
use novacron_protocol::version::Version;
use novacron_protocol::{HostId, MemberId, Millis, Name, ObjectId, Timestamp, VmId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// The record of a failure drill. It does not cause the fault: the member that creates the record
/// calls the affected nodes once, so a node that restarts has no fault.
pub type Drill = Object<DrillSpec>;

/// Time that a client has to report its result after the recovery deadline.
const REPORT_TIMEOUT: Millis = Millis(60_000);

/// What a drill's client has requested and reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillSpec {
    pub request: StartDrill,
    /// The member to stop, which only the proposer knows to be the leader.
    pub leader: Option<MemberId>,
    pub result: Option<DrillResult>,
}

/// What a drill's fault applied to when it started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillTargets {
    /// The hosts whose agents apply the fault.
    pub hosts: Vec<HostId>,
    pub vm: Option<VmId>,
    pub names: Vec<Name>,
    pub affected: BlastRadius,
}

impl Spec for DrillSpec {
    type Id = ObjectId;
    type Status = DrillTargets;
    type Key = ();
    const NOUN: &str = "drill";
    const LIMIT: usize = DRILLS_RETAINED;
    const SINCE: Version = Version::FIRST;
    const IS_NAMED: bool = false;
}

impl Drill {
    /// Returns whether the drill has no result, and its client may still report one.
    pub fn is_running(&self, now: Timestamp) -> bool {
        self.spec.result.is_none() && now < self.deadline()
    }

    /// The time until which the drill's client may report a result.
    pub(crate) fn deadline(&self) -> Timestamp {
        let StartDrill { duration_ms, recovery_ms, .. } = self.spec.request;
        self.meta.created_at + (duration_ms + recovery_ms + REPORT_TIMEOUT)
    }
}
