//! Messages between the worker and its parent, in bincode.

use std::io::{self, Read, Write};

use bincode::{Decode, Encode};
use novacron_protocol::backup::files::{FileQuery, FileReply};

/// The unit in which the worker reads the disk and sends content.
pub(crate) const BLOCK_BYTES: usize = 64 << 10;
const MESSAGE_BYTES_MAX: usize = 512 << 10;

/// Why a path cannot be listed or read.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum FileError {
    #[error("{0} does not exist in the backup")]
    NotFound(String),
    /// The file system is damaged or uses an unsupported feature, or the path has the wrong type.
    #[error("{0}")]
    Unreadable(String),
    #[error("cannot read the disk: {0}")]
    Disk(String),
    #[error("the file system reader failed: {0}")]
    Worker(String),
    #[error("the receiver stopped reading")]
    Abandoned,
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error.to_string())
    }
}

/// The parent's only message. After it, the parent sends the blocks that the worker asks for.
#[derive(Debug, Encode, Decode)]
pub(crate) struct WorkerTask {
    pub(crate) disk_bytes: u64,
    pub(crate) query: FileQuery,
}

/// A message from the worker, which the parent does not trust.
#[derive(Debug, Encode, Decode)]
pub enum WorkerMessage {
    /// Asks for the 64 KiB at a byte offset, padded with zeros at the end of the disk.
    ReadBlock {
        offset: u64,
    },
    Reply(FileReply),
    Content(Vec<u8>),
    Finished(Result<(), FileError>),
}

impl WorkerMessage {
    /// Reads one message.
    ///
    /// # Errors
    /// If the message is malformed, incomplete or larger than 512 KiB.
    pub fn read(input: &mut impl Read) -> io::Result<Self> {
        receive(input)
    }
}

pub(crate) fn receive<T: Decode<()>>(input: &mut impl Read) -> io::Result<T> {
    let config = bincode::config::standard().with_limit::<MESSAGE_BYTES_MAX>();
    bincode::decode_from_std_read(input, config).map_err(|error| match error {
        bincode::error::DecodeError::Io { inner, .. } => inner,
        other => io::Error::other(other),
    })
}

pub(crate) fn send(mut output: impl Write, message: &impl Encode) -> io::Result<()> {
    let bytes = bincode::encode_to_vec(message, bincode::config::standard());
    output.write_all(&bytes.map_err(io::Error::other)?)?;
    output.flush()
}
