//! Registry of this member's live sessions with hosts and other members.
//!
//! A call to a host without such a session goes through the leader, which is the only member that a
//! metered host stays connected to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_controlplane_core::resources::host::Host;
use novacron_protocol::encoding::codec;
use novacron_protocol::power::POWER_CALL_TIMEOUT;
use novacron_protocol::storage::drive::{DRIVE_TIMEOUT, FORMAT_TIMEOUT};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Bitrate, HostId, MemberId};
use novacron_transport::pba::PredictionBasis;
use novacron_transport::session::CALL_TIMEOUT;
use novacron_transport::{Body, Channel, Session, SessionError};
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
    leader: Arc<Mutex<Option<MemberId>>>,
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
        let deadline = match request {
            CallRequest::Screenshot { .. } => SCREENSHOT_TIMEOUT,
            // The agent may have to wait for a slow drive, and for the start of its service.
            CallRequest::Drives => DRIVE_TIMEOUT + CALL_TIMEOUT,
            CallRequest::FormatDrives(_) => FORMAT_TIMEOUT + CALL_TIMEOUT,
            CallRequest::Power { .. } => POWER_CALL_TIMEOUT,
            _ => CALL_TIMEOUT,
        };
        self.call_within(peer, class, request, deadline).await
    }

    /// Like [`Self::call`], with a custom timeout.
    pub(crate) async fn call_within(
        &self,
        peer: Peer,
        class: TrafficClass,
        request: &CallRequest,
        deadline: Duration,
    ) -> Result<(CallResponse, Body), PeerError> {
        let (session, forward) = self.route(peer, request)?;
        let request = forward.as_deref().unwrap_or(request);
        reached(peer, session.call_within(class, request, deadline).await?)
    }

    /// Like [`Self::call`], for a request that opens a channel.
    pub(crate) async fn open_channel(
        &self,
        peer: Peer,
        class: TrafficClass,
        request: &CallRequest,
    ) -> Result<(CallResponse, Channel), PeerError> {
        let (session, forward) = self.route(peer, request)?;
        reached(peer, session.open_channel(class, forward.as_deref().unwrap_or(request)).await?)
    }

    /// Whether a call to `host` is likely to arrive.
    pub(crate) fn reaches(&self, host: &Host) -> bool {
        self.session(Peer::Host(host.meta.id)).is_some()
            || host.is_connected() && self.leader_session().is_some()
    }

    pub(crate) fn set_leader(&self, leader: Option<MemberId>) {
        *self.leader.lock() = leader;
    }

    /// `None` on the leader itself.
    pub(crate) fn leader_session(&self) -> Option<Session> {
        let leader = *self.leader.lock();
        self.session(Peer::Member(leader?))
    }

    /// Returns the session for `request`, and the request that replaces it if that leads to the leader.
    fn route(
        &self,
        peer: Peer,
        request: &CallRequest,
    ) -> Result<(Session, Option<Box<CallRequest>>), PeerError> {
        match (self.session(peer), peer) {
            (Some(session), _) => Ok((session, None)),
            (None, Peer::Host(host)) => {
                let leader = self.leader_session().ok_or(PeerError::NotConnected(peer))?;
                let request = codec::encode(request)
                    .map_err(|error| SessionError::TooLong(error.to_string()))?;
                Ok((leader, Some(Box::new(CallRequest::Forward { host, request }))))
            }
            (None, _) => Err(PeerError::NotConnected(peer)),
        }
    }
}

fn reached<T>(peer: Peer, result: (CallResponse, T)) -> Result<(CallResponse, T), PeerError> {
    match result.0 {
        CallResponse::NotConnected => Err(PeerError::NotConnected(peer)),
        _ => Ok(result),
    }
}
