//! Fuzzes the frame decoder with a stream that arrives in two parts.

#![no_main]

use bytes::BytesMut;
use novacron_protocol::encoding::frame::{FrameDecoder, put_frame};
use novacron_protocol::limits::HELLO_BYTES_MAX;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Some((cut, stream)) = bytes.split_first() else { return };
    let (head, tail) = stream.split_at(usize::from(*cut).min(stream.len()));
    let mut decoder = FrameDecoder::new(HELLO_BYTES_MAX);
    let mut again = BytesMut::new();
    for piece in [head, tail] {
        decoder.push(piece);
        while let Ok(Some(frame)) = decoder.poll_frame() {
            put_frame(&mut again, &frame, HELLO_BYTES_MAX)
                .expect("a decoded frame is within the limit");
        }
    }
    assert!(stream.starts_with(&again));
});
