//! A thin volume as a disk. Each of its snapshots is an inactive clone.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use novacron_protocol::{ByteCount, ObjectId};
use uuid::Uuid;

use super::engine::{Labels, ThinListing, ThinStep};
use super::pool::ThinPoolHandle;
use super::{failed, mapper, naming};
use crate::disk::native::{NativeDisk, NativeSource};
use crate::disk::{StorageError, StorageResult};

/// A volume, which need not exist. It is displayed as the path of its device.
#[derive(Debug, derive_more::Display)]
#[display("{path}")]
pub(super) struct ThinDisk {
    pool: Arc<ThinPoolHandle>,
    name: String,
    path: String,
}

impl ThinDisk {
    pub(super) fn new(pool: &Arc<ThinPoolHandle>, name: String) -> Self {
        Self { path: pool.device(&name), pool: Arc::clone(pool), name }
    }

    /// Like [`Self::new`], for the device through which a guest reaches the volume.
    pub(super) fn for_guest(pool: &Arc<ThinPoolHandle>, name: String) -> Self {
        Self { path: mapper::guest_path(pool.location(), &name), pool: Arc::clone(pool), name }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn path(&self) -> &Path {
        Path::new(&self.path)
    }

    pub(super) fn flush(&self) -> StorageResult<()> {
        File::open(self.path()).and_then(|it| it.sync_all()).map_err(failed(self.path()))
    }

    /// Returns the name and labels of the volume for a snapshot, which need not exist.
    fn snapshot(&self, listing: &ThinListing, name: &str) -> StorageResult<(String, Labels)> {
        let unlabelled = || StorageError::Refused(format!("{self} has lost its labels"));
        naming::snapshot_volume(self.pool.find(listing, &self.name)?, name).ok_or_else(unlabelled)
    }
}

impl NativeDisk for ThinDisk {
    fn identity(&self) -> (ObjectId, &str) {
        (ObjectId::from_uuid(Uuid::nil()), &self.path)
    }

    fn qemu_name(&self) -> String {
        self.path.clone()
    }

    fn source(&self) -> NativeSource<'_> {
        NativeSource::Device(self.path())
    }

    fn is_encrypted(&self) -> bool {
        self.pool.cached_listing().is_some_and(|it| it.is_encrypted)
    }

    fn size(&self) -> StorageResult<ByteCount> {
        Ok(self.pool.find(&*self.pool.listing()?, &self.name)?.size)
    }

    fn grow(&self, size: ByteCount) -> StorageResult<()> {
        self.pool.grow(&self.name, size)
    }

    fn snapshots(&self) -> StorageResult<Vec<String>> {
        let listing = self.pool.listing()?;
        let Some(disk) = listing.volumes.get(&self.name) else { return Ok(Vec::new()) };
        let own = listing.volumes.values().filter(|it| naming::is_snapshot_of(it, disk));
        Ok(own.filter_map(naming::snapshot_name).map(str::to_owned).collect())
    }

    fn prepare_change(&self) -> StorageResult<()> {
        self.flush()?;
        let draft = self.pool.new_draft();
        let (from, name, labels) = (self.name.clone(), draft.name().to_owned(), Labels::new());
        self.pool.change(|_| Ok(vec![ThinStep::Clone { from, name, labels, is_active: false }]))
    }

    fn reserve_snapshot(&self) -> StorageResult<()> {
        self.pool.check_current(&self.name)
    }

    fn add_snapshot(&self, name: &str) -> StorageResult<()> {
        self.pool.check_current(&self.name)?;
        // ZFS leaves out what is in the page cache, and the cache mode `unsafe` never flushes that.
        self.flush()?;
        self.pool.change(|listing| {
            let (from, (name, labels)) = (self.name.clone(), self.snapshot(listing, name)?);
            Ok(vec![ThinStep::Clone { from, name, labels, is_active: false }])
        })
    }

    fn revert(&self, name: &str) -> StorageResult<()> {
        self.pool.revert(&self.name, name)
    }

    fn remove_snapshot(&self, name: &str) -> StorageResult<()> {
        self.pool.change(|listing| {
            let volume = self.snapshot(listing, name).ok().map(|(volume, _)| volume);
            let existing = volume.filter(|it| listing.volumes.contains_key(it));
            Ok(existing.map(ThinStep::Remove).into_iter().collect())
        })
    }
}
