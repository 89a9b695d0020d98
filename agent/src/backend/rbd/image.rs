//! Operations on one RBD image; see rbd(8).

mod encrypted;
mod fencing;

use std::sync::Arc;

use novacron_protocol::{ByteCount, ObjectId, VmId};
use serde::Deserialize;
use serde_json::Value;

use self::fencing::PoolFence;
use super::command::{CephCommand, optional};
use super::pool::{RbdPool, record_object};
use crate::disk::native::{FenceStep, NativeDisk, NativeSource, NetworkSource};
use crate::disk::{StorageError, StorageResult};

/// The name of RBD in libvirt.
pub(super) const PROTOCOL: &str = "rbd";
/// Set explicitly, because a cluster's default may lack the lock.
const FEATURES: &str = "--image-feature=layering,exclusive-lock,object-map,fast-diff,deep-flatten";
/// In seconds, and longer than the timeout of a rename.
const RENAME_LOCK_DURATION: &str = "--lock-duration=60";

/// A raw disk in Ceph, which need not exist. It is displayed as `POOL/NAME`.
#[derive(Debug, Clone, derive_more::Display)]
#[display("{}/{name}", pool.name)]
pub(super) struct RbdImage {
    pool: Arc<RbdPool>,
    name: String,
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
struct ImageLock {
    id: String,
    locker: String,
    address: String,
}

impl RbdImage {
    pub(super) fn size_if_found(&self) -> StorageResult<Option<ByteCount>> {
        optional(self.size())
    }

    pub(super) fn create(&self, size: ByteCount) -> StorageResult<()> {
        self.rbd(&["create", FEATURES, &size_option(size)]).run()
    }

    /// Creates the image as a thin clone. Returns `false` if `base` or its snapshot is missing.
    pub(super) fn create_clone(&self, base: &Self, snapshot: &str) -> StorageResult<bool> {
        // With format 2, Ceph keeps the parent's data for as long as it has clones.
        let parent = format!("{base}@{snapshot}");
        let clone = self.rbd(&["clone", FEATURES, "--rbd-default-clone-format=2", &parent]);
        Ok(clone.if_found()?.is_some())
    }

    pub(super) fn has_clones(&self) -> StorageResult<bool> {
        Ok(!self.rbd(&["children", "--all"]).json::<Vec<Value>>()?.is_empty())
    }

    pub(super) fn flatten(&self) -> StorageResult<()> {
        self.info()?.parent.map_or(Ok(()), |_| self.rbd(&["flatten"]).long().run())
    }

    /// Fails if `to` exists.
    pub(super) fn rename(&self, to: &Self) -> StorageResult<()> {
        to.rbd(&["rename", &self.to_string()]).run()
    }

    /// Like [`Self::rename`], but fails if another client renames the image at the same time. RBD
    /// would report success to both; see `findings/rbd-concurrent-rename.sh`.
    pub(super) fn rename_exclusively(&self, to: &Self) -> StorageResult<()> {
        let object = format!("{}.rename", self.name);
        let lock = self.pool.rados(&["lock", "get", &object, "rename", RENAME_LOCK_DURATION]);
        let busy = |error| StorageError::Unavailable(format!("cannot rename {self}: {error}"));
        lock.run().map_err(busy)?;
        let renamed = self.rename(to);
        let _ = self.pool.remove_object(&object);
        renamed
    }

    /// Deletes the image and its snapshots. Idempotent.
    pub(super) fn remove(&self) -> StorageResult<()> {
        let remove = || self.rbd(&["rm"]).long().if_found().map(drop);
        match remove() {
            Err(error) if error.to_string().contains("has snapshots") => {
                self.rbd(&["snap", "purge"]).long().run().and_then(|()| remove())
            }
            other => other,
        }
    }

    /// Whether a client has the image open for writing. True if that cannot be determined.
    pub(super) fn is_open(&self) -> bool {
        !self.watchers().is_ok_and(|watchers| watchers.is_empty())
    }

    /// Returns the address of each client that has the image open for writing. Ceph omits a client
    /// that has been silent for 30 s, although it can still return.
    fn watchers(&self) -> StorageResult<Vec<String>> {
        let status: Option<ImageStatus> = optional(self.rbd(&["status"]).json())?;
        Ok(status.into_iter().flat_map(|it| it.watchers).map(|it| it.address).collect())
    }

    fn locks(&self) -> StorageResult<Vec<ImageLock>> {
        optional(self.rbd(&["lock", "ls"]).json()).map(Option::unwrap_or_default)
    }

    /// Removes the lock of a blocklisted client. If the next writer did that, it would replace the
    /// blocklist entry with one that expires after an hour.
    fn break_lock(&self, ImageLock { id, locker, .. }: &ImageLock) -> StorageResult<()> {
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

impl NativeDisk for RbdImage {
    fn identity(&self) -> (ObjectId, &str) {
        (self.pool.id, &self.name)
    }

    fn source(&self) -> NativeSource<'_> {
        NativeSource::Network(NetworkSource {
            protocol: PROTOCOL.to_owned(),
            name: self.to_string(),
            hosts: self.pool.monitors.clone(),
            user: self.pool.user.clone(),
            secret_type: "ceph".to_owned(),
            secret: self.pool.id,
        })
    }

    fn secret(&self) -> StorageResult<Vec<u8>> {
        self.pool.key()
    }

    fn qemu_name(&self) -> String {
        format!("rbd:{self}:id={}:conf={}", self.pool.user, self.pool.file("conf").display())
    }

    fn size(&self) -> StorageResult<ByteCount> {
        Ok(ByteCount(self.info()?.size))
    }

    fn grow(&self, size: ByteCount) -> StorageResult<()> {
        if self.info()?.size >= size.0 {
            return Ok(());
        }
        self.rbd(&["resize", "--no-progress", &size_option(size)]).run()
    }

    fn snapshots(&self) -> StorageResult<Vec<String>> {
        let all: Option<Vec<Value>> = optional(self.rbd(&["snap", "ls"]).json())?;
        Ok(all.iter().flatten().filter_map(|it| it["name"].as_str()).map(str::to_owned).collect())
    }

    fn add_snapshot(&self, name: &str) -> StorageResult<()> {
        self.rbd(&["snap", "create", "--no-progress", "--snap", name]).run()
    }

    fn revert(&self, name: &str) -> StorageResult<()> {
        self.rbd(&["snap", "rollback", "--snap", name]).long().run()
    }

    fn remove_snapshot(&self, name: &str) -> StorageResult<()> {
        self.rbd(&["snap", "rm", "--snap", name]).long().if_found().map(drop)
    }

    fn fence(&self, step: FenceStep, vm: VmId, epoch: u64, disks: &[&str]) -> StorageResult<()> {
        let images = disks.iter().map(|name| self.pool.image(*name)).collect();
        let fence = PoolFence { pool: &self.pool, object: record_object(vm), epoch, images };
        match step {
            FenceStep::Claim | FenceStep::Start => fence.claim(None),
            FenceStep::Renew { from } => fence.claim(Some(from)),
            FenceStep::Share => fence.checked_keys().map(drop),
            FenceStep::RecordWriters => fence.record_writers(),
        }
    }
}

fn size_option(size: ByteCount) -> String {
    format!("--size={}B", size.round_up(ByteCount::SECTOR).0)
}

impl RbdPool {
    pub(super) fn image(self: &Arc<Self>, name: impl Into<String>) -> RbdImage {
        RbdImage { pool: Arc::clone(self), name: name.into() }
    }
}
