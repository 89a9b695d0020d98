//! Messages between the worker and its client, in bincode.
//!
//! The client sends a [`WorkerTask`], and then, to read files, one query at a time.

use std::io::{self, Read, Write};

use bincode::{Decode, Encode};
use novacron_protocol::backup::files::FileReply;

/// The first message to a worker.
#[derive(Debug, Encode, Decode)]
pub(crate) enum WorkerTask {
    Read(ReaderDisk),
    Convert(Conversion),
}

/// A guest that is to get virtio drivers.
#[derive(Debug, Clone, Encode, Decode)]
pub struct Conversion {
    /// The NBD URIs of its writable disks, in order.
    pub disks: Vec<String>,
    /// The NBD URI of the virtio-win CD.
    pub drivers: Option<String>,
    pub is_uefi: bool,
    /// Whether KVM is known to work on this host. Otherwise the worker's VM is emulated.
    pub uses_kvm: bool,
}

/// A worker's progress with a [`Conversion`].
#[derive(Debug, Encode, Decode)]
pub(crate) enum ConversionStage {
    /// The disks are unchanged until here.
    Writing,
    Finished(Result<(), String>),
}

/// The disk whose files are read, and how to run the worker's VM.
#[derive(Debug, Clone, Encode, Decode)]
pub struct ReaderDisk {
    /// The path or NBD URI of a raw disk, which is never written to.
    pub uri: String,
    /// Whether KVM is known to work on this host. Otherwise the VM is emulated.
    pub uses_kvm: bool,
}

/// The unit in which the worker sends content.
pub(crate) const BLOCK_BYTES: usize = 64 << 10;
const MESSAGE_BYTES_MAX: usize = 512 << 10;

/// Why a path cannot be listed or read.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum FileError {
    #[error("{0} does not exist in the backup")]
    NotFound(String),
    /// Linux cannot mount or read the path, or it has the wrong type.
    #[error("{0}")]
    Unreadable(String),
    /// The kernel has logged this line about the file system.
    #[error("the file system is damaged: {0}")]
    Damaged(String),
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

/// A message from the worker, which the client does not trust.
#[derive(Debug, Encode, Decode)]
pub enum WorkerMessage {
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
