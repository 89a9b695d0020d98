//! Access to the system clocks. The daemons read the time only through this module.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use novacron_protocol::Timestamp;
use rustix::time::{ClockId, clock_gettime};

/// The system clock is used while it is this close to the cluster's time, which is known only to
/// within a round trip.
const OFFSET_MAX_MS: u64 = 5_000;

/// The cluster's time at this machine's boot in Unix milliseconds, or 0 while it is unknown. Like
/// the system clock that it corrects, it is the same for the whole process.
static BOOTED_AT_MS: AtomicU64 = AtomicU64::new(0);

/// A monotonic clock that starts with the process, plus access to wall-clock time.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    started: Instant,
}

/// Returns the time since boot, including suspend (`CLOCK_BOOTTIME`). It is the same for all
/// processes.
pub fn since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

impl Clock {
    pub fn start() -> Self {
        Self { started: Instant::now() }
    }

    /// Returns the monotonic time since the clock was created.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the cluster's time: the system clock, unless that disagrees with the time last given
    /// to [`Self::follow`]. It can step, so use it only for display and for deadlines of minutes or more.
    pub fn timestamp(&self) -> Timestamp {
        let (system, booted_at_ms) = (self.system_time(), BOOTED_AT_MS.load(Ordering::Relaxed));
        let cluster_ms = booted_at_ms.saturating_add(since_boot().as_millis() as u64);
        let is_wrong = booted_at_ms != 0 && cluster_ms.abs_diff(system.0) > OFFSET_MAX_MS;
        if is_wrong { Timestamp(cluster_ms) } else { system }
    }

    /// Sets the cluster's time for all clocks of this process. It advances with [`since_boot`], so
    /// later steps of the system clock do not move it.
    pub fn follow(&self, now: Timestamp) {
        let booted_at_ms = now.0.saturating_sub(since_boot().as_millis() as u64);
        BOOTED_AT_MS.store(booted_at_ms, Ordering::Relaxed);
    }

    /// Whether [`Self::follow`] has been called.
    pub fn is_following(&self) -> bool {
        BOOTED_AT_MS.load(Ordering::Relaxed) != 0
    }

    /// Returns the uncorrected system clock, to compare it with other clocks or the times of files.
    #[expect(clippy::disallowed_methods, reason = "this is the clock module")]
    pub fn system_time(&self) -> Timestamp {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}
