//! Listing and reading single files of a backup.
//!
//! A backup is one tree with paths of the form `/DISK/VOLUME/PATH`. A volume is a partition
//! (`part1`), an LVM logical volume (`GROUP-NAME`), or a disk without partitions (`whole`).

use std::time::Duration;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::repository::RepositoryAccess;
use crate::{Digest, Name, ObjectId};

/// Longest path, as in Linux.
pub const FILE_PATH_BYTES_MAX: usize = 4096;
/// Most entries in one [`FileListing`].
pub const FILES_PER_PAGE_MAX: usize = 200;
/// Time that a host may read from a repository without producing any output.
pub const FILE_QUERY_TIMEOUT: Duration = Duration::from_secs(300);

/// Asks a host to answer `query` from one disk of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct BackupFileRequest {
    pub repository: RepositoryAccess,
    pub manifest: ObjectId,
    /// The digest that the manifest must have, if it is known.
    pub digest: Option<Digest>,
    pub disk: Name,
    pub query: FileQuery,
}

/// A request for one path on a disk, of the form `VOLUME/PATH`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct FileQuery {
    pub path: String,
    pub action: FileAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum FileAction {
    /// Lists a directory without its first `offset` entries.
    List { offset: u32 },
    /// Reads a file, or a directory as a tar archive.
    Read,
}

/// The response to a [`FileQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum FileReply {
    Listing(FileListing),
    /// The file's content follows.
    File {
        size_bytes: u64,
    },
    /// A GNU tar archive of the directory follows.
    Archive,
}

/// One page of a directory in a backup, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FileListing {
    pub items: Vec<FileEntry>,
    /// Number of entries on all pages.
    pub total: usize,
}

/// A disk, volume, directory or file in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FileEntry {
    /// Bytes that are not UTF-8 appear as U+FFFD.
    pub name: String,
    pub kind: FileKind,
    pub size_bytes: u64,
    /// Time of the last modification in seconds since 1970, if known.
    pub modified_s: Option<u64>,
    /// A volume's file system, a link's target, or the reason why the entry is unreadable.
    pub detail: String,
}

/// The type of an entry in a backup. Disks, volumes and directories can be listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[derive(strum::Display, utoipa::ToSchema)]
#[strum(serialize_all = "snake_case")]
pub enum FileKind {
    Disk,
    Volume,
    Directory,
    File,
    Symlink,
    Unreadable,
}

impl FileKind {
    pub const fn has_children(self) -> bool {
        matches!(self, Self::Disk | Self::Volume | Self::Directory)
    }
}
