//! Sends Raft messages to other members. Raft messages have the same transport priority as the
//! lease renewals of hosts. Snapshots are sent separately, as bulk transfers.
//!
//! Each pair of members has two QUIC sessions, one opened by each side. Both members prefer the
//! session opened by the member with the lower id. When both directions use one session, QUIC ACKs
//! can travel in the same packets as Raft responses.

use std::time::Duration;

use novacron_protocol::MemberId;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::member::FromMember;
use novacron_protocol::wire::raft::RaftMessage;
use novacron_transport::Session;
use tokio::runtime::Handle as Runtime;

use crate::peers::PeerSessions;
use crate::raft::net::snapshot_transfer;
use crate::raft::{Outbound, SnapshotDelivery};

/// Best-effort sender of Raft messages; Raft tolerates loss. Clones share their sessions.
#[derive(Debug, Clone)]
pub struct RaftMesh {
    own: MemberId,
    dialled: PeerSessions,
    /// Inbound QUIC sessions from members with a lower id than this member's. Raft messages to
    /// those members use these sessions in preference to the outbound ones.
    accepted: PeerSessions,
    /// Tokio runtime that runs Raft snapshot transfers.
    runtime: Runtime,
}

impl RaftMesh {
    /// Creates the Raft message sender for member `own`. Must be called inside the tokio runtime
    /// that is to run snapshot transfers.
    pub fn new(own: MemberId, dialled: PeerSessions) -> Self {
        Self { own, dialled, accepted: PeerSessions::default(), runtime: Runtime::current() }
    }

    /// Registers an inbound session from member `id`.
    pub fn handle_accepted(&self, id: MemberId, session: &Session) {
        if id < self.own {
            self.accepted.insert(session.clone());
        }
    }

    pub fn handle_ended(&self, session: &Session) {
        self.accepted.remove(session);
    }
}

impl Outbound for RaftMesh {
    fn send(&mut self, message: RaftMessage) -> bool {
        let to = Peer::Member(message.to);
        let session = self.accepted.session(to).or_else(|| self.dialled.session(to));
        session
            .is_some_and(|it| it.try_send(TrafficClass::Lease, &FromMember::Raft(message)).is_ok())
    }

    fn slowest_round_trip(&self) -> Duration {
        self.dialled.slowest_member()
    }

    fn send_snapshot(&mut self, delivery: SnapshotDelivery) {
        self.runtime.spawn(snapshot_transfer::send(self.dialled.clone(), delivery));
    }
}
