//! Packs: immutable objects that hold blobs and end with a table of contents.

use bincode::{Decode, Encode};

use super::encoding::{decode, encode};
use super::key::{BlobId, Cipher};
use super::layout::MAX_BLOB_BYTES;
use crate::error::{RepositoryError, Result};

pub(crate) const PACKS: &str = "packs/";
pub(crate) const MARKS: &str = "marks/";
pub(crate) const MAX_PACK_BLOBS: usize = 4_096;
/// Each compaction at least halves a pack, so there is nothing to gain after so many.
const COMPACTIONS_MAX: u8 = 5;
/// The id that the table of a compacted pack has for each blob that was left out.
pub(crate) const GAP: BlobId = [0; 32];
const MAX_TABLE_BYTES: u64 = 64 + 36 * MAX_PACK_BLOBS as u64;

/// The name of a pack. No name is ever used twice.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub(crate) struct PackId {
    /// Hash of the backup's group, so that a backup lists only a small part of the repository.
    pub(crate) group: u64,
    /// Hash of the parent backup's id, which all attempts at one backup share.
    pub(crate) parent: u32,
    /// The segment of the first blob, counted over all disks of the backup.
    pub(crate) segment: u32,
    pub(crate) random: u64,
}

impl PackId {
    pub(crate) fn key(self) -> String {
        format!("{PACKS}{}", self.name())
    }

    /// The keys of the original and of its compacted forms, which have only the blobs that are in use.
    /// Each is written before the previous one is deleted, so a search in this order finds the data.
    pub(crate) fn keys(self) -> impl Iterator<Item = String> {
        let compacted = (1..=COMPACTIONS_MAX).map(move |count| format!("{}.{count}", self.key()));
        [self.key()].into_iter().chain(compacted)
    }

    pub(crate) fn from_compacted_key(key: &str) -> Option<Self> {
        Self::from_key(key.split_once('.')?.0).filter(|pack| pack.keys().any(|own| own == key))
    }

    pub(crate) fn from_key(key: &str) -> Option<Self> {
        Self::from_name(key.strip_prefix(PACKS)?)
    }

    fn name(self) -> String {
        let Self { group, parent, segment, random } = self;
        format!("{group:016x}/{parent:08x}-{segment:08x}-{random:016x}")
    }

    fn from_name(name: &str) -> Option<Self> {
        let mut fields = name.split(['/', '-']);
        let mut next = || u64::from_str_radix(fields.next()?, 16).ok();
        let (group, parent, segment) = (next()?, next()? as u32, next()? as u32);
        Some(Self { group, parent, segment, random: next()? }).filter(|id| id.name() == name)
    }
}

/// An empty object that tells new backups not to use a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mark {
    /// Backups referred to little or none of the pack. Backups that are already running may still commit with it.
    Unused,
    /// A prune may delete or compact the pack at any time. Stays until the pack is gone.
    Deleting,
    /// A reader found the pack corrupt or missing.
    Damaged,
}

impl Mark {
    pub(crate) fn key(self, pack: PackId) -> String {
        format!("{MARKS}{}.{}", pack.name(), self.suffix())
    }

    pub(crate) fn parse(key: &str) -> Option<(PackId, Self)> {
        let (name, suffix) = key.strip_prefix(MARKS)?.split_once('.')?;
        let mut marks = [Self::Unused, Self::Deleting, Self::Damaged].into_iter();
        PackId::from_name(name).zip(marks.find(|mark| mark.suffix() == suffix))
    }

    fn suffix(self) -> &'static str {
        match self {
            Self::Unused => "unused",
            Self::Deleting => "deleting",
            Self::Damaged => "damaged",
        }
    }
}

/// The bytes of a pack that hold one sealed blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct BlobLocation {
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct BlobRef {
    pub(crate) id: BlobId,
    pub(crate) location: BlobLocation,
}

impl BlobRef {
    pub(crate) fn is_valid(&self) -> bool {
        let BlobLocation { offset, length, .. } = self.location;
        offset < 1 << 30 && (1..2 * MAX_BLOB_BYTES).contains(&(length as usize))
    }

    pub(crate) fn damaged(&self, problem: &str) -> RepositoryError {
        let BlobLocation { pack, offset, .. } = self.location;
        RepositoryError::damaged(&pack.key(), format!("the blob at offset {offset} {problem}"))
    }
}

/// The id and sealed length of each blob, in the order of the pack.
pub(crate) type PackTable = Vec<(BlobId, u32)>;

/// Completes a pack whose blobs are in `bytes`.
pub(crate) fn append_table(cipher: &Cipher, pack: PackId, table: &PackTable, bytes: &mut Vec<u8>) {
    let mut sealed = encode(table);
    cipher.seal(pack.key().as_bytes(), &mut sealed);
    bytes.extend_from_slice(&sealed);
    bytes.extend_from_slice(&(sealed.len() as u32).to_le_bytes());
}

/// Reads the table of a pack of `size` bytes through `read(offset, length)`.
pub(crate) fn read_table(
    cipher: &Cipher,
    pack: PackId,
    size: u64,
    read: impl Fn(u64, usize) -> Result<Vec<u8>>,
) -> Result<Vec<BlobRef>> {
    let key = pack.key();
    let damaged = || RepositoryError::damaged(&key, "its table of contents fails authentication");
    let end = size.checked_sub(4).ok_or_else(damaged)?;
    let length = u64::from(u32::from_le_bytes(read(end, 4)?.try_into().map_err(|_| damaged())?));
    if !(1..=end.min(MAX_TABLE_BYTES)).contains(&length) {
        return Err(damaged());
    }
    let mut sealed = read(end - length, length as usize)?;
    parse_table(pack, cipher.open(key.as_bytes(), &mut sealed).ok_or_else(damaged)?)
}

pub(crate) fn parse_table(pack: PackId, bytes: &[u8]) -> Result<Vec<BlobRef>> {
    let mut offset = 0;
    let mut blobs = Vec::new();
    for (id, length) in decode::<PackTable>(&pack.key(), bytes)? {
        let blob = BlobRef { id, location: BlobLocation { pack, offset, length } };
        if !blob.is_valid() {
            return Err(blob.damaged("is out of range"));
        }
        offset += length;
        blobs.push(blob);
    }
    Ok(blobs)
}

/// Pairs each blob that a pack holds with the length of the gaps before it.
pub(crate) fn stored_blobs(table: &[BlobRef]) -> impl Iterator<Item = (&BlobRef, u32)> {
    let mut gap_bytes = 0;
    table.iter().filter_map(move |blob| {
        if blob.id == GAP {
            gap_bytes += blob.location.length;
        }
        (blob.id != GAP).then_some((blob, gap_bytes))
    })
}
