//! Access to the system clocks. The daemons read the time only through this module.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use novacron_protocol::Timestamp;
use rustix::time::{ClockId, clock_gettime};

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

    /// Returns the wall-clock time. Use it only for display and for deadlines of minutes or more.
    #[expect(clippy::disallowed_methods, reason = "this is the clock module")]
    pub fn timestamp(&self) -> Timestamp {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}
