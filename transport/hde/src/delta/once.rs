//! One-call delta encoding and decoding for small buffers such as image chunks.

use std::time::Duration;

use bytes::Bytes;
use novacron_protocol::Digest;

use super::receiver::{DeltaBase, DeltaError, DeltaReceiver};
use super::sender::DeltaSender;
use super::signature::BaseSignature;
use crate::block::IntegrityMode;
use crate::planner::{EncoderOptions, LinkEstimate};

/// Compressor memory limit. It allows at most zstd 9, which bounds the CPU time that a request can
/// cost.
const COMPRESSOR_BYTES: usize = 16 << 20;

/// Delta-encodes `content` for a link of `bytes_per_s`. Codecs are chosen from built-in estimates,
/// because the input is too short to measure their speed and ratio.
pub fn encode_once(signature: BaseSignature, content: &Bytes, bytes_per_s: f64) -> Bytes {
    let link = LinkEstimate { bytes_per_s, queued_bytes: 0 };
    let options =
        EncoderOptions { compressor_bytes_max: COMPRESSOR_BYTES, ..EncoderOptions::default() };
    let mut sender = DeltaSender::new(signature, IntegrityMode::ByDigest, options);
    let mut stream = sender.preamble().to_vec();
    let mut rest = content.clone();
    while !sender.is_ended() {
        let take = rest.len().min(sender.input_capacity());
        sender.push(rest.split_to(take)).expect("input is limited to the sender's capacity");
        if rest.is_empty() {
            sender.finish();
        }
        while let Some(job) = sender.poll_job(link) {
            for part in sender.record_encoded(job.run(), Duration::ZERO) {
                stream.extend_from_slice(&part);
            }
        }
    }
    stream.into()
}

/// Decodes a complete delta stream. `base` is the existing data that the stream references.
///
/// # Errors
/// [`DeltaError`] if the stream is malformed or `base` cannot be read. Also if the content exceeds
/// `max` bytes or its digest is not `expected`.
pub fn decode_once(
    stream: Bytes,
    base: impl DeltaBase,
    expected: Digest,
    max: usize,
) -> Result<Vec<u8>, DeltaError> {
    let mut receiver = DeltaReceiver::new(base, expected, max as u64);
    receiver.push(stream);
    let mut content = Vec::new();
    while let Some(part) = receiver.poll()? {
        content.extend_from_slice(&part);
    }
    receiver.finish()?;
    Ok(content)
}
