//! The trash: data that was deleted or replaced, and that can still be brought back.
//!
//! Hosts own the files and list them in their inventory. An entry has one [`TrashPart`] in each pool
//! that holds some of its files. The control plane decides when an entry expires.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::encoding::tagged::is_default;
use crate::storage::missing::DiskIds;
use crate::{ByteCount, Digest, Name, ObjectId, VmId, VolumeId};

/// What a trash entry holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(PartialOrd, Ord, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum TrashKind {
    /// A deleted VM.
    Vm,
    /// A deleted volume.
    Volume,
    /// A deleted or pruned backup.
    Backup,
    /// The disks and snapshots that a VM had before a restore.
    ReplacedDisks,
    /// A replica that is no longer updated.
    Replica,
    /// What a host had of a VM that was taken from it, as in a failover.
    OldCopy,
}

/// The files of a trash entry that are in one pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashPart {
    pub id: ObjectId,
    pub kind: TrashKind,
    /// `None` for a volume.
    pub vm: Option<VmId>,
    /// `None` for a replica, whose host knows only the VM's id.
    pub name: Option<Name>,
    /// `None` for the default project, or if the host does not know.
    #[serde(default, skip_serializing_if = "is_default")]
    pub project: Option<Name>,
    /// Whether the entry stays until a user purges it, because nobody has asked to delete its data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_kept: bool,
    /// The epoch in which the VM was deleted, or taken from the host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub epoch: Option<u64>,
    pub disks: Vec<TrashedDisk>,
    /// Tells the data disks from later ones with the same names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk_ids: DiskIds,
    #[serde(default, skip_serializing_if = "is_default")]
    pub firmware: TrashedFirmware,
    /// The space that the files occupy. A Ceph image counts with its virtual size.
    pub size: ByteCount,
    /// Whether the host has purged the files early, because the pool was short of space.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_evicted: bool,
}

impl TrashPart {
    /// Returns a part without an owner or files.
    pub fn new(id: ObjectId, kind: TrashKind) -> Self {
        let (vm, name, project, is_kept, disks, firmware, size, is_evicted) = Default::default();
        let (epoch, disk_ids) = Default::default();
        Self {
            id,
            kind,
            vm,
            name,
            project,
            is_kept,
            epoch,
            disks,
            disk_ids,
            firmware,
            size,
            is_evicted,
        }
    }
}

/// A disk of a trash entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashedDisk {
    /// `None` for the root disk, and for a deleted volume.
    pub name: Option<Name>,
    /// Virtual size; zero if the disk is unreadable.
    pub size: ByteCount,
    /// Set if the disk became this volume instead of moving to the trash.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volume: Option<VolumeId>,
}

/// The firmware state that a trash entry holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashedFirmware {
    pub nvram: bool,
    pub tpm: bool,
}

/// The trash of one pool. A host omits the pools that it has not read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashListing {
    /// `None` for the host's default directory.
    pub pool: Option<Name>,
    pub parts: Vec<TrashPart>,
}

/// How a VM gets its disks from a trash entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum TrashUse {
    /// The files move back. There is no entry if the host never carried out the deletion.
    Undelete,
    /// The files change places with the VM's current ones.
    Replace,
    /// The disks are copied, without their snapshots. The entry stays.
    Copy,
}

/// Derives an id that every retry arrives at. It sorts next to `base`, whose time prefix it keeps.
pub fn derived_id(base: Uuid, purpose: &[u8]) -> Uuid {
    let mut bytes = *base.as_bytes();
    let digest = Digest::of(&[purpose, &bytes].concat());
    bytes[9..].copy_from_slice(&digest.0[..7]);
    Uuid::from_bytes(bytes)
}
