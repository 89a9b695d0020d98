//! Raft's messages on their way out: small ones on the `lease` stream of a session with a member,
//! snapshots [on their own](crate::snapshot_travel).
//!
//! Any two members dial each other. Both speak on the session that the one with the lower id has dialled, while there is
//! one: then what QUIC has to acknowledge travels with Raft's answers.

use std::time::Duration;

use novacron_protocol::MemberId;
use novacron_protocol::version::RAFT_BOTH_WAYS;
use novacron_protocol::wire::Class;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::member::FromMember;
use novacron_protocol::wire::raft::Message;
use novacron_transport::Session;
use tokio::runtime::Handle as Runtime;

use crate::peers::Peers;
use crate::raft::{Outbound, SnapshotDelivery};
use crate::snapshot_travel;

/// Sends over whatever session there is; Raft copes with loss. Clones are handles to the same one.
#[derive(Debug, Clone)]
pub struct Mesh {
    own: MemberId,
    dialled: Peers,
    /// Of members with lower ids.
    accepted: Peers,
    /// Where snapshots are sent from.
    runtime: Runtime,
}

impl Mesh {
    /// Must be called inside a tokio runtime.
    pub fn new(own: MemberId, dialled: Peers) -> Self {
        Self { own, dialled, accepted: Peers::default(), runtime: Runtime::current() }
    }

    /// Member `id` has dialled this one.
    pub fn handle_accepted(&self, id: MemberId, session: &Session) {
        if id < self.own && session.version() >= RAFT_BOTH_WAYS {
            self.accepted.insert(session.clone());
        }
    }

    pub fn handle_ended(&self, session: &Session) {
        self.accepted.remove(session);
    }
}

impl Outbound for Mesh {
    fn send(&mut self, message: Message) -> bool {
        let to = Peer::Member(message.to);
        let session = self.accepted.session(to).or_else(|| self.dialled.session(to));
        session.is_some_and(|it| it.try_send(Class::Lease, &FromMember::Raft(message)).is_ok())
    }

    fn slowest_round_trip(&self) -> Duration {
        self.dialled.slowest_member()
    }

    fn send_snapshot(&mut self, delivery: SnapshotDelivery) {
        self.runtime.spawn(snapshot_travel::send(self.dialled.clone(), delivery));
    }
}
