//! Requests for a VM, in the form in which they wait for earlier operations.

use std::collections::BTreeSet;

use novacron_protocol::backup::restore::RestoreStart;
use novacron_protocol::vm::StopMode;
use novacron_protocol::{Name, ObjectId, OperationId};
use serde::{Deserialize, Serialize};

/// An action that a user requests on an existing VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmAction {
    Start,
    Stop(StopMode),
    Restart(StopMode),
    /// `keep_disks` turns the disks into volumes. Otherwise they move to the trash, unless `purge` is set.
    Delete {
        keep_disks: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        purge: bool,
    },
    Pause,
    Resume,
    Reset,
    TakeSnapshot(Name),
    Revert(Name),
    DeleteSnapshot(Name),
}

/// A request that was accepted, but has had no effect yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedRequest {
    pub work: QueuedWork,
    /// The open operations that must end first.
    pub after: BTreeSet<OperationId>,
}

/// What a [`QueuedRequest`] asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueuedWork {
    Action(VmAction),
    RestoreInPlace { backup: ObjectId, disks: Vec<Name>, start: RestoreStart },
}
