//! Limits the number of concurrent queries, in total and per tenant.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bincode::{Decode, Encode};
use novacron_protocol::{Name, UserId};
use novacron_tsdb::query::QueryError;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

const API_QUERIES_MAX: usize = 2;
/// Time that a query may wait for its turn. Together with the scan, it must fit in the response
/// timeout of a call between members.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(4);

/// On whose behalf a query runs. Each origin runs one query at a time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) enum QueryOrigin {
    Alerts,
    /// All users whose access comes from this project.
    Project(Name),
    User(UserId),
}

/// The slots of API queries. Alerts need none of them, so that users cannot delay alerts.
#[derive(Debug, Clone)]
pub(super) struct QuerySlots {
    shared: Arc<Semaphore>,
    turns: Arc<Mutex<BTreeMap<QueryOrigin, Arc<Semaphore>>>>,
}

/// Permission to run one query, until it is dropped.
#[derive(Debug)]
pub(super) struct QueryPermit {
    _slot: Option<OwnedSemaphorePermit>,
    _turn: OwnedSemaphorePermit,
}

impl QuerySlots {
    pub(super) fn new() -> Self {
        Self { shared: Arc::new(Semaphore::new(API_QUERIES_MAX)), turns: Arc::default() }
    }

    pub(super) async fn acquire(&self, origin: &QueryOrigin) -> Result<QueryPermit, QueryError> {
        let permit = async {
            let turn = self.turn_of(origin).acquire_owned().await.ok()?;
            let slot = match origin {
                QueryOrigin::Alerts => None,
                _ => Some(Arc::clone(&self.shared).acquire_owned().await.ok()?),
            };
            Some(QueryPermit { _slot: slot, _turn: turn })
        };
        timeout(QUEUE_TIMEOUT, permit).await.ok().flatten().ok_or(QueryError::Busy)
    }

    fn turn_of(&self, origin: &QueryOrigin) -> Arc<Semaphore> {
        let mut turns = self.turns.lock();
        // Each running or waiting query holds a reference.
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        Arc::clone(turns.entry(origin.clone()).or_insert_with(|| Arc::new(Semaphore::new(1))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_tenant_leaves_a_slot_for_another_and_for_alerts() {
        let slots = QuerySlots::new();
        let [shop, blog, wiki] =
            ["shop", "blog", "wiki"].map(|name| QueryOrigin::Project(name.parse().unwrap()));
        let running = slots.acquire(&shop).await.unwrap();
        let (same, other) = tokio::join!(slots.acquire(&shop), slots.acquire(&blog));
        assert!(same.is_err() && other.is_ok());
        assert!(slots.acquire(&wiki).await.is_err());
        assert!(slots.acquire(&QueryOrigin::Alerts).await.is_ok());
        drop(running);
        assert!(slots.acquire(&shop).await.is_ok());
    }
}
