//! Limits the number of inbound sessions per authenticated peer.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};

use novacron_protocol::ClusterId;
use novacron_protocol::wire::hello::Peer;
use parking_lot::Mutex;

use crate::close::CloseReason;
use crate::pki::certificate::PeerCertificate;
use crate::session::connection::PeerConnection;

/// Maximum inbound sessions per peer. A peer needs one, or two after a restart until the old one
/// times out.
const PEER_SESSIONS_MAX: usize = 4;
/// Maximum inbound sessions that a host accepts from one other host. It exceeds
/// [`PEER_SESSIONS_MAX`] because each migration has its own session.
const HOST_TO_HOST_SESSIONS_MAX: usize = 64;

/// Accepted connections by peer, oldest first.
#[derive(Debug, Default)]
pub(super) struct SessionLimiter {
    by_peer: Mutex<HashMap<(ClusterId, Peer), Connections>>,
}

type Connections = VecDeque<Weak<PeerConnection>>;

impl SessionLimiter {
    /// Registers a connection, and closes the peer's oldest if it has more than `sessions_max`.
    pub(super) fn register(
        &self,
        theirs: &PeerCertificate,
        connection: &Arc<PeerConnection>,
        sessions_max: usize,
    ) {
        let mut by_peer = self.by_peer.lock();
        let sessions = by_peer.entry((theirs.cluster, theirs.peer)).or_default();
        sessions.push_back(Arc::downgrade(connection));
        sessions.retain(is_live);
        if sessions.len() > sessions_max
            && let Some(oldest) = sessions.pop_front().and_then(|weak| weak.upgrade())
        {
            oldest.close(CloseReason::Replaced);
        }
        // Leave room for as many peers again, so that scans are rare.
        if by_peer.len() == by_peer.capacity() {
            by_peer.retain(|_, sessions| sessions.iter().any(is_live));
            let live = by_peer.len();
            by_peer.reserve(live);
        }
    }
}

/// Returns how many concurrent inbound sessions the local node `own` accepts from the peer
/// `theirs`.
pub(super) fn sessions_max(own: Peer, theirs: Peer) -> usize {
    match (own, theirs) {
        (Peer::Host(_), Peer::Host(_)) => HOST_TO_HOST_SESSIONS_MAX,
        _ => PEER_SESSIONS_MAX,
    }
}

fn is_live(connection: &Weak<PeerConnection>) -> bool {
    connection.upgrade().is_some_and(|connection| connection.ended().is_none())
}
