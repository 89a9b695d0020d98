//! Buffers the Raft driver's outgoing messages for the simulated network.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use novacron_controlplane::raft::{Outbound, SnapshotDelivery};
use novacron_protocol::wire::raft::RaftMessage;

#[derive(Debug, Clone, Default)]
pub(super) struct Outbox(Arc<Mutex<OutboxState>>);

#[derive(Debug, Default)]
struct OutboxState {
    sent: SentMessages,
    round_trip: Duration,
}

#[derive(Debug, Default)]
pub struct SentMessages {
    pub messages: Vec<RaftMessage>,
    pub snapshots: Vec<SnapshotDelivery>,
}

impl Outbox {
    pub(super) fn take(&self) -> SentMessages {
        std::mem::take(&mut self.lock().sent)
    }

    pub(super) fn set_round_trip(&self, round_trip: Duration) {
        self.lock().round_trip = round_trip;
    }

    fn lock(&self) -> MutexGuard<'_, OutboxState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Outbound for Outbox {
    fn send(&mut self, message: RaftMessage) -> bool {
        self.lock().sent.messages.push(message);
        true
    }

    fn send_snapshot(&mut self, snapshot: SnapshotDelivery) {
        self.lock().sent.snapshots.push(snapshot);
    }

    fn slowest_round_trip(&self) -> Duration {
        self.lock().round_trip
    }
}
