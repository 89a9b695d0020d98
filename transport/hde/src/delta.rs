//! Delta encoding against a *base*: data that the receiver already has.
//!
//! ```text
//! receiver                                   sender
//! base ──> SignatureBuilder ── signature ──> DeltaSender  <── content
//! base ──> DeltaReceiver    <── stream ─────     │
//!             └──> verified content              └ StreamEncoder: data missing from the base
//! ```
//!
//! As in rsync, the signature lists a keyed 64-bit hash of each chunk of the base. Chunks have a
//! fixed size for disk images, or are content-defined to tolerate insertions. A hash collision
//! (probability 2^-28 for two 1 GiB images) is caught by the digest of the whole content.
//!
//! Live migration streams have no digest known in advance. Their pages are deduplicated before
//! compression, and each frame is checksummed:
//!
//! ```text
//! stream ──> Deduplicator ──> StreamEncoder ──> StreamDecoder ──> DedupDecoder ──> stream
//!               └ PageFinder, ChunkIndex of the cached pages         └ DeltaBase: the cached pages
//! ```

mod chunking;
mod dedup;
mod dedup_decoder;
mod index;
mod once;
mod pages;
mod receiver;
mod sender;
mod signature;

pub use chunking::Chunking;
pub use dedup::Deduplicator;
pub use dedup_decoder::DedupDecoder;
pub use index::ChunkIndex;
pub use once::{decode_once, encode_once};
pub use pages::{PAGE_BYTES, PageFinder, StreamSegment};
pub use receiver::{DeltaBase, DeltaError, DeltaReceiver};
pub use sender::DeltaSender;
pub use signature::{BaseSignature, ChunkHasher, SignatureBuilder, SignatureError};

#[cfg(test)]
pub(crate) mod tests;
