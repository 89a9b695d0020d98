//! Writes the WAL on its own thread, so that a slow disk delays no Raft message.
//!
//! Jobs run in order. Those queued during one fsync share the next (group commit).
//! [`LogWriter::progress`] reports how far the log is durable. After a failure, no more jobs are
//! written. In inline mode there is no thread, and the caller invokes [`LogWriter::run_jobs`].

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use novacron_protocol::LogIndex;
use novacron_protocol::wire::raft::SnapshotMeta;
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
    /// Wakes the writer thread. `None` in inline mode.
    wake_tx: Option<SyncSender<()>>,
}

#[derive(Debug)]
struct WriterShared {
    /// Locked while jobs run. `None` after a failure or after the writer is dropped.
    store: Mutex<Option<Box<dyn LogStore>>>,
    queue: Mutex<WriteQueue>,
    metrics: Arc<RaftMetrics>,
}

#[derive(Debug, Default)]
struct WriteQueue {
    waiting: Vec<WriteJob>,
    /// Highest number of a [`WriteJob::Append`] that is durable.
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
                // If the inbox is full the driver wakes anyway, and it polls the log every turn.
                let _ = inbox_tx.try_send(DriverInput::Wake);
            }
        })?;
        Ok(Self { shared, wake_tx: Some(wake_tx) })
    }

    /// Returns whether jobs are queued.
    pub(crate) fn has_queued_jobs(&self) -> bool {
        !lock(&self.shared.queue).waiting.is_empty()
    }

    /// Runs all queued jobs on this thread. A failure is reported by [`Self::progress`].
    pub(crate) fn run_jobs(&self) {
        self.shared.run_jobs();
    }

    /// Blocks until all queued jobs and `hard_state` are durable.
    pub(crate) fn flush(&self, hard_state: HardState) -> Result<(), StoreError> {
        self.wait_for(WriteJob::Flush { hard_state })
    }

    /// Returns the highest durable append number, or the disk error.
    pub(crate) fn progress(&self) -> Result<u64, StoreError> {
        let mut queue = lock(&self.shared.queue);
        queue.failure.take().map_or(Ok(queue.persisted), Err)
    }

    /// Queues a job. The `number` of each append must be higher than the last.
    pub(super) fn submit(&self, job: WriteJob) {
        lock(&self.shared.queue).waiting.push(job);
        if let Some(wake_tx) = &self.wake_tx {
            // A full channel means that a wakeup is already pending.
            let _ = wake_tx.try_send(());
        }
    }

    /// Blocks until `job` and all earlier jobs are durable.
    pub(super) fn wait_for(&self, job: WriteJob) -> Result<(), StoreError> {
        self.submit(job);
        self.run_jobs();
        self.progress().map(drop)
    }
}

impl Drop for LogWriter {
    /// Closes the log, after finishing the jobs queued for the background.
    fn drop(&mut self) {
        if self.wake_tx.is_some() {
            self.run_jobs();
        }
        *lock(&self.shared.store) = None;
    }
}

impl WriterShared {
    /// Runs all queued jobs with a single fsync.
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

    /// Writes and fsyncs `jobs`, and returns the last append number among them.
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
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
