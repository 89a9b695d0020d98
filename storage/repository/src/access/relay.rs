//! Access through a member. The host has no credentials for the store, and can only add objects.

use std::fmt;
use std::sync::Arc;

use novacron_protocol::ObjectId;
use novacron_protocol::backup::keys::{DerivedKey, KeyScope};
use novacron_protocol::backup::objects::{ObjectAction, ObjectRequest, RELAYED_OBJECT_BYTES_MAX};

use crate::format::config::CONFIG;
use crate::format::encoding::{decode, encode};
use crate::format::manifest::{BACKUPS, PENDING, PROTECTED, backup_key};
use crate::format::pack::{Mark, PackId};
use crate::store::{ObjectInfo, ObjectStore, StoreError};

/// A host's connection to the members. All calls block.
///
/// # Errors
/// [`StoreError::Unavailable`] while no member is connected, and otherwise the member's error.
pub trait MemberLink: fmt::Debug + Send + Sync {
    /// Has a member run [`serve`].
    fn access(&self, request: ObjectRequest, body: &[u8]) -> Result<Vec<u8>, StoreError>;

    /// Like [`Self::access`], and calls `pace` with the size of each part of `body` that it sends.
    fn access_paced(
        &self,
        request: ObjectRequest,
        body: &[u8],
        pace: &(dyn Fn(usize) + Sync),
    ) -> Result<Vec<u8>, StoreError> {
        pace(body.len());
        self.access(request, body)
    }

    /// Fetches the key of a scope from which one of the host's VMs is being restored.
    fn key(&self, repository: ObjectId, scope: KeyScope) -> Result<DerivedKey, StoreError>;
}

/// One scope of a repository behind the members.
#[derive(Debug)]
pub(super) struct RelayedStore {
    pub(super) link: Arc<dyn MemberLink>,
    pub(super) repository: ObjectId,
    pub(super) scope: KeyScope,
    pub(super) token: DerivedKey,
}

impl RelayedStore {
    fn call(&self, key: &str, action: ObjectAction, body: &[u8]) -> Result<Vec<u8>, StoreError> {
        let Self { repository, scope, token, .. } = *self;
        self.link
            .access(ObjectRequest { repository, scope, token, key: key.to_owned(), action }, body)
    }

    fn query<T: bincode::Decode<()>>(
        &self,
        key: &str,
        action: ObjectAction,
    ) -> Result<T, StoreError> {
        decode(key, &self.call(key, action, &[])?)
            .map_err(|error| StoreError::Other(error.to_string()))
    }
}

impl ObjectStore for RelayedStore {
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), StoreError> {
        self.call(key, ObjectAction::Put { len: relayed_len(key, bytes.len())? }, bytes).map(drop)
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        self.call(key, ObjectAction::Get, &[])
    }

    fn get_range(&self, key: &str, offset: u64, len: usize) -> Result<Vec<u8>, StoreError> {
        let bytes =
            self.call(key, ObjectAction::GetRange { offset, len: relayed_len(key, len)? }, &[])?;
        Some(bytes)
            .filter(|it| it.len() == len)
            .ok_or_else(|| StoreError::Truncated(key.to_owned()))
    }

    fn size(&self, key: &str) -> Result<Option<u64>, StoreError> {
        self.query(key, ObjectAction::Size)
    }

    fn list(&self, folder: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        self.query(folder, ObjectAction::List)
    }

    fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.call(key, ObjectAction::Delete, &[]).map(drop)
    }

    fn retain(&self, key: &str) -> Result<(), StoreError> {
        self.call(key, ObjectAction::Retain, &[]).map(drop)
    }
}

/// Performs a host's `action` in the `store` of one scope, and returns the body of the response. Blocks.
///
/// # Errors
/// [`StoreError::Denied`] for an action that could remove, replace or hide stored data, and the
/// errors of the store.
pub fn serve(
    store: &dyn ObjectStore,
    key: &str,
    action: ObjectAction,
    body: &[u8],
) -> Result<Vec<u8>, StoreError> {
    let is_manifest =
        |prefix: &str| key.strip_prefix(prefix).is_some_and(|id| backup_key(prefix, id).is_ok());
    let is_written = PackId::from_key(key).is_some()
        || [BACKUPS, PENDING].into_iter().any(is_manifest)
        || (body.is_empty() && is_manifest(PROTECTED))
        || (body.is_empty() && Mark::parse(key).is_some_and(|(_, mark)| mark == Mark::Damaged));
    let is_read = is_written || key == CONFIG || PackId::from_compacted_key(key).is_some();
    let response = match action {
        ObjectAction::Put { .. } if is_written => create(store, key, body).map(|()| Vec::new())?,
        ObjectAction::Delete if is_manifest(PENDING) => store.delete(key).map(|()| Vec::new())?,
        ObjectAction::Retain if is_read => store.retain(key).map(|()| Vec::new())?,
        ObjectAction::Get if is_read => store.get(key)?,
        ObjectAction::GetRange { offset, len } if is_read => {
            store.get_range(key, offset, relayed_len(key, len as usize)? as usize)?
        }
        ObjectAction::Size if is_read => encode(&store.size(key)?),
        ObjectAction::List => encode(&store.list(key)?),
        _ => return Err(append_only(key)),
    };
    relayed_len(key, response.len()).map(|_| response)
}

fn create(store: &dyn ObjectStore, key: &str, bytes: &[u8]) -> Result<(), StoreError> {
    if let Some(size) = store.size(key)? {
        // The response to an earlier attempt may have been lost.
        let is_repeated = size == bytes.len() as u64 && store.get(key)? == bytes;
        return if is_repeated { Ok(()) } else { Err(append_only(key)) };
    }
    // Readers try a pack's original name first, so that name would hide a compacted form.
    for compacted in PackId::from_key(key).into_iter().flat_map(|pack| pack.keys().skip(1)) {
        if store.size(&compacted)?.is_some() {
            return Err(append_only(key));
        }
    }
    store.put(key, bytes)
}

fn append_only(key: &str) -> StoreError {
    StoreError::Denied(format!("hosts can only add backups, and this would affect {key:.128}"))
}

fn relayed_len(key: &str, len: usize) -> Result<u32, StoreError> {
    u32::try_from(len).ok().filter(|it| *it <= RELAYED_OBJECT_BYTES_MAX).ok_or_else(|| {
        StoreError::Other(format!("{key} is too large to pass through a member; use direct access"))
    })
}
