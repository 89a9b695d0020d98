//! Content as references to what the peer has, and the rest coded.
//!
//! ```text
//! receiver                                   sender
//! base ──> SignatureBuilder ── signature ──> DeltaSender  <── content
//! base ──> DeltaReceiver    <── stream ─────     │
//!             └──> content, checked              └ Sender: what the base does not have
//! ```
//! The signature lists a keyed hash of each piece of the base, 8 bytes of BLAKE3. Pieces are blocks
//! of one length, for images whose layout stays, or cut by content, for what moves. A hash that two
//! pieces share by chance (1 in 2^28 for two images of 1 GiB) makes wrong content, never silently:
//! the receiver knows the digest of the whole.
//!
//! What hypervisors send of a guest has no end to wait for and no digest to check it by. There pages that the
//! peer has are named before the rest is coded, and checked as they come:
//!
//! ```text
//! stream ──> Abridger ──> Sender ──> wire ──> Receiver ──> Restorer ──> stream
//!               └ PageFinder, Index of the peer's pages        └ Base: those pages
//! ```

mod abridge;
mod cut;
mod index;
mod once;
mod pages;
mod receiver;
mod restore;
mod sender;
mod signature;

pub use abridge::Abridger;
pub use cut::Cut;
pub use index::Index;
pub use once::{decode_once, encode_once};
pub use pages::{PAGE_BYTES, PageFinder, Part};
pub use receiver::{Base, DeltaError, DeltaReceiver};
pub use restore::Restorer;
pub use sender::DeltaSender;
pub use signature::{PieceHasher, Signature, SignatureBuilder, SignatureError};

#[cfg(test)]
pub(crate) mod tests;
