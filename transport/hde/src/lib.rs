//! HDE, hierarchical data exchange: deduplication and adaptive compression that minimize transfer
//! time for the available bandwidth and CPU.
//!
//! ```text
//! content ──> StreamEncoder ──> EncodeJob ──> EncodedBlock ──> wire ──> StreamDecoder
//!               │ skips data that the peer has (delta)
//!               │ detects runs and incompressible data (probe)
//!               └ selects a codec for the link and CPU speed (planner)
//! samples ──> telemetry::BatchEncoder ──> bytes ──> telemetry::BatchDecoder
//! ```
//!
//! The crate uses no clock, I/O or randomness. The caller measures and reports the CPU time of each
//! job and the link's bandwidth.
//!
//! Migrations use a [`StreamEncoder`], which adapts to the data as it goes. Image chunks use
//! [`delta::encode_once`] with built-in codec estimates.

mod block;
mod choice;
pub mod delta;
mod estimate;
pub mod limits;
mod planner;
mod probe;
mod receiver;
mod rivalry;
mod rope;
mod sender;
pub mod telemetry;
mod work;

pub use block::{IntegrityMode, StreamError};
pub use choice::Codec;
pub use planner::{LinkEstimate, EncoderOptions};
pub use receiver::{DecodedPiece, StreamDecoder};
pub use rope::Rope;
pub use sender::{Flush, PushError, StreamEncoder, EncoderStats};
pub use work::{EncodedBlock, EncodeJob};

#[cfg(test)]
mod tests;
