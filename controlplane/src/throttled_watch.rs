//! The state for work that looks at the whole of it and may come a moment late: as it changes while that
//! is rare, and now and then while thousands of writes go on.

use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

#[derive(Debug)]
pub struct ThrottledWatch {
    states: watch::Receiver<Arc<State>>,
    /// Least time between two looks.
    pause: Duration,
    looked_at: Instant,
    next_look: Instant,
}

impl ThrottledWatch {
    pub fn new(states: watch::Receiver<Arc<State>>, pause: Duration) -> Self {
        let now = Instant::now();
        Self { states, pause, looked_at: now, next_look: now }
    }

    /// The present state; [`Self::changed`] waits for another.
    pub fn look(&mut self) -> watch::Ref<'_, Arc<State>> {
        self.looked_at = Instant::now();
        self.next_look = self.looked_at + self.pause;
        self.states.borrow_and_update()
    }

    /// All was looked at. What took long is done half of the time at most.
    pub fn rest(&mut self) {
        let took = self.looked_at.elapsed();
        self.next_look = self.looked_at + self.pause.max(2 * took);
    }

    /// `false` when this member is stopping. May be cancelled.
    pub async fn changed(&mut self) -> bool {
        sleep_until(self.next_look).await;
        self.states.changed().await.is_ok()
    }
}
