//! A qcow2 image on a logical volume, as a disk.
//!
//! The volume has room for the image and each of its snapshots to differ completely, so a guest does not
//! depend on the agent to go on writing.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use novacron_protocol::{ByteCount, ObjectId, VmId};
use serde_json::{Value, json};

use super::client::SanPool;
use super::request::{self, AttachedDisk, DRAFTS, SanAction};
use crate::backend::{PoolKey, helper};
use crate::disk::link::DiskFormat;
use crate::disk::native::{FenceStep, NativeDisk, NativeSource};
use crate::disk::passphrase::{LUKS_HEADER, PassphraseId};
use crate::disk::{QemuImage, StorageError, StorageResult, qemu_img};

/// The least growth of a volume that has filled up all the same, which fragmentation can cause.
const GROWTH_MIN: ByteCount = ByteCount::mib(64);

/// A disk, which need not exist. It is displayed as the path of its device.
#[derive(Debug, derive_more::Display)]
#[display("{path}")]
pub(super) struct SanDisk {
    pool: Arc<SanPool>,
    key: PoolKey,
    path: String,
    passphrase: Option<PassphraseId>,
}

impl SanDisk {
    pub(super) fn new(pool: &Arc<SanPool>, key: PoolKey, passphrase: Option<PassphraseId>) -> Self {
        Self { path: request::link(pool.id, &key), pool: Arc::clone(pool), key, passphrase }
    }

    /// Returns the size of the volume for a disk of `size` with that many `snapshots`. With 64 KiB clusters,
    /// the tables take less than 1/6,000 of the data; see QEMU's `docs/interop/qcow2`.
    pub(super) fn capacity_for(&self, size: ByteCount, snapshots: usize) -> ByteCount {
        let each = size.0.saturating_add(size.0 / 4096 + ByteCount::mib(1).0);
        let header = self.passphrase.map_or(0, |_| LUKS_HEADER.0);
        ByteCount(each.saturating_mul(snapshots as u64 + 1).saturating_add(header))
    }

    /// Makes a draft an empty disk of `size`.
    pub(super) fn write_header(&self, size: ByteCount) -> StorageResult<()> {
        qemu_img::write_header(self.path(), size, self.passphrase)
    }

    /// Grows the disk to at least `size`. If it `may_be_open` here and is, only its volume grows.
    pub(super) fn grow_to(&self, size: ByteCount, may_be_open: bool) -> StorageResult<()> {
        if self.size()? >= size {
            return Ok(());
        }
        let is_open =
            self.pool.call::<AttachedDisk>(SanAction::AttachAlone(self.key.clone()))?.is_open;
        self.extend(self.capacity_for(size, self.snapshots()?.len()))?;
        if is_open && may_be_open {
            return Ok(());
        }
        self.attach_closed()?;
        qemu_img::resize(self.attached(), size)
    }

    fn attach(&self) -> StorageResult<AttachedDisk> {
        self.pool.call(SanAction::Attach(self.key.clone()))
    }

    /// QEMU's locks do not work between hosts, nor between its private `/dev` and ours.
    fn attach_closed(&self) -> StorageResult<()> {
        match self.pool.call::<AttachedDisk>(SanAction::AttachAlone(self.key.clone()))?.is_open {
            true => Err(StorageError::Unavailable(format!("{self} is in use"))),
            false => Ok(()),
        }
    }

    fn extend(&self, capacity: ByteCount) -> StorageResult<()> {
        self.pool.call(SanAction::Extend(self.key.clone(), capacity))
    }

    /// Returns the image for QEMU's programs. The caller has attached the disk.
    fn attached(&self) -> QemuImage {
        QemuImage::new(self.name_for_qemu().into(), DiskFormat::Qcow2, self.passphrase)
    }

    fn name_for_qemu(&self) -> String {
        let device = json!({ "driver": "host_device", "filename": self.path });
        self.passphrase.map_or_else(|| self.path.clone(), |it| it.qemu_name(&device))
    }

    fn path(&self) -> &Path {
        Path::new(&self.path)
    }
}

impl NativeDisk for SanDisk {
    fn identity(&self) -> (ObjectId, &str) {
        (self.pool.id, &self.path)
    }

    fn format(&self) -> DiskFormat {
        DiskFormat::Qcow2
    }

    fn qemu_name(&self) -> String {
        if let Some(Err(error)) = (self.key.folder != DRAFTS).then(|| self.attach()) {
            tracing::warn!(disk = %self, %error, "cannot attach the disk");
            // A device from an earlier attachment may lead to content that has been replaced since.
            return format!("{self} ({error})");
        }
        self.name_for_qemu()
    }

    fn passphrase(&self) -> Option<PassphraseId> {
        self.passphrase
    }

    fn source(&self) -> NativeSource<'_> {
        NativeSource::Device(self.path())
    }

    fn size(&self) -> StorageResult<ByteCount> {
        let size: Option<_> = self.pool.call(SanAction::Size(self.key.clone()))?;
        size.ok_or_else(|| StorageError::Refused(format!("{self} does not exist")))
    }

    fn grow(&self, size: ByteCount) -> StorageResult<()> {
        self.grow_to(size, true)
    }

    fn snapshots(&self) -> StorageResult<Vec<String>> {
        if self.pool.call::<Option<ByteCount>>(SanAction::Size(self.key.clone()))?.is_none() {
            return Ok(Vec::new());
        }
        self.attach()?;
        Ok(qemu_img::describe(self.attached())?.snapshots)
    }

    fn reserve_snapshot(&self) -> StorageResult<()> {
        self.extend(self.capacity_for(self.size()?, self.snapshots()?.len() + 1))
    }

    fn make_room(&self) -> StorageResult<()> {
        let capacity = self.attach()?.capacity;
        let growth = GROWTH_MIN.max(ByteCount(capacity.0 / 10));
        // An image that is in use seems to have errors, so the exit status says nothing.
        let mut check = Command::new("qemu-img");
        self.attached().add_to(check.args([
            "check",
            "--force-share",
            "-f",
            "qcow2",
            "--output=json",
        ]));
        let report =
            helper::output("qemu-utils", &mut check).map(|it| it.stdout).unwrap_or_default();
        let end = serde_json::from_slice::<Value>(&report)
            .ok()
            .and_then(|it| it["image-end-offset"].as_u64());
        // If the image is far from the end, it is the storage that is full, and a larger volume is no help.
        match end.is_some_and(|end| end + growth.0 / 2 > capacity.0) {
            true => self.extend(capacity + growth),
            false => Ok(()),
        }
    }

    fn add_snapshot(&self, name: &str) -> StorageResult<()> {
        self.attach_closed()?;
        self.reserve_snapshot()?;
        qemu_img::add_snapshot(self.attached(), name)
    }

    fn revert(&self, name: &str) -> StorageResult<()> {
        self.attach_closed()?;
        qemu_img::apply_snapshot(self.attached(), name)
    }

    fn remove_snapshot(&self, name: &str) -> StorageResult<()> {
        if !self.snapshots()?.iter().any(|it| it == name) {
            return Ok(());
        }
        self.attach_closed()?;
        qemu_img::remove_snapshot(self.attached(), name)
    }

    fn fence(&self, step: FenceStep, vm: VmId, epoch: u64, disks: &[&str]) -> StorageResult<()> {
        let disks =
            disks.iter().filter_map(|it| request::parse_link(Path::new(it))).map(|(_, key)| key);
        self.pool.call(SanAction::Fence {
            step,
            folder: vm.to_string(),
            epoch,
            disks: disks.collect(),
        })
    }
}
