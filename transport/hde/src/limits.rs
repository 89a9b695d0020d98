//! Size and memory limits of compressed streams.

/// Maximum uncompressed block size. Larger blocks are rejected before memory is allocated.
pub const BLOCK_BYTES_MAX: usize = 4 << 20;
/// Maximum compressed size of a block. Larger payloads are rejected.
pub const PAYLOAD_BYTES_MAX: usize = BLOCK_BYTES_MAX + PAYLOAD_OVERHEAD_BYTES;
/// Maximum bytes by which zstd may enlarge an incompressible block.
pub const PAYLOAD_OVERHEAD_BYTES: usize = 1 << 10;
/// Capacity of the encoder's input buffer: two blocks. [`crate::StreamEncoder::push`] fails beyond
/// it.
pub const PENDING_BYTES_MAX: usize = 2 * BLOCK_BYTES_MAX;
/// Compression pauses when this many compressed bytes are waiting to be sent. Sending them takes
/// one second at 64 Mbit/s. The link thus stays busy while a slow zstd level compresses the next
/// block.
pub const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Memory limit of one compressor. Levels that need more are not used.
pub const COMPRESSOR_BYTES_MAX: usize = 72 << 20;
/// Base-2 logarithm of the largest zstd window (8 MiB). Decoders reject larger windows.
pub const WINDOW_LOG_MAX: u32 = 23;
/// Memory limit of one stream decoder. It covers one compressed block, one decompressed block, and
/// zstd's window and tables.
pub const RECEIVER_BYTES_MAX: usize = 2 * BLOCK_BYTES_MAX + (1 << WINDOW_LOG_MAX) + (1 << 20);

/// Maximum number of hashes with which the receiver of a delta transfer describes its existing
/// data.
///
/// This many hashes take 32 MiB. At one hash per 4 KiB page, they cover 16 GiB. Larger data must be
/// hashed in larger chunks, or is only partly deduplicated.
pub const SIGNATURE_HASHES_MAX: usize = 4 << 20;
/// Maximum number of newly cached pages that a receiver may report during a transfer. This equals 1
/// GiB of pages. The sender needs 9 MB of memory to index their hashes.
pub const EXTENSION_PAGES_MAX: usize = 256 << 10;
/// Maximum size of the list of chunk hashes that the receiver of a delta transfer sends. Each chunk
/// takes at most 12 bytes: its hash and its length.
pub const SIGNATURE_BYTES_MAX: usize = 64 + 12 * SIGNATURE_HASHES_MAX;
/// Maximum decoded size of one frame of a deduplicated migration stream. The decoder buffers a
/// whole frame to verify its checksum. It rejects larger frames before allocating memory.
pub const DEDUP_FRAME_BYTES_MAX: usize = 1 << 20;
