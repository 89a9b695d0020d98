//! A queue in which clients take turns to hash passwords, which takes much CPU time and memory.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

const LANES: usize = 256;

/// Allows its holder to hash one password.
pub(crate) type HashPermit = [OwnedMutexGuard<()>; 2];

/// Admits one hash at a time. Clients are spread over lanes, and only the first request of each
/// lane waits for the worker. One client's backlog therefore delays other lanes by one hash.
#[derive(Debug)]
pub(crate) struct HashQueue {
    hasher: RandomState,
    lanes: Vec<Arc<Mutex<()>>>,
    worker: Arc<Mutex<()>>,
}

/// The right to join a [`HashQueue`]. Holding it delays nobody.
#[derive(Debug)]
pub(crate) struct HashTicket {
    lane: Arc<Mutex<()>>,
    worker: Arc<Mutex<()>>,
}

impl HashQueue {
    pub(crate) fn new() -> Self {
        let lanes = (0..LANES).map(|_| Arc::default()).collect();
        Self { hasher: RandomState::new(), lanes, worker: Arc::default() }
    }

    pub(crate) fn ticket(&self, client: impl Hash) -> HashTicket {
        let lane = &self.lanes[self.hasher.hash_one(client) as usize % LANES];
        HashTicket { lane: Arc::clone(lane), worker: Arc::clone(&self.worker) }
    }
}

impl HashTicket {
    /// Waits for the client's turn.
    pub(crate) async fn wait(self) -> HashPermit {
        [self.lane.lock_owned().await, self.worker.lock_owned().await]
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn client_overtakes_the_backlog_of_another() {
        let queue = HashQueue::new();
        let busy = queue.ticket(0);
        let mut others = (1..100).map(|client| queue.ticket(client));
        let other = others.find(|it| !Arc::ptr_eq(&it.lane, &busy.lane)).unwrap();
        let hashing = busy.wait().now_or_never().unwrap();
        let [mut backlog, mut other] = [queue.ticket(0), other].map(|it| Box::pin(it.wait()));
        assert!(backlog.as_mut().now_or_never().is_none());
        assert!(other.as_mut().now_or_never().is_none());
        drop(hashing);
        assert!(backlog.as_mut().now_or_never().is_none());
        assert!(other.now_or_never().is_some());
    }
}
