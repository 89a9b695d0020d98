//! Faults that a failure drill injects into one node.

use std::net::SocketAddr;

use bincode::{Decode, Encode};

use crate::{Millis, ObjectId, VmId};

/// The part of a drill's fault that one member or agent applies.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum NodeFault {
    Packets(PacketFault),
    KillVm(VmId),
}

/// Loss and delay of a node's QUIC packets, over both UDP and TCP.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PacketFault {
    pub drill: ObjectId,
    /// Time after which the node ends the fault by itself.
    pub duration: Millis,
    /// Applies to each direction. 100 isolates the node.
    pub loss_percent: u8,
    /// Applies to outgoing packets.
    pub delay: Millis,
    /// Addresses of the peers whose packets are not affected.
    pub exempt: Vec<SocketAddr>,
}
