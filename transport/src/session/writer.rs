//! Encodes frames for a QUIC stream.

use bincode::Encode;
use bytes::{Bytes, BytesMut};
use novacron_protocol::encoding::codec;
use novacron_protocol::encoding::frame::{HEADER_BYTES, put_frame};
use novacron_protocol::limits::FRAME_BYTES_MAX;

use super::SessionError;

/// Encodes `message` as one frame, preceded by the stream's `header` byte if given.
pub(crate) fn framed<T: Encode>(header: Option<u8>, message: &T) -> Result<Bytes, SessionError> {
    let too_long = |error: &dyn std::fmt::Display| SessionError::TooLong(error.to_string());
    let payload = codec::encode(message).map_err(|error| too_long(&error))?;
    let mut out = BytesMut::with_capacity(1 + HEADER_BYTES + payload.len());
    out.extend(header);
    put_frame(&mut out, &payload, FRAME_BYTES_MAX).map_err(|error| too_long(&error))?;
    Ok(out.freeze())
}
