//! Writes the WAL on its own thread, so that a slow disk does not block the Raft driver.
//!
//! Writes run in order, and all writes queued during one fsync share the next (group commit).
//! [`LogWriter::progress`] reports how far the log is durable. After a failure, all further writes
//! fail. The simulator uses no thread and calls [`LogWriter::run_jobs`] itself.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use novacron_protocol::LogIndex;
use novacron_protocol::wire::raft::SnapshotMeta;
use parking_lot::{Mutex, MutexGuard};
use raft::eraftpb;
use tokio::sync::mpsc::Sender;

use super::ExecutionMode;
use crate::raft::convert;
use crate::raft::handle::DriverInput;
use crate::raft::metrics::RaftMetrics;
use crate::raft::store::{HardState, LogStore, StoreError, StoredSnapshot};

/// Fsyncs slower than this are logged, because they delay writes.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// Queues WAL writes and tracks which are durable.
#[derive(Debug)]
pub(crate) struct LogWriter {
    shared: Arc<WriterShared>,
    /// Wakes the WAL writer thread. `None` in the simulator, which has no such thread.
    wake_tx: Option<SyncSender<()>>,
}

#[derive(Debug)]
struct WriterShared {
    /// The WAL. The mutex is held while writing to disk. The value becomes `None` when a write
    /// fails or the [`LogWriter`] is dropped.
    store: Mutex<Option<Box<dyn LogStore>>>,
    queue: Mutex<WriteQueue>,
    metrics: Arc<RaftMetrics>,
}

#[derive(Debug, Default)]
struct WriteQueue {
    waiting: Vec<WriteJob>,
    /// Sequence number of the latest durable [`WriteJob::Append`].
    persisted: u64,
    failure: Option<StoreError>,
}

#[derive(Debug)]
pub(super) enum WriteJob {
    Append { number: u64, entries: Vec<eraftpb::Entry>, hard_state: Option<HardState> },
    Compact { meta: SnapshotMeta, cut: LogIndex },
    Install { snapshot: StoredSnapshot, hard_state: HardState },
    Flush { hard_state: HardState },
}

impl LogWriter {
    /// Creates the writer and, in background mode, its thread. That thread wakes the driver through
    /// `inbox_tx` after each fsync, and exits when the writer is dropped.
    pub(super) fn new(
        store: Box<dyn LogStore>,
        mode: ExecutionMode,
        metrics: Arc<RaftMetrics>,
        inbox_tx: Sender<DriverInput>,
    ) -> io::Result<Self> {
        let (store, queue) = (Mutex::new(Some(store)), Mutex::default());
        let shared = Arc::new(WriterShared { store, queue, metrics });
        if mode == ExecutionMode::Inline {
            return Ok(Self { shared, wake_tx: None });
        }
        let ((wake_tx, wake_rx), worker) = (sync_channel(1), Arc::clone(&shared));
        std::thread::Builder::new().name("wal".to_owned()).spawn(move || {
            for () in wake_rx {
                worker.run_jobs();
                // Losing this wakeup to a full inbox is harmless: the queued messages wake the Raft
                // driver, which checks the WAL's progress in every iteration.
                let _ = inbox_tx.try_send(DriverInput::Wake);
            }
        })?;
        Ok(Self { shared, wake_tx: Some(wake_tx) })
    }

    /// Returns whether WAL writes are queued.
    pub(crate) fn has_queued_jobs(&self) -> bool {
        !lock(&self.shared.queue).waiting.is_empty()
    }

    /// Performs all queued WAL writes on the calling thread. A failure is reported by
    /// [`Self::progress`].
    pub(crate) fn run_jobs(&self) {
        self.shared.run_jobs();
    }

    /// Blocks until all queued WAL writes and `hard_state` are durable.
    pub(crate) fn flush(&self, hard_state: HardState) -> Result<(), StoreError> {
        self.wait_for(WriteJob::Flush { hard_state })
    }

    /// Returns the sequence number of the latest durable WAL append, or the error of a failed
    /// write.
    pub(crate) fn progress(&self) -> Result<u64, StoreError> {
        let mut queue = lock(&self.shared.queue);
        queue.failure.take().map_or(Ok(queue.persisted), Err)
    }

    /// Queues a WAL write. Each [`WriteJob::Append`] must have a higher `number` than the previous
    /// one.
    pub(super) fn submit(&self, job: WriteJob) {
        lock(&self.shared.queue).waiting.push(job);
        if let Some(wake_tx) = &self.wake_tx {
            // A full channel means that a wakeup is already pending.
            let _ = wake_tx.try_send(());
        }
    }

    /// Blocks until the WAL write `job` and all earlier writes are durable.
    pub(super) fn wait_for(&self, job: WriteJob) -> Result<(), StoreError> {
        self.submit(job);
        self.run_jobs();
        self.progress().map(drop)
    }
}

impl Drop for LogWriter {
    /// Closes the WAL, after finishing any writes queued for the background thread.
    fn drop(&mut self) {
        if self.wake_tx.is_some() {
            self.run_jobs();
        }
        *lock(&self.shared.store) = None;
    }
}

impl WriterShared {
    /// Performs all queued WAL writes with a single fsync.
    fn run_jobs(&self) {
        let mut slot = lock(&self.store);
        let jobs = std::mem::take(&mut lock(&self.queue).waiting);
        if jobs.is_empty() && slot.is_some() {
            return;
        }
        let failed = || StoreError::Failed("an earlier write failed".to_owned());
        let written = slot.take().ok_or_else(failed).and_then(|mut store| {
            let number = self.write(&mut *store, jobs)?;
            *slot = Some(store);
            Ok(number)
        });
        let mut queue = lock(&self.queue);
        match written {
            Ok(number) => queue.persisted = number.unwrap_or(queue.persisted),
            Err(failure) => _ = queue.failure.get_or_insert(failure),
        }
    }

    /// Writes `jobs` to the WAL and fsyncs it. Returns the sequence number of the last append in
    /// `jobs`, if any.
    fn write(
        &self,
        store: &mut dyn LogStore,
        jobs: Vec<WriteJob>,
    ) -> Result<Option<u64>, StoreError> {
        let mut last = None;
        for job in jobs {
            match job {
                WriteJob::Append { number, entries, hard_state } => {
                    let entries: Vec<_> = entries.into_iter().map(convert::entry_to_wire).collect();
                    store.append(&entries, hard_state);
                    last = Some(number);
                }
                WriteJob::Compact { meta, cut } => store.compact(&meta, cut),
                WriteJob::Install { snapshot, hard_state } => {
                    store.install_snapshot(&snapshot, hard_state)?;
                }
                WriteJob::Flush { hard_state } => store.append(&[], Some(hard_state)),
            }
        }
        let started = Instant::now();
        store.sync()?;
        let took = started.elapsed();
        self.metrics.syncs.observe(took);
        if took >= SLOW_SYNC {
            tracing::warn!(took_ms = took.as_millis() as u64, "slow WAL fsync");
        }
        Ok(last)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
