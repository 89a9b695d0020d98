//! Manifests and indexes, which describe one backup without reference to any other.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use novacron_protocol::Digest;
use novacron_protocol::backup::keys::ManifestSignature;

use super::encoding::{decode, decode_start, encode};
use super::layout::Layout;
use super::pack::{BlobRef, PackId};
use crate::error::{RepositoryError, Result};

pub(crate) const BACKUPS: &str = "backups/";
pub(crate) const PENDING: &str = "pending/";
pub(crate) const PROTECTED: &str = "protected/";
pub(crate) const MAX_ATTACHMENT_BYTES: u64 = 64 << 20;

/// A complete backup.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Manifest {
    pub id: String,
    /// Names the subject of the backup, such as a VM's id.
    pub group: String,
    /// The instant that the backup captures, in Unix milliseconds.
    pub created_ms: u64,
    /// The backup that this one was compared with. A restore does not need it.
    pub parent: Option<String>,
    /// The caller's description of the backup.
    pub metadata: Vec<u8>,
    pub disks: Vec<DiskIndex>,
    /// Small files, such as NVRAM, which are stored like disks.
    pub attachments: Vec<DiskIndex>,
    /// Bytes read from the disks by the attempt that completed.
    pub read_bytes: u64,
    /// Bytes of packs written by the attempt that completed.
    pub stored_bytes: u64,
}

pub(crate) type SignedManifest = (Manifest, Option<ManifestSignature>);

/// One disk or attachment of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct DiskIndex {
    pub name: String,
    /// Virtual size.
    pub size_bytes: u64,
    /// Whether the source reported its changes since the parent backup.
    pub incremental: bool,
    /// `None` stands for a segment of zeros.
    pub(crate) segments: Vec<Option<SegmentRef>>,
}

/// The chunks of a segment in address order. `None` stands for a chunk of zeros.
pub(crate) type SegmentIndex = Vec<Option<BlobRef>>;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SegmentRef {
    /// The blob that holds the [`SegmentIndex`].
    pub(crate) index: BlobRef,
    /// Each pack that holds the index or a chunk, with the bytes referenced in it.
    pub(crate) packs: Vec<(PackId, u32)>,
}

impl SegmentRef {
    pub(crate) fn new(index: BlobRef, chunks: &SegmentIndex) -> Self {
        let mut packs = BTreeMap::<PackId, u32>::new();
        for blob in chunks.iter().flatten().chain([&index]) {
            let used = packs.entry(blob.location.pack).or_default();
            *used = used.saturating_add(blob.location.length);
        }
        Self { index, packs: packs.into_iter().collect() }
    }
}

impl DiskIndex {
    pub(crate) fn find<'a>(disks: &'a [Self], name: &str) -> Result<&'a Self> {
        let found = disks.iter().find(|disk| disk.name == name);
        found.ok_or_else(|| RepositoryError::DiskNotFound(name.to_owned()))
    }
}

impl Manifest {
    /// Finds a disk by name.
    ///
    /// # Errors
    /// [`RepositoryError::DiskNotFound`] if there is none.
    pub fn disk(&self, name: &str) -> Result<&DiskIndex> {
        DiskIndex::find(&self.disks, name)
    }

    pub(crate) fn indexes(&self) -> impl Iterator<Item = &DiskIndex> {
        self.disks.iter().chain(&self.attachments)
    }

    /// The [`SegmentRef::packs`] of all segments. A pack can occur more than once.
    pub(crate) fn packs(&self) -> impl Iterator<Item = (PackId, u32)> {
        let segments = self.indexes().flat_map(|disk| disk.segments.iter().flatten());
        segments.flat_map(|segment| segment.packs.iter().copied())
    }

    /// Hashes the manifest, and through the ids in it, all data of the backup.
    pub fn digest(&self) -> Digest {
        Digest::of(&encode(self))
    }

    pub(crate) fn parse(object: &str, bytes: &[u8], layout: Layout) -> Result<SignedManifest> {
        let (manifest, rest): (Self, _) = decode_start(object, bytes)?;
        let signature = (!rest.is_empty()).then(|| decode(object, rest)).transpose()?;
        let valid = manifest.indexes().all(|disk| {
            disk.segments.len() == layout.segment_count(disk.size_bytes)
                && disk.segments.iter().flatten().all(|segment| segment.index.is_valid())
        });
        if !valid || manifest.attachments.iter().any(|it| it.size_bytes > MAX_ATTACHMENT_BYTES) {
            return Err(RepositoryError::damaged(object, "its sizes are out of range"));
        }
        Ok((manifest, signature))
    }
}

pub(crate) fn parse_segment(object: &str, bytes: &[u8], chunks: usize) -> Result<SegmentIndex> {
    let index: SegmentIndex = decode(object, bytes)?;
    if index.len() != chunks || !index.iter().flatten().all(BlobRef::is_valid) {
        return Err(RepositoryError::damaged(object, "an index does not match its disk"));
    }
    Ok(index)
}

/// The key of the object for backup `id` under `prefix`.
pub(crate) fn backup_key(prefix: &str, id: &str) -> Result<String> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=64).contains(&id.len()) || !id.bytes().all(allowed) {
        return Err(RepositoryError::Invalid(format!(
            "backup id {id:?} must be 1 to 64 letters, digits, hyphens or underscores"
        )));
    }
    Ok(format!("{prefix}{id}"))
}
