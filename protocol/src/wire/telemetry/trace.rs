//! Trace context that follows a request through Raft to the agents.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Generation, VmId};

/// Identifies a span of a sampled trace, as in W3C Trace Context.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct TraceParent {
    pub trace_id: [u8; 16],
    pub span_id: [u8; 8],
}

/// The traced request that caused a revision of a VM's desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct VmTrace {
    pub vm: VmId,
    pub revision: Generation,
    pub parent: TraceParent,
}
