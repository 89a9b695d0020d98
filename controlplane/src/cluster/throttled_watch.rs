//! A rate-limited watch on the state, for tasks that scan all of it and tolerate a short delay.

use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Reports infrequent state changes immediately and coalesces frequent ones.
#[derive(Debug)]
pub struct ThrottledWatch {
    states: watch::Receiver<Arc<State>>,
    /// Minimum interval between reads.
    pause: Duration,
    read_at: Instant,
    next_read: Instant,
}

impl ThrottledWatch {
    pub fn new(states: watch::Receiver<Arc<State>>, pause: Duration) -> Self {
        let now = Instant::now();
        Self { states, pause, read_at: now, next_read: now }
    }

    /// Returns the current state and marks it as seen.
    pub fn current(&mut self) -> watch::Ref<'_, Arc<State>> {
        self.read_at = Instant::now();
        self.next_read = self.read_at + self.pause;
        self.states.borrow_and_update()
    }

    /// Marks the end of a pass over the state. Delays the next one so that passes take at most half
    /// the time.
    pub fn finish_pass(&mut self) {
        let took = self.read_at.elapsed();
        self.next_read = self.read_at + self.pause.max(2 * took);
    }

    /// Waits for a newer state. Returns `false` if the member is stopping. Cancel-safe.
    pub async fn changed(&mut self) -> bool {
        sleep_until(self.next_read).await;
        self.states.changed().await.is_ok()
    }
}
