//! Raft's messages on their way out: small ones on the `lease` stream of the session with a member,
//! snapshots [on their own](crate::snapshot_travel).

use std::time::Duration;

use novacron_protocol::wire::Class;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::member::FromMember;
use novacron_protocol::wire::raft::Message;
use tokio::runtime::Handle as Runtime;

use crate::peers::Peers;
use crate::raft::{Outbound, SnapshotDelivery};
use crate::snapshot_travel;

/// Sends over whatever session there is; Raft copes with loss.
#[derive(Debug)]
pub struct PeerOutbound {
    peers: Peers,
    runtime: Runtime,
}

impl PeerOutbound {
    pub fn new(peers: Peers, runtime: Runtime) -> Self {
        Self { peers, runtime }
    }
}

impl Outbound for PeerOutbound {
    fn send(&mut self, message: Message) -> bool {
        let Some(session) = self.peers.session(Peer::Member(message.to)) else { return false };
        // The first message of a class starts its writer, which needs a runtime around it.
        let _entered = self.runtime.enter();
        session.try_send(Class::Lease, &FromMember::Raft(message)).is_ok()
    }

    fn slowest_round_trip(&self) -> Duration {
        self.peers.slowest_member()
    }

    fn send_snapshot(&mut self, delivery: SnapshotDelivery) {
        self.runtime.spawn(snapshot_travel::send(self.peers.clone(), delivery));
    }
}
