//! Hands the packets of hosts from the receive loop to another runtime.
//!
//! A member receives all packets on one socket, on its Raft thread. If that thread also decrypted
//! the packets of thousands of hosts, Raft messages would wait behind them and cause elections.

use std::sync::Arc;

use novacron_transport_core::fallback::PacketTransport;
use quinn_proto::ConnectionEvent;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::driver::connection::ConnectionShared;

/// Maximum size of the waiting packets. Further ones are dropped, as by a full socket.
const BACKLOG_BYTES_MAX: usize = 8 << 20;
/// Memory that a batch takes in addition to its packets.
const BATCH_OVERHEAD_BYTES: usize = 1 << 10;

/// The packets of one receive call, by connection.
pub(super) type PacketBatch = Vec<(Arc<ConnectionShared>, Vec<ConnectionEvent>)>;

/// The queue of a task that processes packets. The task ends when this is dropped.
#[derive(Debug)]
pub(super) struct PacketBacklog {
    batches_tx: mpsc::UnboundedSender<(PacketBatch, OwnedSemaphorePermit)>,
    /// Bounds the queue, with one permit per byte.
    space: Arc<Semaphore>,
}

impl PacketBacklog {
    /// Starts the task on the current runtime.
    pub(super) fn start() -> Self {
        let (batches_tx, mut batches_rx) = mpsc::unbounded_channel::<(PacketBatch, _)>();
        tokio::spawn(async move {
            while let Some((batch, _space)) = batches_rx.recv().await {
                for (connection, events) in batch {
                    connection.handle_events(PacketTransport::Udp, events.into_iter());
                }
            }
        });
        Self { batches_tx, space: Arc::new(Semaphore::new(BACKLOG_BYTES_MAX)) }
    }

    /// Queues a batch of at most `bytes`, if it fits.
    pub(super) fn push(&self, batch: PacketBatch, bytes: usize) {
        let bytes = u32::try_from(bytes + BATCH_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        if !batch.is_empty()
            && let Ok(space) = Arc::clone(&self.space).try_acquire_many_owned(bytes)
        {
            let _ = self.batches_tx.send((batch, space));
        }
    }
}
