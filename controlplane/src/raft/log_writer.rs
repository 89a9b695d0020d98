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

use super::convert;
use super::handle::Input;
use super::metrics::RaftMetrics;
use super::pair::Pair;
use super::store::{HardState, LogStore, StoreError, StoredSnapshot};

/// A sync that an operator should hear of: writes wait for it.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// Takes work for the log, and knows how far it got.
#[derive(Debug)]
pub(super) struct LogWriter {
    shared: Arc<Shared>,
    pair: Option<Pair>,
}

#[derive(Debug)]
struct Shared {
    /// Locked for as long as jobs are done; `None` after a failure, and after the end.
    store: Mutex<Option<Box<dyn LogStore>>>,
    ledger: Mutex<Ledger>,
    metrics: Arc<RaftMetrics>,
    /// The driver's, which is woken when an errand has made progress.
    inbox_tx: Sender<Input>,
}

#[derive(Debug, Default)]
struct Ledger {
    waiting: Vec<Job>,
    /// An errand is under way, and will find what waits.
    has_errand: bool,
    /// The highest number given to [`LogWriter::append`] of which everything is on disk.
    persisted: u64,
    failure: Option<StoreError>,
}

#[derive(Debug)]
enum Job {
    Append { number: u64, entries: Vec<eraftpb::Entry>, hard_state: Option<HardState> },
    Compact { meta: SnapshotMeta, cut: LogIndex },
    Install { snapshot: StoredSnapshot, hard_state: HardState },
    Flush { hard_state: HardState },
}

impl LogWriter {
    /// Without a `pair`, whoever gives it jobs has to call [`Self::work`].
    pub(super) fn new(
        store: Box<dyn LogStore>,
        pair: Option<Pair>,
        metrics: Arc<RaftMetrics>,
        inbox_tx: Sender<Input>,
    ) -> Self {
        let (store, ledger) = (Mutex::new(Some(store)), Mutex::default());
        Self { shared: Arc::new(Shared { store, ledger, metrics, inbox_tx }), pair }
    }

    /// Whether jobs wait for [`Self::work`].
    pub(super) fn waits(&self) -> bool {
        !lock(&self.shared.ledger).waiting.is_empty()
    }

    /// Returns when all jobs that were given are done. Their failure is found with the next look at the progress.
    pub(super) fn work(&self) {
        self.shared.work();
    }

    /// Writes entries and hard state; `number` counts up.
    pub(super) fn append(
        &self,
        number: u64,
        entries: Vec<eraftpb::Entry>,
        hard_state: Option<HardState>,
    ) {
        self.give(Job::Append { number, entries, hard_state });
    }

    pub(super) fn compact(&self, meta: SnapshotMeta, cut: LogIndex) {
        self.give(Job::Compact { meta, cut });
    }

    /// Replaces everything by a snapshot; returns when it is durable.
    pub(super) fn install(
        &self,
        snapshot: StoredSnapshot,
        hard_state: HardState,
    ) -> Result<(), StoreError> {
        self.wait_for(Job::Install { snapshot, hard_state })
    }

    /// Returns when everything given so far, and this hard state, is durable.
    pub(super) fn flush(&self, hard_state: HardState) -> Result<(), StoreError> {
        self.wait_for(Job::Flush { hard_state })
    }

    /// The highest number of which everything is durable; fails once the disk has failed.
    pub(super) fn progress(&self) -> Result<u64, StoreError> {
        let mut ledger = lock(&self.shared.ledger);
        ledger.failure.take().map_or(Ok(ledger.persisted), Err)
    }

    fn give(&self, job: Job) {
        let mut ledger = lock(&self.shared.ledger);
        ledger.waiting.push(job);
        if let Some(pair) = &self.pair
            && !std::mem::replace(&mut ledger.has_errand, true)
        {
            let shared = Arc::clone(&self.shared);
            pair.send(move || shared.work_off());
        }
    }

    fn wait_for(&self, job: Job) -> Result<(), StoreError> {
        self.give(job);
        self.work();
        self.progress().map(drop)
    }
}

impl Drop for LogWriter {
    /// Lets go of the log. What threads were given is written before.
    fn drop(&mut self) {
        if self.pair.is_some() {
            self.work();
        }
        *lock(&self.shared.store) = None;
    }
}

impl Shared {
    /// Works until nothing waits.
    fn work_off(&self) {
        let mut has_more = true;
        while has_more {
            self.work();
            let mut ledger = lock(&self.ledger);
            has_more = !ledger.waiting.is_empty();
            ledger.has_errand = has_more;
            drop(ledger);
            // A full inbox wakes the driver as well, and it looks at the log every turn.
            let _ = self.inbox_tx.try_send(Input::Wake);
        }
    }

    /// Does all jobs that wait, in one sync.
    fn work(&self) {
        let mut place = lock(&self.store);
        let jobs = std::mem::take(&mut lock(&self.ledger).waiting);
        if jobs.is_empty() && place.is_some() {
            return;
        }
        let failed = || StoreError::Failed("it has failed before".to_owned());
        let written = place.take().ok_or_else(failed).and_then(|mut store| {
            let number = self.write(&mut *store, jobs)?;
            *place = Some(store);
            Ok(number)
        });
        let mut ledger = lock(&self.ledger);
        match written {
            Ok(number) => ledger.persisted = number.unwrap_or(ledger.persisted),
            Err(failure) => _ = ledger.failure.get_or_insert(failure),
        }
    }

    /// Gives the last number among `jobs`.
    fn write(&self, store: &mut dyn LogStore, jobs: Vec<Job>) -> Result<Option<u64>, StoreError> {
        let mut last = None;
        for job in jobs {
            match job {
                Job::Append { number, entries, hard_state } => {
                    let entries: Vec<_> = entries.into_iter().map(convert::entry_to_wire).collect();
                    store.append(&entries, hard_state);
                    last = Some(number);
                }
                Job::Compact { meta, cut } => store.compact(&meta, cut),
                Job::Install { snapshot, hard_state } => {
                    store.install_snapshot(&snapshot, hard_state)?;
                }
                Job::Flush { hard_state } => store.append(&[], Some(hard_state)),
            }
        }
        let began = Instant::now();
        store.sync()?;
        let took = began.elapsed();
        self.metrics.syncs.observe(took);
        if took >= SLOW_SYNC {
            tracing::warn!(took_ms = took.as_millis() as u64, "the disk is slow to sync the log");
        }
        Ok(last)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
