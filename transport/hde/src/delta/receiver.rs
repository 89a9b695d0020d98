//! Rebuilds content from a delta stream and the data that the receiver already has (the base).

use std::io;

use bytes::{Buf, Bytes};
use novacron_protocol::Digest;

use crate::block::StreamError;
use crate::decoder::{DecodedPiece, StreamDecoder};

/// Data that the receiver of a delta transfer already has. The sender knows its chunk hashes and
/// sends references in place of matching chunks.
pub trait DeltaBase {
    fn len(&self) -> u64;

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Fills `content` from `offset`. The range is always within [`Self::len`].
    ///
    /// # Errors
    /// Any I/O error of the underlying storage.
    fn read_at(&self, offset: u64, content: &mut [u8]) -> io::Result<()>;

    /// Offers newly received guest pages for caching. [`DedupDecoder`](super::DedupDecoder) calls
    /// this method after verifying their checksum.
    ///
    /// An implementation may append the pages to its cache and report their hashes to the sender.
    /// The sender passes those hashes to [`ChunkIndex::extend`](super::ChunkIndex::extend) and does
    /// not send the pages again.
    fn offer(&self, _pages: &[u8]) {}
}

impl DeltaBase for Bytes {
    fn len(&self) -> u64 {
        self.remaining() as u64
    }

    fn read_at(&self, offset: u64, content: &mut [u8]) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        content.copy_from_slice(&self[start..start + content.len()]);
        Ok(())
    }
}

/// Rebuilds content from a delta stream and the receiver's existing data, and verifies the digest
/// of the result.
#[derive(Debug)]
pub struct DeltaReceiver<B> {
    receiver: StreamDecoder,
    base: B,
    hasher: blake3::Hasher,
    expected: Digest,
    /// The rest of a [`DecodedPiece`] that was too large to return from one `poll` call.
    remainder: Option<DecodedPiece>,
}

/// Error rebuilding content from a delta stream.
#[derive(Debug, thiserror::Error)]
pub enum DeltaError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The rebuilt content has the wrong digest, because of corruption, a hash collision or a
    /// change to the receiver's existing data. Retry the transfer without delta encoding.
    #[error("rebuilt content does not match the expected digest")]
    WrongDigest,
    #[error("cannot read the delta base")]
    DeltaBase(#[source] io::Error),
}

/// Maximum output of one `poll` call, in bytes, for an instruction to repeat a byte or to copy
/// existing data. Longer output is split across several calls.
const PART_BYTES: usize = 256 << 10;

impl<B: DeltaBase> DeltaReceiver<B> {
    /// Creates a receiver for content of at most `content_max` bytes with the digest `expected`.
    pub fn new(base: B, expected: Digest, content_max: u64) -> Self {
        Self {
            receiver: StreamDecoder::with_base(content_max, base.len()),
            base,
            hasher: blake3::Hasher::new(),
            expected,
            remainder: None,
        }
    }

    /// Appends received bytes to the input buffer.
    pub fn push(&mut self, bytes: Bytes) {
        self.receiver.push(bytes);
    }

    /// Returns the next part of the rebuilt content, or `None` if more input is needed.
    ///
    /// # Errors
    /// [`DeltaError`] if the stream is invalid or the receiver's existing data cannot be read.
    pub fn poll(&mut self) -> Result<Option<Bytes>, DeltaError> {
        let piece = match self.remainder.take() {
            Some(piece) => piece,
            None => match self.receiver.poll()? {
                Some(piece) => piece,
                None => return Ok(None),
            },
        };
        let content = match piece {
            DecodedPiece::Bytes(bytes) => bytes,
            DecodedPiece::Fill { len, byte } => {
                let part = len.min(PART_BYTES);
                self.remainder =
                    (len > part).then_some(DecodedPiece::Fill { len: len - part, byte });
                Bytes::from(vec![byte; part])
            }
            DecodedPiece::Copy { len, offset } => {
                let part = len.min(PART_BYTES);
                let rest = DecodedPiece::Copy { len: len - part, offset: offset + part as u64 };
                self.remainder = (len > part).then_some(rest);
                let mut content = vec![0; part];
                self.base.read_at(offset, &mut content).map_err(DeltaError::DeltaBase)?;
                content.into()
            }
        };
        self.hasher.update(&content);
        Ok(Some(content))
    }

    /// Verifies the content and returns its length. Do not trust the content before this succeeds.
    ///
    /// # Errors
    /// [`DeltaError`] if the stream is truncated or the digest does not match.
    pub fn finish(&self) -> Result<u64, DeltaError> {
        let len = self.receiver.finish()?;
        let found = Digest(*self.hasher.finalize().as_bytes());
        if found == self.expected && self.remainder.is_none() {
            Ok(len)
        } else {
            Err(DeltaError::WrongDigest)
        }
    }
}
