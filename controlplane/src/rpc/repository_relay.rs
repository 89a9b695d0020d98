//! Gives hosts append-only access to repositories, and the keys for restores from other sites.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use novacron_controlplane_core::Actor;
use novacron_controlplane_core::resources::backup::repository::Repository;
use novacron_protocol::backup::keys::KeyScope;
use novacron_protocol::backup::objects::{ObjectAction, ObjectRequest, RELAYED_OBJECT_BYTES_MAX};
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_protocol::{HostId, LogIndex, ObjectId};
use novacron_repository::RepositoryKey;
use novacron_repository::access::{self, OpenError};
use novacron_repository::store::{ObjectStore, ScopedStore, StoreError};
use novacron_transport::{IncomingCall, SessionError};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::cluster::ClusterHandle;
use crate::cluster::audit::Auditor;
use crate::secrets::Keyring;

/// The memory that the objects of all hosts may take. One host gets enough for the largest object.
const BUFFER_BYTES: usize = 512 << 20;
/// Each request counts as at least this much, which also bounds the number of threads.
const REQUEST_BYTES_MIN: u32 = 2 << 20;
/// The assumed size of a response whose length is unknown: a pack or a listing.
const RESPONSE_BYTES: u32 = 10 << 20;
/// After this time, a host that stalls loses its share of the memory.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a request waits for its turn in a repository, which may hang.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);
/// Requests in one repository's store at a time. Those that hang keep their memory, which others need.
const REQUESTS_PER_REPOSITORY_MAX: usize = 16;
/// A store is opened again after this time, which notices a remounted or replaced directory.
const REOPEN_AFTER: Duration = Duration::from_secs(10);

/// Serves the hosts' calls about repositories.
#[derive(Debug)]
pub struct RepositoryRelay {
    cluster: ClusterHandle,
    keyring: Keyring,
    auditor: Auditor,
    memory: Arc<Semaphore>,
    shares: Mutex<BTreeMap<HostId, Weak<Semaphore>>>,
    turns: Mutex<BTreeMap<ObjectId, Weak<Semaphore>>>,
    stores: Arc<Mutex<BTreeMap<(ObjectId, LogIndex), OpenStore>>>,
}

type OpenStore = (Instant, Arc<dyn ObjectStore>);

impl RepositoryRelay {
    pub fn new(cluster: ClusterHandle, keyring: Keyring, auditor: Auditor) -> Self {
        let (memory, (shares, turns, stores)) =
            (Arc::new(Semaphore::new(BUFFER_BYTES)), Default::default());
        Self { cluster, keyring, auditor, memory, shares, turns, stores }
    }

    /// Returns the key of a scope from which a VM on `host` is being restored.
    pub(super) async fn key(
        &self,
        host: HostId,
        repository: ObjectId,
        scope: KeyScope,
    ) -> CallResponse {
        let key = async {
            let repository = self.repository(repository)?;
            let access = self
                .keyring
                .access_for_host(&repository, host, Some(scope))
                .await
                .map_err(outage)?;
            access.keys.scopes.get(&scope).copied().flatten().ok_or_else(|| outage("no key"))
        };
        let failed = |error| CallResponse::RepositoryObject(Err(error));
        key.await.map_or_else(failed, CallResponse::RepositoryKey)
    }

    /// Performs one access of `host`, whose ids have been checked.
    pub(super) async fn serve(
        &self,
        host: HostId,
        request: ObjectRequest,
        mut call: IncomingCall,
    ) -> Result<(), SessionError> {
        let bytes = match request.action {
            ObjectAction::Put { len } | ObjectAction::GetRange { len, .. } => len,
            ObjectAction::Get | ObjectAction::List => RESPONSE_BYTES,
            _ => 0,
        };
        let permits =
            self.reserve(host, bytes.clamp(REQUEST_BYTES_MIN, RELAYED_OBJECT_BYTES_MAX)).await;
        let served = async {
            let body = match request.action {
                ObjectAction::Put { len } => {
                    call.body().read_exactly(len.min(RELAYED_OBJECT_BYTES_MAX) as usize).await?
                }
                _ => bytes::Bytes::new(),
            };
            match self.access(host, request, body, Arc::clone(&permits)).await {
                Ok(bytes) => {
                    let response = CallResponse::RepositoryObject(Ok(bytes.len() as u32));
                    call.respond_with_bytes(&response, bytes.into()).await
                }
                Err(StoreError::Denied(reason)) => {
                    self.auditor.record(Actor::Host(host), "RepositoryObject", reason.clone());
                    call.respond(&CallResponse::Rejected(CallRejection::Rejected(reason))).await
                }
                Err(error) => call.respond(&CallResponse::RepositoryObject(Err(error))).await,
            }
        };
        timeout(TRANSFER_TIMEOUT, Box::pin(served)).await.unwrap_or(Ok(()))
    }

    async fn access(
        &self,
        host: HostId,
        request: ObjectRequest,
        body: bytes::Bytes,
        permits: Arc<[Option<OwnedSemaphorePermit>; 2]>,
    ) -> Result<Vec<u8>, StoreError> {
        let repository = self.repository(request.repository)?;
        let access = self.keyring.repository_access(&repository).await.map_err(outage)?;
        let key = access.secrets.key.as_ref().and_then(|key| key.parse::<RepositoryKey>().ok());
        if !key.is_some_and(|key| key.of_scope(request.scope).is_token(&request.token)) {
            return Err(StoreError::Denied(format!(
                "the host has no key for scope {}",
                request.scope
            )));
        }
        // The body may have taken long, and the host gets the new key with its desired state.
        if request.is_write() && !self.cluster.state().may_write_scope(host, request.scope) {
            return Err(outage("the site's backup keys have been rotated"));
        }
        let (stores, version) = (Arc::clone(&self.stores), (access.id, repository.meta.generation));
        let turn =
            shared_semaphore(&self.turns, access.id, REQUESTS_PER_REPOSITORY_MAX).acquire_owned();
        let turn = tokio::time::timeout(TURN_TIMEOUT, turn)
            .await
            .map_err(|_| outage("the repository does not respond"))?;
        let work = move || {
            let _permits = (permits, turn);
            stores.lock().retain(|_, (opened, _)| opened.elapsed() < REOPEN_AFTER);
            let cached = stores.lock().get(&version).map(|(_, store)| Arc::clone(store));
            let store = match cached {
                Some(store) => store,
                None => {
                    let store = access::open_checked_store(&access).map_err(unusable)?;
                    stores.lock().insert(version, (Instant::now(), Arc::clone(&store)));
                    store
                }
            };
            let scoped = ScopedStore::new(store, request.scope);
            access::serve(&scoped, &request.key, request.action, &body)
        };
        // A mount can hang, so the work must not occupy the small shared pool.
        let (result_tx, result_rx) = tokio::sync::oneshot::channel();
        let thread = std::thread::Builder::new().name("repository".to_owned());
        thread.spawn(move || drop(result_tx.send(work()))).map_err(outage)?;
        result_rx.await.map_err(outage)?
    }

    /// Waits until `bytes` of memory are free, first in the share of `host` and then on the member.
    async fn reserve(&self, host: HostId, bytes: u32) -> Arc<[Option<OwnedSemaphorePermit>; 2]> {
        let share = shared_semaphore(&self.shares, host, RELAYED_OBJECT_BYTES_MAX as usize);
        let own = share.acquire_many_owned(bytes).await.ok();
        Arc::new([own, Arc::clone(&self.memory).acquire_many_owned(bytes).await.ok()])
    }

    fn repository(&self, id: ObjectId) -> Result<Repository, StoreError> {
        let repository = self.cluster.state().repository(id).cloned();
        repository.ok_or_else(|| StoreError::Other("the repository was removed".to_owned()))
    }
}

/// Returns the semaphore of `key`, which exists while someone uses it.
fn shared_semaphore<K: Ord>(
    all: &Mutex<BTreeMap<K, Weak<Semaphore>>>,
    key: K,
    permits: usize,
) -> Arc<Semaphore> {
    let mut all = all.lock();
    all.retain(|_, it| it.strong_count() > 0);
    let found =
        all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(permits)));
    all.insert(key, Arc::downgrade(&found));
    found
}

fn outage(cause: impl ToString) -> StoreError {
    StoreError::Unavailable(cause.to_string())
}

fn unusable(error: OpenError) -> StoreError {
    match error.is_transient() {
        true => outage(error),
        false => StoreError::Other(format!("a member cannot open the repository: {error}")),
    }
}
