//! Snapshots: the state as LZ4-compressed CBOR in a checksummed record.
//!
//! CBOR tags fields by name, so a new field with a default needs no new snapshot version.

use std::fmt;
use std::io::{self, BufWriter, Read as _, Write};

use lz4_flex::frame::{FrameDecoder, FrameEncoder};
use novacron_protocol::encoding::codec::CodecError;
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::encoding::tagged;
use novacron_protocol::limits::RECORD_BYTES_MAX;

use super::State;

/// The version of the snapshot format.
pub const SNAPSHOT_VERSION: u16 = 1;

/// Size of the buffer that batches the encoder's small writes for the compressor.
const BUFFER_BYTES: usize = 64 << 10;

impl State {
    /// Encodes the state as a snapshot.
    ///
    /// # Errors
    /// [`CodecError::TooLong`] if the uncompressed state exceeds [`RECORD_BYTES_MAX`].
    pub fn to_snapshot(&self) -> Result<Vec<u8>, CodecError> {
        self.to_snapshot_with_pauses(|| ())
    }

    /// Encodes the state as a snapshot, and calls `pause` every 64 KiB to yield the CPU.
    ///
    /// # Errors
    /// [`CodecError::TooLong`] if the uncompressed state exceeds [`RECORD_BYTES_MAX`].
    pub fn to_snapshot_with_pauses(&self, pause: fn()) -> Result<Vec<u8>, CodecError> {
        record::encode_with(SNAPSHOT_VERSION, |out| {
            let encoder = CountingWriter { inner: FrameEncoder::new(out), len: 0, pause };
            let mut buffer = BufWriter::with_capacity(BUFFER_BYTES, encoder);
            tagged::encode_into(self, &mut buffer)?;
            let encoder = buffer.into_inner().map_err(malformed)?;
            if encoder.len > RECORD_BYTES_MAX {
                return Err(CodecError::TooLong { len: encoder.len, max: RECORD_BYTES_MAX });
            }
            encoder.inner.finish().map(drop).map_err(malformed)
        })
    }

    /// Decodes a snapshot and rebuilds all indexes.
    ///
    /// # Errors
    /// If `bytes` is corrupt or has an unsupported format.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Self, RecordError> {
        let (_, payload) = record::verify(SNAPSHOT_VERSION, bytes)?;
        let mut cbor = Vec::new();
        let decoder = FrameDecoder::new(payload);
        decoder.take(RECORD_BYTES_MAX as u64).read_to_end(&mut cbor).map_err(malformed)?;
        Ok(tagged::decode(&cbor, RECORD_BYTES_MAX)?)
    }
}

/// A writer that counts the bytes written. After each write it calls the `pause` callback, which
/// can yield the CPU to other threads.
struct CountingWriter<W> {
    inner: W,
    len: usize,
    pause: fn(),
}

impl<W: Write> Write for CountingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.len += written;
        (self.pause)();
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

fn malformed(error: impl fmt::Display) -> CodecError {
    CodecError::Malformed { type_name: "snapshot", detail: error.to_string() }
}
