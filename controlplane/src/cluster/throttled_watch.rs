//! A rate-limited watch on the cluster state, for tasks that scan the whole state and tolerate a
//! short delay.

use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Notifies a task of changes to the cluster state, at a limited rate. A change after a quiet
/// period is reported immediately. Changes in quick succession are combined into one notification.
#[derive(Debug)]
pub struct ThrottledWatch {
    states: watch::Receiver<Arc<State>>,
    /// Minimum interval between two reads of the cluster state.
    pause: Duration,
    read_at: Instant,
    next_read: Instant,
}

impl ThrottledWatch {
    pub fn new(states: watch::Receiver<Arc<State>>, pause: Duration) -> Self {
        let now = Instant::now();
        Self { states, pause, read_at: now, next_read: now }
    }

    /// Returns the current cluster state and marks it as seen, so that [`Self::changed`] waits for
    /// a newer one.
    pub fn current(&mut self) -> watch::Ref<'_, Arc<State>> {
        self.read_at = Instant::now();
        self.next_read = self.read_at + self.pause;
        self.states.borrow_and_update()
    }

    /// Records that the caller has finished scanning the cluster state. Delays the next change
    /// notification so that the caller spends at most half of its time scanning.
    pub fn finish_pass(&mut self) {
        let took = self.read_at.elapsed();
        self.next_read = self.read_at + self.pause.max(2 * took);
    }

    /// Waits until the cluster state has changed and the minimum interval since the last read has
    /// passed. Returns `false` if this member is shutting down. Cancel-safe.
    pub async fn changed(&mut self) -> bool {
        sleep_until(self.next_read).await;
        self.states.changed().await.is_ok()
    }
}
