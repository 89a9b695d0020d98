//! Forwards newly received samples to their owners, on one channel per member.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use novacron_hde::telemetry::{BatchDecoder, BatchEncoder};
use novacron_protocol::MemberId;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::call::CallResponse;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Batch, TelemetryResponse, Tier, owners};
use novacron_transport::telemetry::{PushChannel, PushReceiver};
use novacron_transport::{IncomingCall, Session, SessionError};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::{IngestError, Telemetry};
use crate::threads::run_blocking;

/// Maximum memory for the batches that wait to be sent to one member.
const QUEUED_BYTES_MAX: usize = 16 << 20;
/// Maximum queue entries that are encoded together.
const ENCODED_ENTRIES_MAX: usize = 64;

pub(super) type RelayQueues = Mutex<BTreeMap<MemberId, RelayQueue>>;

/// The input of the task that relays to one member. The task ends with its channel.
#[derive(Debug)]
pub(super) struct RelayQueue {
    entries_tx: mpsc::UnboundedSender<RelayEntry>,
    /// Bounds the queue, with one permit per byte.
    space: Arc<Semaphore>,
}

#[derive(Debug)]
struct RelayEntry {
    source: Peer,
    batches: Arc<[Batch]>,
    _space: OwnedSemaphorePermit,
}

impl Telemetry {
    /// Queues `batches` for the other owners of `source`. Skips an owner that is disconnected or
    /// too slow; it fetches the rows in its next repair pass.
    pub(super) fn relay(&self, source: Peer, batches: Vec<Batch>) {
        let size =
            |it: &Batch| size_of_val(it) + size_of_val(it.times()) + size_of_val(it.values());
        let bytes = u32::try_from(batches.iter().map(size).sum::<usize>()).unwrap_or(u32::MAX);
        let batches: Arc<[Batch]> = batches.into();
        let mut relays = self.shared.relays.lock();
        relays.retain(|_, queue| !queue.entries_tx.is_closed());
        for member in owners(source, &self.candidates()) {
            // A member has no session with itself.
            let Some(session) = self.peers.session(Peer::Member(member)) else { continue };
            let queue = relays.entry(member).or_insert_with(|| RelayQueue::start(session));
            if let Ok(space) = Arc::clone(&queue.space).try_acquire_many_owned(bytes) {
                let entry = RelayEntry { source, batches: Arc::clone(&batches), _space: space };
                let _ = queue.entries_tx.send(entry);
            }
        }
    }

    /// Serves a `Relay` request from the member `from` until its channel ends.
    pub(crate) async fn serve_relay(
        &self,
        from: Peer,
        call: IncomingCall,
    ) -> Result<(), SessionError> {
        let response = CallResponse::Telemetry(TelemetryResponse::Body);
        let mut receiver = PushReceiver::new(call.open_channel(&response).await?);
        // The sender dropped any rows that it received while it had no channel.
        self.shared.repair_due.notify_one();
        let mut decoders = BTreeMap::new();
        while let Some(frames) = receiver.frames().await? {
            let append = move |this: &Self| (this.append_relayed(&frames, &mut decoders), decoders);
            let appended;
            (appended, decoders) = self.write(append).await;
            if let Err(error) = appended {
                self.report(from, &error);
                break;
            }
        }
        Ok(())
    }

    fn append_relayed(
        &self,
        frames: &[Bytes],
        decoders: &mut BTreeMap<Peer, BatchDecoder>,
    ) -> Result<(), IngestError> {
        for frame in frames {
            let (source, message): (Peer, Vec<u8>) = codec::decode(frame, FRAME_BYTES_MAX)?;
            let batch = decoders.entry(source).or_default().decode(&message)?;
            // A failure to store one source must not interrupt the others on the channel.
            if let Err(error) = self.append(source, Tier::Raw, &batch) {
                self.report(source, &error.into());
            }
        }
        Ok(())
    }
}

impl RelayQueue {
    fn start(session: Session) -> Self {
        let (entries_tx, entries_rx) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            if let Err(error) = send_entries(&session, entries_rx).await {
                tracing::debug!(peer = %session.peer(), %error, "cannot relay metrics");
            }
        });
        Self { entries_tx, space: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)) }
    }
}

async fn send_entries(
    session: &Session,
    mut entries_rx: mpsc::UnboundedReceiver<RelayEntry>,
) -> Result<(), IngestError> {
    let mut channel = PushChannel::open_relay(session).await?;
    let mut encoders = BTreeMap::new();
    loop {
        let mut entries = Vec::new();
        tokio::select! {
            _ = entries_rx.recv_many(&mut entries, ENCODED_ENTRIES_MAX) => {}
            error = channel.closed() => return Err(error.into()),
        }
        if entries.is_empty() {
            return Ok(());
        }
        let frames;
        (frames, encoders) =
            run_blocking(move || (encode(&entries, &mut encoders), encoders)).await;
        for frame in frames? {
            channel.send(&frame).await?;
        }
    }
}

fn encode(
    entries: &[RelayEntry],
    encoders: &mut BTreeMap<Peer, BatchEncoder>,
) -> Result<Vec<Vec<u8>>, IngestError> {
    let mut frames = Vec::new();
    for entry in entries {
        let encoder = encoders.entry(entry.source).or_default();
        for batch in entry.batches.iter() {
            frames.push(codec::encode(&(entry.source, encoder.encode(batch)?))?);
        }
    }
    Ok(frames)
}
