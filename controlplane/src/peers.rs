//! Registry of this member's live sessions with hosts and other members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_protocol::power::POWER_CALL_TIMEOUT;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Bitrate, HostId};
use novacron_transport::pba::PredictionBasis;
use novacron_transport::{Body, Session, SessionError};
use parking_lot::{Mutex, RwLock};

/// Longer than the agent waits for libvirt, which compiles the guest's AppArmor profile twice for this.
const SCREENSHOT_TIMEOUT: Duration = Duration::from_secs(50);

/// How long an address is said to have a wrong clock. Longer than a node waits between attempts.
const WRONG_CLOCK_TTL: Duration = Duration::from_secs(5 * 60);
/// Limit on those addresses, because their clients are not authenticated.
const WRONG_CLOCKS_MAX: usize = 256;

/// Sessions by peer; a newer session of the same peer replaces the older.
#[derive(Debug, Clone, Default)]
pub struct PeerSessions {
    sessions: Arc<RwLock<BTreeMap<Peer, Session>>>,
    arrivals: Arc<Mutex<BTreeSet<HostId>>>,
    wrong_clocks: Arc<Mutex<BTreeMap<IpAddr, Instant>>>,
}

/// Error from an RPC to a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    #[error("{0} is not connected to this member")]
    NotConnected(Peer),
    #[error(transparent)]
    Session(#[from] SessionError),
}

impl PeerSessions {
    /// The predicted bandwidth to `host`, or `None` if the link's capacity was never measured.
    pub(crate) fn predicted_bandwidth(&self, host: HostId) -> Option<Bitrate> {
        let prediction = self.session(Peer::Host(host))?.stats().in_five_seconds;
        match prediction.reason {
            PredictionBasis::Unknown | PredictionBasis::LowerBound => None,
            _ => Some(prediction.bandwidth),
        }
    }

    pub fn insert(&self, session: Session) {
        let peer = session.peer();
        self.sessions.write().insert(peer, session);
        if let Peer::Host(host) = peer {
            self.arrivals.lock().insert(host);
        }
    }

    /// Records that a client at `address` took this member's certificate for expired or not yet valid.
    pub(crate) fn record_wrong_clock(&self, address: IpAddr) {
        let mut known = self.wrong_clocks.lock();
        known.retain(|other, at| *other != address && at.elapsed() < WRONG_CLOCK_TTL);
        if known.len() < WRONG_CLOCKS_MAX {
            known.insert(address, Instant::now());
        }
    }

    /// Lists the addresses from which that happened recently.
    pub(crate) fn wrong_clocks(&self) -> Vec<IpAddr> {
        let known = self.wrong_clocks.lock();
        known
            .iter()
            .filter(|(_, at)| at.elapsed() < WRONG_CLOCK_TTL)
            .map(|(address, _)| *address)
            .collect()
    }

    /// Returns the hosts that have opened a session since the previous call.
    pub(crate) fn take_arrivals(&self) -> BTreeSet<HostId> {
        std::mem::take(&mut self.arrivals.lock())
    }

    /// Removes a session, unless a newer one has replaced it.
    pub fn remove(&self, session: &Session) {
        let mut sessions = self.sessions.write();
        let current = sessions.get(&session.peer());
        if current.is_some_and(|current| current.stable_id() == session.stable_id()) {
            sessions.remove(&session.peer());
        }
    }

    pub fn session(&self, peer: Peer) -> Option<Session> {
        self.sessions.read().get(&peer).cloned()
    }

    pub fn sessions(&self) -> Vec<Session> {
        self.sessions.read().values().cloned().collect()
    }

    /// Returns the RTT to the most distant connected member. The election timeout is derived from
    /// this value, so each session's minimum RTT is used to exclude temporary delays.
    pub fn slowest_member(&self) -> Duration {
        let sessions = self.sessions.read();
        // Members sort before hosts.
        let members = sessions.iter().take_while(|(peer, _)| matches!(peer, Peer::Member(_)));
        members.map(|(_, session)| session.stats().rtt_min).max().unwrap_or_default()
    }

    /// Makes an RPC to `peer`.
    ///
    /// # Errors
    /// If the peer is not connected or the session fails.
    pub async fn call(
        &self,
        peer: Peer,
        class: TrafficClass,
        request: &CallRequest,
    ) -> Result<(CallResponse, Body), PeerError> {
        let session = self.session(peer).ok_or(PeerError::NotConnected(peer))?;
        Ok(match request {
            CallRequest::Screenshot { .. } => {
                session.call_within(class, request, SCREENSHOT_TIMEOUT).await?
            }
            CallRequest::Power { .. } => {
                session.call_within(class, request, POWER_CALL_TIMEOUT).await?
            }
            _ => session.call(class, request).await?,
        })
    }
}
