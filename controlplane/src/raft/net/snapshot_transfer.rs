//! Resumable transfer of Raft snapshots to lagging members.
//!
//! A transfer over a WAN can take minutes and be interrupted. The receiver keeps the partial
//! snapshot for a while, and the next attempt sends the rest:
//!
//! ```text
//! leader ──InstallSnapshot, from 0──> link breaks        member keeps the prefix
//!        ──SnapshotOffset───────────> prefix length
//!        ──InstallSnapshot, from there──> verified ──> Raft
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use novacron_protocol::Digest;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::{Body, Session, SessionError};
use parking_lot::Mutex;
use tokio::runtime::Handle as Runtime;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::peers::PeerSessions;
use crate::raft::SnapshotDelivery;

/// Timeout of one snapshot transfer attempt. The next attempt resumes after the bytes already
/// received.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(300);
/// A snapshot transfer is abandoned if its recipient is unreachable for this long. Raft later sends
/// a newer snapshot.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(300);
/// How often an interrupted snapshot transfer checks whether its recipient has reconnected.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive attempts that deliver no new bytes before a snapshot transfer is
/// abandoned.
const STALLED_ATTEMPTS_MAX: u32 = 3;

/// Receives Raft snapshots, and keeps the bytes of the last interrupted transfer so that it can be
/// resumed.
#[derive(Debug, Clone, Default)]
pub struct SnapshotReceiver(Arc<Mutex<Option<PartialSnapshot>>>);

/// The bytes of a Raft snapshot that arrived before its transfer was interrupted.
#[derive(Debug)]
struct PartialSnapshot {
    digest: Digest,
    state: BytesMut,
    stopped_at: Instant,
}

/// An incoming snapshot transfer. Dropping it saves the bytes received so far, so that the next
/// attempt can resume.
struct InboundTransfer {
    receiver: SnapshotReceiver,
    part: Option<PartialSnapshot>,
}

/// Sends a snapshot, resuming on a new session after each interruption.
pub async fn send(peers: PeerSessions, delivery: SnapshotDelivery) {
    let (to, state) = (delivery.message.to, delivery.state.clone());
    let Ok(digest) = spawn_blocking(move || Digest::of(&state)).await else { return };
    let (mut from, mut stalled_attempts) = (0, 0);
    while stalled_attempts < STALLED_ATTEMPTS_MAX {
        let Some(session) = wait_for_session(&peers, Peer::Member(to)).await else { break };
        match send_rest(&session, &delivery, digest, from).await {
            Ok(CallResponse::Done) => return delivery.complete(),
            Ok(response) => return tracing::warn!(%to, ?response, "member rejected the snapshot"),
            Err(error) => tracing::info!(%to, %error, "snapshot transfer interrupted"),
        }
        let Some(session) = wait_for_session(&peers, Peer::Member(to)).await else { break };
        let progress =
            session.call(TrafficClass::Command, &CallRequest::SnapshotOffset { digest }).await;
        let received = match progress {
            Ok((CallResponse::SnapshotOffset { len }, _)) => len.min(delivery.state.len() as u64),
            _ => 0,
        };
        stalled_attempts = if received > from { 0 } else { stalled_attempts + 1 };
        from = received;
    }
    tracing::warn!(%to, "snapshot not delivered");
}

/// Waits for a live session with `peer`.
async fn wait_for_session(peers: &PeerSessions, peer: Peer) -> Option<Session> {
    let started_at = Instant::now();
    loop {
        match peers.session(peer).filter(|session| session.ended().is_none()) {
            Some(session) => return Some(session),
            None if started_at.elapsed() > RECONNECT_TIMEOUT => return None,
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn send_rest(
    session: &Session,
    delivery: &SnapshotDelivery,
    digest: Digest,
    from: u64,
) -> Result<CallResponse, SessionError> {
    let request = CallRequest::InstallSnapshot {
        message: Box::new(delivery.message.clone()),
        state_len: delivery.state.len() as u64,
        digest,
        from,
    };
    let rest = &delivery.state
        [usize::try_from(from).expect("the offset is clamped to the snapshot length")..];
    let sent = session.call_with_body(TrafficClass::Bulk, &request, rest, ATTEMPT_TIMEOUT).await;
    sent.map(|(response, _)| response)
}

/// How long a partly received snapshot is kept. This exceeds the leader's reconnect timeout, so
/// that the leader can still resume the transfer.
const PARTIAL_TTL: Duration = Duration::from_secs(600);

impl SnapshotReceiver {
    /// Returns the byte offset at which an interrupted Raft snapshot transfer can resume. `digest`
    /// identifies the snapshot. Returns 0 if no part of that snapshot is stored.
    pub fn len_of(&self, digest: Digest) -> u64 {
        let part = self.0.lock();
        let part = part.as_ref().filter(|part| part.digest == digest);
        part.map_or(0, |part| part.state.len() as u64)
    }

    /// Receives the rest of a snapshot, starting at byte offset `from`. Returns the whole snapshot,
    /// which must have `len` bytes.
    ///
    /// # Errors
    /// If the session fails, the bytes before `from` are no longer stored, or the length or digest
    /// is wrong.
    pub async fn receive(
        &self,
        digest: Digest,
        len: usize,
        from: u64,
        rest: &mut Body,
    ) -> Result<Bytes, SessionError> {
        let mut transfer = self.begin(digest, from)?;
        while let Some(chunk) = rest.chunk().await? {
            transfer.push(&chunk, len)?;
        }
        transfer.finish(len)
    }

    /// Starts or resumes receiving the snapshot with `digest` at byte offset `from`. Discards any
    /// other partly received snapshot.
    fn begin(&self, digest: Digest, from: u64) -> Result<InboundTransfer, SessionError> {
        let part = self.0.lock().take().filter(|part| part.digest == digest);
        let mut state = part.map_or_else(BytesMut::new, |part| part.state);
        if from > state.len() as u64 {
            return Err(bad("cannot resume the snapshot: the partial download was discarded"));
        }
        state.truncate(usize::try_from(from).unwrap_or(usize::MAX));
        let part = Some(PartialSnapshot { digest, state, stopped_at: Instant::now() });
        Ok(InboundTransfer { receiver: self.clone(), part })
    }

    /// Discards the partly received snapshot whose transfer was interrupted at `stopped_at`. Has no
    /// effect if that transfer has since resumed.
    fn expire(&self, stopped_at: Instant) {
        self.0.lock().take_if(|part| part.stopped_at == stopped_at);
    }
}

impl InboundTransfer {
    fn push(&mut self, chunk: &[u8], len_max: usize) -> Result<(), SessionError> {
        let part = self.part.as_mut().expect("the transfer is active until `finish`");
        if part.state.len() + chunk.len() > len_max {
            self.part = None;
            return Err(bad("the snapshot is longer than announced"));
        }
        part.state.extend_from_slice(chunk);
        Ok(())
    }

    fn finish(mut self, len: usize) -> Result<Bytes, SessionError> {
        let part = self.part.take().expect("the transfer is active until `finish`");
        let is_complete = part.state.len() == len && Digest::of(&part.state) == part.digest;
        if is_complete {
            Ok(part.state.freeze())
        } else {
            Err(bad("the snapshot's length or digest does not match"))
        }
    }
}

impl Drop for InboundTransfer {
    fn drop(&mut self) {
        let Some(mut part) = self.part.take() else { return };
        let stopped_at = Instant::now();
        part.stopped_at = stopped_at;
        *self.receiver.0.lock() = Some(part);
        if let Ok(runtime) = Runtime::try_current() {
            let receiver = self.receiver.clone();
            runtime.spawn(async move {
                sleep(PARTIAL_TTL).await;
                receiver.expire(stopped_at);
            });
        }
    }
}

fn bad(reason: &str) -> SessionError {
    SessionError::BadBody(reason.to_owned())
}

#[cfg(test)]
mod tests {
    use novacron_protocol::{ClusterId, MemberId};
    use novacron_transport::{
        CloseReason, ClusterAuthority, Endpoint, EndpointOptions, IdentityStore, IncomingPeer,
        KeyRequest,
    };
    use uuid::Uuid;

    use super::*;
    use crate::raft::snapshot_to;

    const STATE: &[u8] = b"replicated state data";

    fn grow(
        receiver: &SnapshotReceiver,
        from: usize,
        to: usize,
    ) -> Result<InboundTransfer, SessionError> {
        let mut transfer = receiver.begin(Digest::of(STATE), from as u64)?;
        transfer.push(&STATE[from..to], STATE.len())?;
        Ok(transfer)
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_transfer_keeps_its_prefix() {
        let receiver = SnapshotReceiver::default();
        drop(grow(&receiver, 0, 10).unwrap());
        assert_eq!(receiver.len_of(Digest::of(STATE)), 10);
        assert_eq!(receiver.len_of(Digest::of(b"another")), 0);
        drop(grow(&receiver, 10, 15).unwrap());
        let whole = grow(&receiver, 15, STATE.len()).unwrap().finish(STATE.len());
        assert_eq!(whole.unwrap(), STATE);
        assert_eq!(receiver.len_of(Digest::of(STATE)), 0, "a complete snapshot is handed to Raft");

        drop(grow(&receiver, 0, 10).unwrap());
        sleep(PARTIAL_TTL * 2).await;
        assert_eq!(receiver.len_of(Digest::of(STATE)), 0, "an unclaimed prefix expires");
    }

    #[tokio::test]
    async fn inconsistent_transfers_are_rejected() {
        let receiver = SnapshotReceiver::default();
        assert!(grow(&receiver, 5, 10).is_err(), "the prefix is missing");
        let mut transfer = grow(&receiver, 0, 10).unwrap();
        assert!(transfer.push(STATE, STATE.len()).is_err(), "too long");
        drop(transfer);
        assert_eq!(receiver.len_of(Digest::of(STATE)), 0, "an invalid transfer is discarded");
        let mut transfer = receiver.begin(Digest::of(b"another"), 0).unwrap();
        transfer.push(STATE, STATE.len()).unwrap();
        assert!(transfer.finish(STATE.len()).is_err());
        assert!(grow(&receiver, 0, 10).unwrap().finish(STATE.len()).is_err(), "cut off");
    }

    fn endpoint(authority: &ClusterAuthority, member: u64) -> Endpoint {
        let key = KeyRequest::generate().unwrap();
        let ttl = Duration::from_secs(3600);
        let signed = authority.sign_member(key.csr(), MemberId(member), &[], ttl).unwrap();
        let identity = key.into_identity(&signed, authority.certificate()).unwrap();
        let (listen, options) = (([127, 0, 0, 1], 0).into(), EndpointOptions::default());
        Endpoint::bind(listen, IdentityStore::new(identity), options).unwrap()
    }

    /// Connects two endpoints and returns both ends of the session.
    async fn connect(local: &Endpoint, remote: &Endpoint) -> (Session, Session) {
        let other = Some(Peer::Member(MemberId(2)));
        let (local, remote) =
            tokio::join!(local.connect(remote.local_addr(), other), remote.accept());
        let Some(IncomingPeer::Session(remote)) = remote else { panic!("{remote:?}") };
        (local.unwrap(), remote)
    }

    #[tokio::test]
    async fn transfer_resumes_on_the_next_session() {
        let authority = ClusterAuthority::create(ClusterId::from_uuid(Uuid::from_u128(7))).unwrap();
        let (local, remote) = (endpoint(&authority, 1), endpoint(&authority, 2));
        let mut state = vec![0; 4 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut state);
        let (peers, receiver) = (PeerSessions::default(), SnapshotReceiver::default());
        let (to_member, member) = connect(&local, &remote).await;
        peers.insert(to_member.clone());
        let delivery = SnapshotDelivery::detached(snapshot_to(2), state.clone().into());
        let sending = tokio::spawn(send(peers.clone(), delivery));

        let mut call = member.accept_call().await.unwrap();
        let CallRequest::InstallSnapshot { digest, from: 0, .. } = *call.request() else {
            panic!("{:?}", call.request())
        };
        let mut transfer = receiver.begin(digest, 0).unwrap();
        while transfer.part.as_ref().unwrap().state.len() <= 1 << 20 {
            transfer.push(&call.body().chunk().await.unwrap().unwrap(), state.len()).unwrap();
        }
        drop(transfer);
        member.close(CloseReason::ShuttingDown);
        peers.remove(&to_member);
        let (to_member, member) = connect(&local, &remote).await;
        peers.insert(to_member);

        let call = member.accept_call().await.unwrap();
        assert_eq!(*call.request(), CallRequest::SnapshotOffset { digest });
        let len = receiver.len_of(digest);
        call.respond(&CallResponse::SnapshotOffset { len }).await.unwrap();
        let mut call = member.accept_call().await.unwrap();
        let CallRequest::InstallSnapshot { from, .. } = *call.request() else {
            panic!("{:?}", call.request())
        };
        assert!(from == len && from > 1 << 20, "{from}");
        let whole = receiver.receive(digest, state.len(), from, call.body()).await.unwrap();
        assert!(whole == state);
        call.respond(&CallResponse::Done).await.unwrap();
        sending.await.unwrap();
    }
}
