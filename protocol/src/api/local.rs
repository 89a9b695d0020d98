//! Protocol of the agent's local admin socket, for use when the control plane is unreachable. A
//! request and its response are one line of JSON each.

use serde::{Deserialize, Serialize};

use crate::api::vm::StopVm;
use crate::vm::{TargetState, VmState};
use crate::{Name, VmId};

/// A request to the agent's admin socket. `vm` is a VM id or name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum LocalRequest {
    List,
    /// Starts a VM. The agent responds as soon as it accepts the request.
    Start {
        vm: String,
    },
    Stop {
        vm: String,
        how: StopVm,
    },
    /// Suspends the guest's vCPUs.
    Pause {
        vm: String,
    },
    /// Resumes the guest, regardless of how it was paused.
    Resume {
        vm: String,
    },
    /// Resets the guest. The agent responds when the reset is done.
    Reset {
        vm: String,
    },
    /// Reads the tail of the serial console log.
    Console {
        vm: String,
        bytes_max: u32,
    },
}

/// A response from the agent's admin socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LocalResponse {
    Vms(Vec<LocalVm>),
    /// Console output, lossily converted to UTF-8.
    Console(String),
    Rejected(String),
}

/// The agent's view of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalVm {
    pub id: VmId,
    pub name: Name,
    pub state: VmState,
    pub target: TargetState,
    /// Whether `target` is a local override: an operator changed the VM's target state directly on
    /// this host, and the control plane has not accepted the change yet.
    pub overridden: bool,
    /// Why the VM has not reached its target state. Empty if it has.
    pub reason: String,
}
