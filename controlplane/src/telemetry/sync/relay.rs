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
use novacron_protocol::wire::telemetry::{
    Batch, Layout, SeriesKey, TelemetryResponse, Tier, owners,
};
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
    /// The last layout queued for each source. Further batches share it and take no space for it.
    layouts: BTreeMap<Peer, Layout>,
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
        let batches: Arc<[Batch]> = batches.into();
        let mut relays = self.shared.relays.lock();
        relays.retain(|_, queue| !queue.entries_tx.is_closed());
        for member in owners(source, &self.candidates()) {
            // A member has no session with itself.
            let Some(session) = self.peers.session(Peer::Member(member)) else { continue };
            let queue = relays.entry(member).or_insert_with(|| RelayQueue::start(session));
            queue.push(source, &batches);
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
        Self::new(entries_tx)
    }

    fn new(entries_tx: mpsc::UnboundedSender<RelayEntry>) -> Self {
        let space = Arc::new(Semaphore::new(QUEUED_BYTES_MAX));
        Self { entries_tx, space, layouts: BTreeMap::new() }
    }

    /// Queues `batches` if they fit.
    fn push(&mut self, source: Peer, batches: &Arc<[Batch]>) {
        let Some(last) = batches.last() else { return };
        let (mut previous, mut bytes) = (self.layouts.get(&source), 0);
        for batch in batches.iter() {
            bytes += size_of_val(batch) + size_of_val(batch.times()) + size_of_val(batch.values());
            if previous.is_none_or(|layout| !Arc::ptr_eq(layout, batch.layout())) {
                bytes += batch.layout().iter().map(key_bytes).sum::<usize>();
            }
            previous = Some(batch.layout());
        }
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        if let Ok(space) = Arc::clone(&self.space).try_acquire_many_owned(bytes) {
            self.layouts.insert(source, Arc::clone(last.layout()));
            let entry = RelayEntry { source, batches: Arc::clone(batches), _space: space };
            let _ = self.entries_tx.send(entry);
        }
    }
}

/// Returns the memory that a key takes if it shares its metric with no other.
fn key_bytes(key: &SeriesKey) -> usize {
    let labels = key.metric.labels.iter().map(|it| size_of_val(it) + it.0.len() + it.1.len());
    size_of_val(key) + size_of_val(&*key.metric) + key.metric.name.len() + labels.sum::<usize>()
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

#[cfg(test)]
mod tests {
    use novacron_protocol::Timestamp;
    use novacron_protocol::wire::telemetry::{Metric, MetricKind};

    use super::*;

    #[test]
    fn only_a_changed_layout_counts_towards_the_queue_limit() {
        let key = |n: usize| {
            let value = format!("{n:0128}");
            let labels = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|it| (it, value.as_str()));
            SeriesKey { metric: Metric::new("m", &labels, MetricKind::Gauge, 0).unwrap(), vm: None }
        };
        // Each layout has 1 MiB of label values.
        let batches = [0, 1].map(|first: usize| -> Arc<[Batch]> {
            let layout = (first..first + 1024).map(key).collect();
            [Batch::new(layout, Timestamp(0), vec![Timestamp(1)], vec![0; 1024]).unwrap()].into()
        });
        for (layouts, expected) in [(1, 32..=32), (2, 8..=16)] {
            let (entries_tx, mut entries_rx) = mpsc::unbounded_channel();
            let mut queue = RelayQueue::new(entries_tx);
            for n in 0..32 {
                queue.push(Peer::Member(MemberId(1)), &batches[n % layouts]);
            }
            let mut queued: Vec<_> = std::iter::from_fn(|| entries_rx.try_recv().ok()).collect();
            if layouts > 1 {
                queued.dedup_by(|a, b| Arc::ptr_eq(&a.batches, &b.batches));
            }
            assert!(expected.contains(&queued.len()), "{} of {layouts} layouts", queued.len());
        }
    }
}
