//! Writes the log beside the driver, so that a slow disk holds up no message.
//!
//! Jobs are done in order, as an errand of the [`Pair`]. Those that wait together share one sync: while the disk is busy
//! with one batch, the next gathers. What is durable is told by [`LogWriter::progress`]; after a failure nothing more is
//! written.
//!
//! A driver that is turned by hand has no threads: its jobs wait for [`LogWriter::work`].

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use novacron_protocol::LogIndex;
use novacron_protocol::wire::raft::SnapshotMeta;
use raft::eraftpb;
use tokio::sync::mpsc::Sender;

use crate::raft::convert;
use crate::raft::handle::DriverInput;
use crate::raft::metrics::RaftMetrics;
use crate::raft::pair::Pair;
use crate::raft::store::{HardState, LogStore, StoreError, StoredSnapshot};

/// Fsyncs slower than this are logged, because they delay writes.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// Queues WAL writes and tracks which are durable.
#[derive(Debug)]
pub(crate) struct LogWriter {
    shared: Arc<WriterShared>,
    pair: Option<Pair>,
}

#[derive(Debug)]
struct WriterShared {
    /// Locked while jobs run. `None` after a failure or after the writer is dropped.
    store: Mutex<Option<Box<dyn LogStore>>>,
    queue: Mutex<WriteQueue>,
    metrics: Arc<RaftMetrics>,
    /// The driver's inbox, used to wake it after a background fsync.
    inbox_tx: Sender<DriverInput>,
}

#[derive(Debug, Default)]
struct WriteQueue {
    waiting: Vec<WriteJob>,
    /// Whether a background task is draining the queue.
    is_draining: bool,
    /// Highest number passed to [`LogWriter::append`] that is durable.
    persisted: u64,
    failure: Option<StoreError>,
}

#[derive(Debug)]
enum WriteJob {
    Append { number: u64, entries: Vec<eraftpb::Entry>, hard_state: Option<HardState> },
    Compact { meta: SnapshotMeta, cut: LogIndex },
    Install { snapshot: StoredSnapshot, hard_state: HardState },
    Flush { hard_state: HardState },
}

impl LogWriter {
    /// Without a `pair`, whoever gives it jobs has to call [`Self::work`].
    pub(crate) fn new(
        store: Box<dyn LogStore>,
        pair: Option<Pair>,
        metrics: Arc<RaftMetrics>,
        inbox_tx: Sender<DriverInput>,
    ) -> Self {
        let (store, queue) = (Mutex::new(Some(store)), Mutex::default());
        Self { shared: Arc::new(WriterShared { store, queue, metrics, inbox_tx }), pair }
    }

    /// Returns whether jobs are queued.
    pub(crate) fn has_queued_jobs(&self) -> bool {
        !lock(&self.shared.queue).waiting.is_empty()
    }

    /// Runs all queued jobs on this thread. A failure is reported by [`Self::progress`].
    pub(crate) fn run_jobs(&self) {
        self.shared.run_jobs();
    }

    /// Queues entries and a hard state. `number` must increase with each call.
    pub(crate) fn append(
        &self,
        number: u64,
        entries: Vec<eraftpb::Entry>,
        hard_state: Option<HardState>,
    ) {
        self.submit(WriteJob::Append { number, entries, hard_state });
    }

    pub(crate) fn compact(&self, meta: SnapshotMeta, cut: LogIndex) {
        self.submit(WriteJob::Compact { meta, cut });
    }

    /// Replaces the log with a snapshot and blocks until that is durable.
    pub(crate) fn install(
        &self,
        snapshot: StoredSnapshot,
        hard_state: HardState,
    ) -> Result<(), StoreError> {
        self.wait_for(WriteJob::Install { snapshot, hard_state })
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

    fn submit(&self, job: WriteJob) {
        let mut queue = lock(&self.shared.queue);
        queue.waiting.push(job);
        if let Some(pair) = &self.pair
            && !std::mem::replace(&mut queue.is_draining, true)
        {
            let shared = Arc::clone(&self.shared);
            pair.send(move || shared.drain());
        }
    }

    fn wait_for(&self, job: WriteJob) -> Result<(), StoreError> {
        self.submit(job);
        self.run_jobs();
        self.progress().map(drop)
    }
}

impl Drop for LogWriter {
    /// Closes the log, after finishing the jobs queued for the background.
    fn drop(&mut self) {
        if self.pair.is_some() {
            self.run_jobs();
        }
        *lock(&self.shared.store) = None;
    }
}

impl WriterShared {
    /// Runs jobs until the queue is empty.
    fn drain(&self) {
        let mut has_more = true;
        while has_more {
            self.run_jobs();
            let mut queue = lock(&self.queue);
            has_more = !queue.waiting.is_empty();
            queue.is_draining = has_more;
            drop(queue);
            // If the inbox is full the driver wakes anyway, and it polls the log every turn.
            let _ = self.inbox_tx.try_send(DriverInput::Wake);
        }
    }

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
