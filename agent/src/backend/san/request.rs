//! What the agent asks the privileged service to do in a SAN pool.

use std::path::Path;

use novacron_protocol::storage::drive::FormatDrives;
use novacron_protocol::storage::pool::{PoolBackend, PoolSecret};
use novacron_protocol::{ByteCount, ObjectId};
use serde::{Deserialize, Serialize};

use crate::backend::PoolKey;
use crate::backend::helper::LINK_DIR;
use crate::disk::native::FenceStep;

/// Folder of the imported base images, which are named by their digest.
pub(super) const BASES: &str = "base";
/// Folder of the disks that this host is filling. Other hosts do not see them.
pub(super) const DRAFTS: &str = "draft";

/// The response is `Ok` with the action's result, or `Err` with the reason to try again in a few seconds.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::backend) struct SanRequest {
    pub(super) pool: ObjectId,
    pub(super) host: ObjectId,
    pub(super) location: PoolBackend,
    pub(super) secret: Option<PoolSecret>,
    pub(super) action: SanAction,
}

/// Each is atomic for the other hosts. Most are explained at [`crate::backend::StorageBackend`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum SanAction {
    Format(FormatDrives),
    /// Logs in, checks each path's registration, and gives up the disks that others have claimed.
    Activate,
    /// Removes the pool's devices that are not open.
    Leave,
    Space,
    List {
        folder: String,
        are_records: bool,
    },
    Size(PoolKey),
    IsOpen(PoolKey),
    /// Gives the disk a device, and returns its [`AttachedDisk`].
    Attach(PoolKey),
    /// The same, once no other host has the disk open.
    AttachAlone(PoolKey),
    /// Grows the disk's volume to at least this size.
    Extend(PoolKey, ByteCount),
    CreateDraft(PoolKey, ByteCount),
    DiscardDraft(PoolKey),
    /// Makes a draft the disk `key`. `base` is the file in [`BASES`] that it was filled from.
    Publish {
        draft: PoolKey,
        key: PoolKey,
        base: Option<String>,
        replaces: bool,
    },
    ForgetBase(PoolKey),
    Rename(PoolKey, PoolKey),
    Remove(VolumeKey),
    RemoveFolder(String),
    RemoveUnusedBases,
    /// Returns the content in base64.
    ReadRecord(PoolKey),
    WriteRecord(PoolKey, String),
    /// Takes a step for the disks in `folder`, and attaches those of `disks` that exist.
    Fence {
        step: FenceStep,
        folder: String,
        epoch: u64,
        disks: Vec<PoolKey>,
    },
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct AttachedDisk {
    /// The size of its volume.
    pub(super) capacity: ByteCount,
    /// Whether a process on this host has it open for writing.
    pub(super) is_open: bool,
}

/// What a volume holds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum VolumeKey {
    Disk(PoolKey),
    Record(PoolKey),
}

impl VolumeKey {
    pub(super) const fn key(&self) -> &PoolKey {
        let (Self::Disk(key) | Self::Record(key)) = self;
        key
    }
}

impl SanAction {
    /// Whether the action has no text that would lead out of a directory, or that LVM could misread.
    pub(super) fn is_valid(&self) -> bool {
        let keys = match self {
            Self::Attach(key)
            | Self::AttachAlone(key)
            | Self::CreateDraft(key, _)
            | Self::WriteRecord(key, _)
            | Self::Rename(_, key) => vec![key],
            Self::Publish { key, base, .. } if base.as_deref().is_none_or(is_plain) => vec![key],
            Self::Publish { .. } => return false,
            Self::Fence { disks, .. } => disks.iter().collect(),
            // The others only compare their keys.
            _ => Vec::new(),
        };
        keys.iter().all(|it| is_plain(&it.folder) && is_plain(&it.file))
    }

    /// Whether the action neither changes the pool nor depends on what is open.
    pub(super) const fn is_query(&self) -> bool {
        matches!(self, Self::Space | Self::List { .. } | Self::Size(_) | Self::ReadRecord(_))
    }
}

fn is_plain(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

/// Returns the directory with the links to a pool's devices.
pub(super) fn link_dir(pool: ObjectId) -> String {
    format!("{LINK_DIR}/san/{pool}/")
}

/// Returns the path at which QEMU opens a disk. It is the same on every host.
pub(super) fn link(pool: ObjectId, PoolKey { folder, file }: &PoolKey) -> String {
    format!("{}{folder}/{file}", link_dir(pool))
}

/// Undoes [`link`].
pub(super) fn parse_link(path: &Path) -> Option<(ObjectId, PoolKey)> {
    let (pool, key) =
        path.strip_prefix(LINK_DIR).ok()?.to_str()?.strip_prefix("san/")?.split_once('/')?;
    let (folder, file) = key.split_once('/')?;
    Some((pool.parse().ok()?, PoolKey::new(folder, file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_cannot_place_a_link_elsewhere_or_add_a_tag() {
        let is_valid =
            |folder, file: &str| SanAction::Attach(PoolKey::new(folder, file)).is_valid();
        assert!(is_valid("volumes", "1.data.shop.qcow2"));
        for (folder, file) in [("..", "a"), ("a", "../b"), ("a", ""), ("a", "b,epoch=9")] {
            assert!(!is_valid(folder, file), "{folder}/{file}");
        }
    }
}
