//! Whether a qcow2 disk can be an image: the command asks before it uploads one, and a member before it takes one.
//!
//! The format is that of `docs/interop/qcow2.txt` of QEMU. A disk that refers to another file is unfit, for QEMU would open
//! that file on the host, whatever it is there. So is one that was cut off: it has a whole header, and breaks under its
//! guests.

mod header;
mod tables;

use novacron_protocol::ByteCount;

use header::Header;

/// What a qcow2 disk begins with.
pub const MAGIC: &[u8] = b"QFI\xfb";

/// Why a disk cannot be an image. Its text follows the disk's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    #[error("is not qcow2")]
    NotQcow2,
    #[error("is a qcow disk of a version other than 2 and 3")]
    Version,
    #[error("has a backing file, which the hosts do not have")]
    BackingFile,
    #[error("keeps its data in another file, which the hosts do not have")]
    ExternalData,
    #[error("is encrypted")]
    Encrypted,
    #[error("ends within its qcow2 header")]
    ShortHeader,
    #[error("has a qcow2 header with a size of 0")]
    Empty,
    #[error("has qcow2 tables that are damaged")]
    Damaged,
    #[error("is truncated: at least {missing} are missing behind its {len}")]
    Truncated { len: ByteCount, missing: ByteCount },
}

/// Why [`inspect`] gives no size.
#[derive(Debug, PartialEq, Eq)]
pub enum Error<E> {
    Unfit(Unfit),
    /// What its reader said.
    Read(E),
}

impl<E> From<Unfit> for Error<E> {
    fn from(unfit: Unfit) -> Self {
        Self::Unfit(unfit)
    }
}

/// The size that a guest sees of the disk in a file of `len` bytes.
///
/// `read_at` fills a buffer from an offset. It is asked for nothing beyond `len`, for at most 32 MiB at once and little more
/// than `len` in all, and after the first three times in ascending order.
pub fn inspect<E>(
    len: u64,
    mut read_at: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
) -> Result<ByteCount, Error<E>> {
    let mut head = vec![0; len.min(header::LEN) as usize];
    read_at(0, &mut head).map_err(Error::Read)?;
    let header = Header::parse(&head)?;
    match tables::needed(&header, len, read_at)?.saturating_sub(len) {
        0 => Ok(ByteCount(header.virtual_size)),
        missing => {
            Err(Unfit::Truncated { len: ByteCount(len), missing: ByteCount(missing) }.into())
        }
    }
}
