//! Operations on one RBD image; see rbd(8).

use std::fmt;
use std::sync::Arc;

use novacron_protocol::ByteCount;
use serde::Deserialize;
use serde_json::Value;

use super::command::{CephCommand, optional};
use super::pool::RbdPool;
use crate::disk::{StorageError, StorageResult};

/// Set explicitly, because a cluster's default may lack the lock.
const FEATURES: &str = "--image-feature=layering,exclusive-lock,object-map,fast-diff,deep-flatten";
/// In seconds, and longer than the timeout of a rename.
const RENAME_LOCK_DURATION: &str = "--lock-duration=60";

/// A raw disk in Ceph, which need not exist. It is displayed as `POOL/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RbdImage {
    pub pool: Arc<RbdPool>,
    pub name: String,
}

#[derive(Deserialize)]
struct ImageInfo {
    size: u64,
    parent: Option<Value>,
}

#[derive(Deserialize)]
struct ImageStatus {
    watchers: Vec<ImageWatcher>,
}

#[derive(Deserialize)]
struct ImageWatcher {
    address: String,
}

#[derive(Deserialize)]
pub(super) struct ImageLock {
    id: String,
    locker: String,
    pub(super) address: String,
}

impl RbdImage {
    /// Returns the file name with which QEMU's tools open the image, in the format `raw`.
    pub fn qemu_name(&self) -> String {
        format!("rbd:{self}:id={}:conf={}", self.pool.user, self.pool.file("conf").display())
    }

    /// Returns the virtual size.
    pub(crate) fn size(&self) -> StorageResult<ByteCount> {
        Ok(ByteCount(self.info()?.size))
    }

    pub(crate) fn size_if_found(&self) -> StorageResult<Option<ByteCount>> {
        optional(self.size())
    }

    pub(crate) fn create(&self, size: ByteCount) -> StorageResult<()> {
        self.rbd(&["create", FEATURES, &size_option(size)]).run()
    }

    /// Creates the image as a thin clone. Returns `false` if `base` or its snapshot is missing.
    pub(crate) fn create_clone(&self, base: &Self, snapshot: &str) -> StorageResult<bool> {
        // With format 2, Ceph keeps the parent's data for as long as it has clones.
        let parent = format!("{base}@{snapshot}");
        let clone = self.rbd(&["clone", FEATURES, "--rbd-default-clone-format=2", &parent]);
        Ok(clone.if_found()?.is_some())
    }

    pub(crate) fn has_clones(&self) -> StorageResult<bool> {
        Ok(!self.rbd(&["children", "--all"]).json::<Vec<Value>>()?.is_empty())
    }

    /// Grows the virtual size to at least `size`.
    pub(crate) fn grow(&self, size: ByteCount) -> StorageResult<()> {
        if self.info()?.size >= size.0 {
            return Ok(());
        }
        self.rbd(&["resize", "--no-progress", &size_option(size)]).run()
    }

    pub(crate) fn flatten(&self) -> StorageResult<()> {
        self.info()?.parent.map_or(Ok(()), |_| self.rbd(&["flatten"]).long().run())
    }

    /// Fails if `to` exists.
    pub(crate) fn rename(&self, to: &Self) -> StorageResult<()> {
        to.rbd(&["rename", &self.to_string()]).run()
    }

    /// Like [`Self::rename`], but fails if another client renames the image at the same time. RBD
    /// would report success to both; see `findings/rbd-concurrent-rename.sh`.
    pub(crate) fn rename_exclusively(&self, to: &Self) -> StorageResult<()> {
        let object = format!("{}.rename", self.name);
        let lock = self.pool.rados(&["lock", "get", &object, "rename", RENAME_LOCK_DURATION]);
        let busy = |error| StorageError::Unavailable(format!("cannot rename {self}: {error}"));
        lock.run().map_err(busy)?;
        let renamed = self.rename(to);
        let _ = self.pool.remove_object(&object);
        renamed
    }

    /// Deletes the image and its snapshots. Idempotent.
    pub(crate) fn remove(&self) -> StorageResult<()> {
        let remove = || self.rbd(&["rm"]).long().if_found().map(drop);
        match remove() {
            Err(error) if error.to_string().contains("has snapshots") => {
                self.rbd(&["snap", "purge"]).long().run().and_then(|()| remove())
            }
            other => other,
        }
    }

    /// Returns the names of the snapshots, which are none if the image is missing.
    pub(crate) fn snapshots(&self) -> StorageResult<Vec<String>> {
        let all: Option<Vec<Value>> = optional(self.rbd(&["snap", "ls"]).json())?;
        Ok(all.iter().flatten().filter_map(|it| it["name"].as_str()).map(str::to_owned).collect())
    }

    pub(crate) fn has_snapshot(&self, name: &str) -> StorageResult<bool> {
        Ok(self.snapshots()?.iter().any(|snapshot| snapshot == name))
    }

    pub(crate) fn add_snapshot(&self, name: &str) -> StorageResult<()> {
        self.rbd(&["snap", "create", "--no-progress", "--snap", name]).run()
    }

    /// Restores the content and size of a snapshot. No guest may have the image open.
    pub(crate) fn revert(&self, name: &str) -> StorageResult<()> {
        self.rbd(&["snap", "rollback", "--snap", name]).long().run()
    }

    /// Deletes a snapshot, also while a guest has the image open. Idempotent.
    pub(crate) fn remove_snapshot(&self, name: &str) -> StorageResult<()> {
        self.rbd(&["snap", "rm", "--snap", name]).long().if_found().map(drop)
    }

    /// Whether a client has the image open for writing. True if that cannot be determined.
    pub(crate) fn is_open(&self) -> bool {
        !self.watchers().is_ok_and(|watchers| watchers.is_empty())
    }

    /// Returns the address of each client that has the image open for writing. Ceph omits a client
    /// that has been silent for 30 s, although it can still return.
    pub(super) fn watchers(&self) -> StorageResult<Vec<String>> {
        let status: Option<ImageStatus> = optional(self.rbd(&["status"]).json())?;
        Ok(status.into_iter().flat_map(|it| it.watchers).map(|it| it.address).collect())
    }

    pub(super) fn locks(&self) -> StorageResult<Vec<ImageLock>> {
        optional(self.rbd(&["lock", "ls"]).json()).map(Option::unwrap_or_default)
    }

    /// Removes the lock of a blocklisted client. If the next writer did that, it would replace the
    /// blocklist entry with one that expires after an hour.
    pub(super) fn break_lock(&self, ImageLock { id, locker, .. }: &ImageLock) -> StorageResult<()> {
        let image = self.to_string();
        let args = ["lock", "rm", "--rbd-blocklist-on-break-lock=false", &image, id, locker];
        self.pool.command("rbd", &args).if_found().map(drop)
    }

    fn info(&self) -> StorageResult<ImageInfo> {
        self.rbd(&["info"]).json()
    }

    /// Returns a command with this image as the last argument.
    fn rbd(&self, args: &[&str]) -> CephCommand {
        self.pool.command("rbd", &[args, &[self.to_string().as_str()]].concat())
    }
}

impl fmt::Display for RbdImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool.name, self.name)
    }
}

fn size_option(size: ByteCount) -> String {
    format!("--size={}B", size.round_up(ByteCount::SECTOR).0)
}

impl RbdPool {
    pub fn image(self: &Arc<Self>, name: impl Into<String>) -> RbdImage {
        RbdImage { pool: Arc::clone(self), name: name.into() }
    }
}
