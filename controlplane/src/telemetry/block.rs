//! Compresses a host's older metric reports in blocks, to save memory.

use novacron_protocol::Timestamp;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::RECORD_BYTES_MAX;
use novacron_protocol::wire::telemetry::SampleBatch;

/// A fast zstd compression level, because samples are compressed while the metric store is locked.
const ZSTD_LEVEL: i32 = 1;

/// Consecutive metric reports from one host, oldest first, in wire encoding and compressed with
/// zstd.
#[derive(Debug)]
pub(super) struct SampleBlock {
    pub(super) last: Timestamp,
    /// Number of VM metric samples in this compressed block.
    pub(super) samples: usize,
    packed: Box<[u8]>,
}

impl SampleBlock {
    /// Compresses `batches` of metric samples, which must be sorted by time. Returns `None` if
    /// `batches` is empty.
    pub(super) fn pack(batches: &[SampleBatch]) -> Option<Self> {
        let last = batches.last()?.at;
        let samples = batches.iter().map(|batch| batch.vms.len()).sum();
        let plain = codec::encode(&batches).expect("samples are plain numbers");
        let packed = zstd::bulk::compress(&plain, ZSTD_LEVEL).expect("zstd accepts any input");
        Some(Self { last, samples, packed: packed.into() })
    }

    pub(super) fn unpack(&self) -> Vec<SampleBatch> {
        let plain = zstd::decode_all(&*self.packed).expect("`pack` wrote a valid frame");
        codec::decode(&plain, RECORD_BYTES_MAX).expect("`pack` encoded these batches")
    }

    /// Returns the memory used by this block of compressed metric samples, in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.packed.len()
    }
}
