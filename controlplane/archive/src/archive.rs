//! Contents and entry order of the tar archive inside a backup.
//!
//! The manifest, `about.json`, comes first and describes the remaining entries, so a reader can
//! detect missing ones.

use std::fmt;
use std::io::{self, Read};
use std::str::FromStr;

use novacron_protocol::cluster::ClusterCounts;
use novacron_protocol::{ByteCount, ClusterId, Digest, LogIndex, Name, UtcTime};
use serde::{Deserialize, Serialize};

use crate::error::BackupError;

/// Size of a tar block. Headers take one block, and contents are padded to a whole number of them.
const BLOCK_BYTES: usize = 512;
/// A tar archive ends with two blocks of zeros.
const END_BYTES: usize = 2 * BLOCK_BYTES;
/// Newest version of the backup format that this release writes and reads.
pub const FORMAT: u32 = 1;
/// Size limit for the backup's manifest, `about.json`, which is typically 600 bytes.
const ABOUT_BYTES_MAX: u64 = 64 << 10;

/// Backup metadata, stored as `about.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupManifest {
    pub format: u32,
    /// NovaCron version of the control-plane member that took the backup.
    pub release: String,
    pub cluster: ClusterId,
    pub name: Name,
    pub taken_at: UtcTime,
    /// Earliest Raft log index to which this backup can restore the cluster.
    pub first_index: LogIndex,
    /// Index of the last Raft log entry in the backup. This is the latest possible restore point.
    pub last_index: LogIndex,
    /// Numbers of hosts, VMs and other resources in the cluster at Raft log index `last_index`.
    pub counts: ClusterCounts,
    pub images: ImageInclusion,
    /// Number of image blobs in the archive.
    pub blobs: u64,
    pub blob_bytes: ByteCount,
}

/// Whether a backup includes image data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImageInclusion {
    Included,
    LeftOut,
}

/// A file in the archive. Variants are declared in archive order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ArchiveEntry {
    About,
    /// The cluster CA: certificate and key.
    Authority,
    /// The Raft snapshot of the cluster state, with a checksum. The `first_index` field of the
    /// backup's metadata gives the snapshot's log index.
    State,
    /// The Raft log entries that follow the backup's snapshot, with a checksum.
    Log,
    /// The root keys from the member's key file. Absent if it has none.
    RootKeys,
    /// One zstd-compressed chunk or manifest of a VM image. The archive stores these blobs in
    /// digest order.
    Blob(Digest),
}

impl ArchiveEntry {
    /// Returns the tar header for `size` bytes of content.
    pub fn begin(self, size: u64, at: UtcTime) -> [u8; BLOCK_BYTES] {
        let mut header = tar::Header::new_gnu();
        header.set_path(self.to_string()).expect("entry names are short relative paths");
        header.set_size(size);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(at.0.0 / 1000);
        header.set_cksum();
        *header.as_bytes()
    }

    /// Returns the zero bytes that pad a tar entry of `size` bytes to a whole block.
    pub fn end(size: u64) -> &'static [u8] {
        &ZEROS[..padding(size)]
    }

    /// Returns the end-of-archive marker.
    pub fn end_of_all() -> &'static [u8] {
        &ZEROS
    }
}

static ZEROS: [u8; END_BYTES] = [0; END_BYTES];

impl fmt::Display for ArchiveEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::About => f.write_str("about.json"),
            Self::Authority => f.write_str("authority.pem"),
            Self::State => f.write_str("state"),
            Self::Log => f.write_str("log"),
            Self::RootKeys => f.write_str("secrets.key"),
            Self::Blob(digest) => write!(f, "blobs/{digest}"),
        }
    }
}

impl FromStr for ArchiveEntry {
    type Err = BackupError;

    fn from_str(name: &str) -> Result<Self, BackupError> {
        let unknown = || BackupError::Malformed(format!("unexpected archive entry {name:?}"));
        Ok(match name {
            "about.json" => Self::About,
            "authority.pem" => Self::Authority,
            "state" => Self::State,
            "log" => Self::Log,
            "secrets.key" => Self::RootKeys,
            _ => {
                let digest = name.strip_prefix("blobs/").ok_or_else(unknown)?;
                Self::Blob(digest.parse().map_err(|_| unknown())?)
            }
        })
    }
}

/// Streaming archive reader. Its `Read` implementation yields the content of the current entry.
#[derive(Debug)]
pub struct Archive<R> {
    input: R,
    about: BackupManifest,
    /// The archive entry being read. `left` counts its unread content bytes, and `padding` the zero
    /// bytes after them.
    part: ArchiveEntry,
    left: u64,
    padding: usize,
    blobs: u64,
}

impl<R: Read> Archive<R> {
    /// Opens a backup archive and reads its manifest, `about.json`.
    ///
    /// # Errors
    /// If the manifest is missing, malformed or has a newer format.
    pub fn open(mut input: R) -> Result<Self, BackupError> {
        let (part, size) =
            read_header(&mut input)?.ok_or(BackupError::NotABackup("the archive is empty"))?;
        if part != ArchiveEntry::About || size > ABOUT_BYTES_MAX {
            return Err(BackupError::NotABackup("the archive has no manifest"));
        }
        let mut text = Vec::new();
        (&mut input).take(size).read_to_end(&mut text)?;
        let about = parse_about(&text)?;
        let padding = padding(size);
        Ok(Self { input, about, part, left: 0, padding, blobs: 0 })
    }

    pub fn about(&self) -> &BackupManifest {
        &self.about
    }

    /// Returns the number of unread bytes in the current entry.
    pub fn left(&self) -> u64 {
        self.left
    }

    /// Advances to the next entry. Returns `None` at the end of a complete archive.
    ///
    /// # Errors
    /// If entries are missing, out of order or unreadable.
    pub fn next_part(&mut self) -> Result<Option<ArchiveEntry>, BackupError> {
        io::copy(self, &mut io::sink())?;
        self.input.read_exact(&mut [0; BLOCK_BYTES][..self.padding]).map_err(map_eof)?;
        let Some((part, size)) = read_header(&mut self.input)? else {
            return self.finish().map(|()| None);
        };
        let follows = match (self.part, part) {
            (ArchiveEntry::About, ArchiveEntry::Authority) => true,
            (ArchiveEntry::Authority, ArchiveEntry::State)
            | (ArchiveEntry::State, ArchiveEntry::Log) => true,
            (ArchiveEntry::Log, ArchiveEntry::RootKeys)
            | (ArchiveEntry::Log | ArchiveEntry::RootKeys, ArchiveEntry::Blob(_)) => true,
            (ArchiveEntry::Blob(before), ArchiveEntry::Blob(next)) => before < next,
            _ => false,
        };
        if !follows {
            return Err(BackupError::Malformed(format!("{part} comes after {}", self.part)));
        }
        self.blobs += u64::from(matches!(part, ArchiveEntry::Blob(_)));
        (self.part, self.left, self.padding) = (part, size, padding(size));
        Ok(Some(part))
    }

    fn finish(&mut self) -> Result<(), BackupError> {
        if self.part < ArchiveEntry::Log || self.blobs != self.about.blobs {
            let (found, expected) = (self.blobs, self.about.blobs);
            let reason =
                format!("the archive ends after {}, with {found} of {expected} blobs", self.part);
            return Err(BackupError::Malformed(reason));
        }
        // Read to EOF, because age only detects truncation at the end of the file.
        let mut rest = Vec::new();
        (&mut self.input).take(END_BYTES as u64).read_to_end(&mut rest)?;
        match rest.len() == END_BYTES - BLOCK_BYTES && rest.iter().all(|byte| *byte == 0) {
            true => Ok(()),
            false => Err(BackupError::Malformed("invalid end-of-archive marker".to_owned())),
        }
    }
}

impl<R: Read> Read for Archive<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = out.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        if len == 0 {
            return Ok(0);
        }
        let read = self.input.read(&mut out[..len])?;
        if read == 0 {
            return Err(BackupError::Malformed(format!(
                "the archive is truncated within {}",
                self.part
            ))
            .into());
        }
        self.left -= read as u64;
        Ok(read)
    }
}

fn read_header(input: &mut impl Read) -> Result<Option<(ArchiveEntry, u64)>, BackupError> {
    let mut block = [0; BLOCK_BYTES];
    input.read_exact(&mut block).map_err(map_eof)?;
    if block == [0; BLOCK_BYTES] {
        return Ok(None);
    }
    // Use the `tar` crate to parse only this header, and keep control of `input`. The crate would
    // stop reading at tar's end marker. A truncated backup is detected only if the encrypted file
    // is read to its end.
    let malformed = |_| BackupError::Malformed("invalid tar header".to_owned());
    let mut archive = tar::Archive::new(&block[..]);
    let entry = archive.entries()?.raw(true).next().transpose().map_err(malformed)?;
    let file = entry.filter(|entry| entry.header().entry_type().is_file());
    let file = file.ok_or(BackupError::NotABackup("an archive entry is not a regular file"))?;
    Ok(Some((String::from_utf8_lossy(&file.path_bytes()).parse()?, file.size())))
}

/// Returns the number of zero bytes that pad a tar entry of `size` bytes to a whole block.
fn padding(size: u64) -> usize {
    (size.wrapping_neg() % BLOCK_BYTES as u64) as usize
}

/// Reports an unexpected EOF as a truncated archive.
fn map_eof(error: io::Error) -> BackupError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            BackupError::Malformed("the archive is truncated".to_owned())
        }
        _ => error.into(),
    }
}

/// Parses the backup manifest. The format version is checked first, because a newer format may
/// change all other fields.
fn parse_about(text: &[u8]) -> Result<BackupManifest, BackupError> {
    #[derive(Deserialize)]
    struct Version {
        format: u32,
    }
    let malformed =
        |error: serde_json::Error| BackupError::Malformed(format!("about.json: {error}"));
    let Version { format } = serde_json::from_slice(text).map_err(malformed)?;
    if format > FORMAT {
        return Err(BackupError::TooNew { found: format, supported: FORMAT });
    }
    serde_json::from_slice(text).map_err(malformed)
}
