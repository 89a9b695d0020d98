//! Resolves the cache mode `auto` of a disk.

use std::path::Path;

use novacron_protocol::Name;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::vm::HardwareVersion;
use novacron_protocol::wire::desired::DesiredVm;
use rustix::fs::{Mode, OFlags};

use super::VmFiles;
use super::metadata::POOLS;
use crate::backend::PoolKey;
use crate::disk::StorageResult;
use crate::encryption;
use crate::storage::images::ImageStore;

impl VmFiles {
    /// Returns the mode for a disk of `vm` in `pool` whose spec says `wanted`.
    ///
    /// Direct I/O is preferred: the guest has a page cache of its own, and the host's would hold the
    /// same data in memory that the scheduler gives to other guests. Ceph bypasses the page cache in
    /// any mode, and `writeback` lets its client merge small writes.
    pub(super) fn cache_mode(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
        pool: Option<&Name>,
        wanted: DiskCache,
    ) -> StorageResult<DiskCache> {
        let set = [wanted, self.dirs.cache(pool)].into_iter().find(|mode| *mode != DiskCache::Auto);
        // The page cache drops what it fails to write, and writes to a SAN fail whenever its paths do.
        if self.dirs.is_san(pool) {
            let is_synchronous =
                matches!(set, Some(DiskCache::Writethrough | DiskCache::Directsync));
            return Ok(if is_synchronous { DiskCache::Directsync } else { DiskCache::None });
        }
        if let Some(set) = set {
            return Ok(set);
        }
        // The kernel encrypts in the page cache, and would block QEMU's native I/O to do so.
        let has_encrypted_file =
            encryption::applies_to(vm.id) && !self.dirs.is_thin(pool) && !self.dirs.is_shared(pool);
        if vm.hardware_version() < HardwareVersion::V2 || has_encrypted_file {
            return Ok(DiskCache::Writeback);
        }
        // The disk may not exist yet, so test another file on its file system.
        let neighbour = match pool {
            Some(_) => self.backend_of(vm.id, pool)?.locate(&PoolKey::token()),
            None => self.of(vm.id).join(POOLS).into(),
        };
        if neighbour.device().is_some() {
            return Ok(DiskCache::None);
        }
        // QEMU opens a backing image in the mode of its overlay.
        let is_direct = neighbour.any_file().is_some_and(allows_direct_io)
            && vm.boot_disk().is_none_or(|image| allows_direct_io(&images.path(image.digest)));
        Ok(if is_direct { DiskCache::None } else { DiskCache::Writeback })
    }
}

fn allows_direct_io(file: &Path) -> bool {
    rustix::fs::open(file, OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty()).is_ok()
}
