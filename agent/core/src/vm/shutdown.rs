//! Timers of a graceful shutdown.

use std::time::Duration;

/// The shutdown request is repeated at this interval, because a guest that is still booting misses
/// the ACPI power button.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub(super) struct ShutdownTimer {
    /// When the guest is forced off.
    grace_until: Duration,
    repeat_at: Duration,
    is_repeat_due: bool,
}

impl ShutdownTimer {
    pub(super) fn start(now: Duration, grace: Duration) -> Self {
        Self { grace_until: now + grace, repeat_at: now + REPEAT_INTERVAL, is_repeat_due: false }
    }

    /// Returns whether the grace period is over.
    pub(super) fn handle_timeout(&mut self, now: Duration) -> bool {
        if self.repeat_at <= now {
            (self.repeat_at, self.is_repeat_due) = (now + REPEAT_INTERVAL, true);
        }
        self.grace_until <= now
    }

    /// Returns whether the caller should repeat the shutdown request now.
    pub(super) fn poll_repeat(&mut self) -> bool {
        std::mem::take(&mut self.is_repeat_due)
    }

    pub(super) fn poll_timeout(self) -> Duration {
        self.grace_until.min(self.repeat_at)
    }
}
