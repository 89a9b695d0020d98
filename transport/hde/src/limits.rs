//! Every bound of a coded exchange, with what happens there.

/// Content of one block: what a receiver must be ready to expand at once. A block that declares
/// more is refused before anything is reserved.
pub const BLOCK_BYTES_MAX: usize = 4 << 20;
/// Bytes on the wire for one block. A longer payload is never made, and is refused.
pub const PAYLOAD_BYTES_MAX: usize = BLOCK_BYTES_MAX + PAYLOAD_MORE_BYTES;
/// So much longer than its content a zstd payload may be: one that did not shrink, in the middle of a stream.
pub const PAYLOAD_MORE_BYTES: usize = 1 << 10;
/// Content that a sender holds before it is coded: the block being planned, and the next. At the
/// bound [`crate::Sender::wants`] is 0; a push beyond it is refused.
pub const PENDING_BYTES_MAX: usize = 2 * BLOCK_BYTES_MAX;
/// Coded bytes that may wait for the link; then coding waits. One second of a 64 Mbit/s link, and
/// enough that slow levels have time to work.
pub const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Memory of one compressor. Levels that
/// would take more are not used.
pub const COMPRESSOR_BYTES_MAX: usize = 72 << 20;
/// How far back a zstd stream refers, as a power of two: 8 MiB. A receiver refuses one that wants more.
pub const WINDOW_LOG_MAX: u32 = 23;
/// Memory of one receiver: a payload as it comes in, the block it becomes, zstd's window and its tables.
pub const RECEIVER_BYTES_MAX: usize = 2 * BLOCK_BYTES_MAX + (1 << WINDOW_LOG_MAX) + (1 << 20);

/// Hashes in one signature of a base: 32 MiB of them, for the pages of a guest of 16 GiB. A larger base is
/// cut into larger pieces, or has a part that nobody refers to.
pub const SIGNATURE_HASHES_MAX: usize = 4 << 20;
/// Pages that a base may gain after it was signed: 1 GiB of them, for which a sender needs 9 MB of memory.
pub const SUPPLEMENT_PAGES_MAX: usize = 256 << 10;
/// Longest signature: one whose pieces differ in length.
pub const SIGNATURE_BYTES_MAX: usize = 64 + 12 * SIGNATURE_HASHES_MAX;
/// Content in one part of an abridged stream, which is held until it was checked. A part that declares more is
/// refused before anything is reserved.
pub const PART_BYTES_MAX: usize = 1 << 20;

/// VMs in one coded batch of samples: those of the fullest host. A batch of more is refused.
pub const BATCH_VMS_MAX: usize = novacron_protocol::limits::VMS_PER_HOST_MAX;
