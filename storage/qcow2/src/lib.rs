//! Validates qcow2 disks for use as images. The CLI checks before an upload, and a member after it.
//!
//! The format is specified in QEMU's `docs/interop/qcow2.txt`. A disk that refers to another file
//! is rejected, because QEMU would open that path on the host. A truncated disk is also rejected,
//! because it would fail only once a guest reads the missing part.

mod header;
mod tables;

use novacron_protocol::ByteCount;

use header::Header;
pub use header::{DiskSummary, backing_file_name};

/// The first bytes of a qcow2 file.
pub const MAGIC: &[u8] = b"QFI\xfb";

/// Why a disk cannot be used as an image. Callers prefix the message with the disk's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDisk {
    #[error("is not qcow2")]
    NotQcow2,
    #[error("has an unsupported qcow version (expected 2 or 3)")]
    Version,
    #[error("is a qcow2 disk that has a backing file, which the hosts do not have")]
    BackingFile,
    #[error("is a qcow2 disk with an external data file, which the hosts do not have")]
    ExternalData,
    #[error("is encrypted")]
    Encrypted,
    #[error("has a truncated qcow2 header")]
    ShortHeader,
    #[error("has a qcow2 header with a size of 0")]
    Empty,
    #[error("has qcow2 tables that are damaged")]
    Damaged,
    #[error("is truncated: at least {missing} are missing after the first {len}")]
    Truncated { len: ByteCount, missing: ByteCount },
}

/// Error returned by [`inspect`].
#[derive(Debug, PartialEq, Eq)]
pub enum InspectError<E> {
    InvalidDisk(InvalidDisk),
    /// The `read_at` callback failed.
    Read(E),
}

impl<E> From<InvalidDisk> for InspectError<E> {
    fn from(invalid: InvalidDisk) -> Self {
        Self::InvalidDisk(invalid)
    }
}

/// Validates a qcow2 file of `len` bytes and returns the disk's virtual size.
///
/// `read_at` fills a buffer from a file offset. Reads stay within `len`, are at most 32 MiB each
/// and total little more than `len`. After the header, refcount table and L1 table, the read
/// offsets are ascending.
///
/// # Errors
/// If a read fails, or the disk is malformed, truncated, encrypted or refers to another file.
pub fn inspect<E>(
    len: u64,
    mut read_at: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
) -> Result<ByteCount, InspectError<E>> {
    let mut head = vec![0; len.min(header::LEN) as usize];
    read_at(0, &mut head).map_err(InspectError::Read)?;
    let header = Header::parse(&head)?;
    match tables::required_len(&header, len, read_at)?.saturating_sub(len) {
        0 => Ok(ByteCount(header.virtual_size)),
        missing => {
            Err(InvalidDisk::Truncated { len: ByteCount(len), missing: ByteCount(missing) }.into())
        }
    }
}
