//! The agent's connection to the privileged service, for one SAN pool.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::ObjectId;
use novacron_protocol::storage::drive::FORMAT_TIMEOUT;
use novacron_protocol::storage::pool::{PoolBackend, PoolSecret};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::request::{SanAction, SanRequest};
use crate::backend::helper::HelperConnection;
use crate::disk::{StorageError, StorageResult};

/// Time to wait for another host to give up a disk, or to be fenced. It checks every 10 s.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The pools in use. A disk that is read from a domain's XML has only the id of its pool.
static POOLS: Mutex<BTreeMap<ObjectId, Weak<SanPool>>> = Mutex::new(BTreeMap::new());

#[derive(Debug)]
pub(super) struct SanPool {
    pub(super) id: ObjectId,
    access: Mutex<Option<(PoolBackend, Option<PoolSecret>)>>,
    host: Mutex<Option<ObjectId>>,
    connection: Mutex<HelperConnection>,
}

impl SanPool {
    pub(super) fn of(id: ObjectId) -> Arc<Self> {
        let mut pools = POOLS.lock();
        pools.retain(|_, pool| pool.strong_count() > 0);
        pools.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let (access, host, connection) = Default::default();
            let pool = Arc::new(Self { id, access, host, connection });
            pools.insert(id, Arc::downgrade(&pool));
            pool
        })
    }

    pub(super) fn configure(&self, location: PoolBackend, secret: Option<PoolSecret>) {
        *self.access.lock() = Some((location, secret));
    }

    pub(super) fn set_host(&self, host: ObjectId) {
        *self.host.lock() = Some(host);
    }

    /// Blocks until the service has taken `action`, and returns its result.
    pub(super) fn call<T: DeserializeOwned>(&self, action: SanAction) -> StorageResult<T> {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let known = self.access.lock().clone().zip(*self.host.lock());
            let Some(((location, secret), host)) = known else {
                let text = format!("this host has not connected to storage pool {}", self.id);
                return Err(StorageError::Unavailable(text));
            };
            let request =
                SanRequest { pool: self.id, host, location, secret, action: action.clone() };
            let response: Result<T, String> =
                self.connection.lock().call(request, FORMAT_TIMEOUT)?;
            match response {
                Err(_) if Instant::now() < deadline => thread::sleep(RETRY_INTERVAL),
                response => return response.map_err(StorageError::Unavailable),
            }
        }
    }
}
