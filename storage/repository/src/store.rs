//! Storage for a repository's objects: a directory or an S3 bucket.

mod directory;
mod s3;
mod scoped;
mod throttle;

use std::fmt;

pub use novacron_protocol::backup::objects::StoreError;

pub use self::directory::DirectoryStore;
pub use self::s3::{S3Config, S3Store};
pub use self::scoped::ScopedStore;
pub(crate) use self::scoped::list_by_scope;
pub use self::throttle::{Direction, Throttle};

/// The largest object or range that a store reads into memory.
pub const OBJECT_BYTES_MAX: u64 = 256 << 20;

/// A set of named objects. All calls block.
///
/// A key is a path of segments that consist of ASCII letters, digits, `-`, `_` and `.`, and do not
/// start with a dot. No key may be a folder of another key.
///
/// # Errors
/// Every method returns a [`StoreError`] that names the cause.
pub trait ObjectStore: fmt::Debug + Send + Sync {
    /// Creates or replaces an object, atomically and durably.
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), StoreError>;

    /// Reads a whole object.
    fn get(&self, key: &str) -> Result<Vec<u8>, StoreError>;

    /// Reads exactly `len` bytes from byte `offset`, or fails with [`StoreError::Truncated`].
    fn get_range(&self, key: &str, offset: u64, len: usize) -> Result<Vec<u8>, StoreError>;

    /// Returns an object's size in bytes, or `None` if it does not exist.
    fn size(&self, key: &str) -> Result<Option<u64>, StoreError>;

    /// Lists all objects below `folder`, such as `packs` or `packs/`, at any depth and in no order.
    fn list(&self, folder: &str) -> Result<Vec<ObjectInfo>, StoreError>;

    /// Deletes an object durably. Succeeds if the object does not exist.
    fn delete(&self, key: &str) -> Result<(), StoreError>;

    /// Protects an object from deletion for the store's Object Lock period, counted from now.
    /// Does nothing in a store without Object Lock.
    fn retain(&self, _key: &str) -> Result<(), StoreError> {
        Ok(())
    }

    /// Whether Object Lock protects an object now. `false` if it does not exist.
    fn is_locked(&self, _key: &str) -> Result<bool, StoreError> {
        Ok(false)
    }
}

/// An entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct ObjectInfo {
    /// The whole key, including the listed folder.
    pub key: String,
    /// Size in bytes.
    pub size: u64,
    /// Time of the last write by the store's clock, in milliseconds since the Unix epoch.
    pub modified_ms: u64,
}

/// Rejects keys that could name something outside the store.
fn check_key(key: &str) -> Result<(), StoreError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_valid = |it: &str| !it.is_empty() && !it.starts_with('.') && it.bytes().all(is_allowed);
    match key.split('/').all(is_valid) {
        true => Ok(()),
        false => Err(StoreError::Other(format!("{key:?} is not a valid object key"))),
    }
}

fn check_len(key: &str, len: u64) -> Result<(), StoreError> {
    match len <= OBJECT_BYTES_MAX {
        true => Ok(()),
        false => Err(StoreError::Other(format!("object {key} is too large: {len} bytes"))),
    }
}
