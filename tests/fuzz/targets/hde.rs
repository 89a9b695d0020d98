//! Fuzzes the decoders of the compression crate `novacron-hde`. They read compressed, delta and
//! deduplicated streams, delta signatures and telemetry. The first input byte selects the decoder
//! and the chunk size.

#![no_main]

use bytes::Bytes;
use novacron_hde::delta::{BaseSignature, DedupDecoder, DeltaReceiver, PAGE_BYTES};
use novacron_hde::limits::DEDUP_FRAME_BYTES_MAX;
use novacron_hde::telemetry::{BatchDecoder, BatchEncoder};
use novacron_hde::{DecodedPiece, StreamDecoder};
use novacron_protocol::wire::telemetry::{BatchBuilder, Metric, MetricKind, SeriesKey, TimeSpan};
use novacron_protocol::{Digest, Timestamp};

/// Maximum decompressed size of a stream, in bytes.
const CONTENT_MAX: u64 = 1 << 20;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    let part = usize::from(kind / 5) + 1;
    match kind % 5 {
        0 => stream(bytes, part),
        1 => delta(bytes, part),
        2 => signature(bytes),
        3 => deduplicated(bytes, part),
        _ => samples(bytes, part),
    }
});

fn stream(bytes: &[u8], part: usize) {
    let mut receiver = StreamDecoder::new(CONTENT_MAX);
    let mut len = 0_u64;
    for part in bytes.chunks(part) {
        receiver.push(Bytes::copy_from_slice(part));
        loop {
            match receiver.poll() {
                Ok(Some(DecodedPiece::Copy { .. })) => panic!("there is no base"),
                Ok(Some(piece)) => len += piece.content_len() as u64,
                Ok(None) => break,
                Err(_) => return,
            }
            assert!(len <= CONTENT_MAX, "{len} bytes");
        }
    }
    if let Ok(finished) = receiver.finish() {
        assert_eq!(finished, len);
    }
}

fn delta(bytes: &[u8], part: usize) {
    let base = Bytes::from_static(&[7; 100]);
    let mut receiver = DeltaReceiver::new(base, Digest([0; 32]), CONTENT_MAX);
    for part in bytes.chunks(part) {
        receiver.push(Bytes::copy_from_slice(part));
        while let Ok(Some(_)) = receiver.poll() {}
    }
    assert!(receiver.finish().is_err(), "no content has an all-zero digest");
}

fn deduplicated(bytes: &[u8], part: usize) {
    let mut decoder = DedupDecoder::new(Bytes::from_static(&[7; 3 * PAGE_BYTES]));
    for part in bytes.chunks(part) {
        decoder.push(Bytes::copy_from_slice(part));
        while let Ok(Some(content)) = decoder.poll() {
            assert!(content.len() <= DEDUP_FRAME_BYTES_MAX, "{} bytes", content.len());
        }
    }
}

fn signature(bytes: &[u8]) {
    let Ok(signature) = BaseSignature::decode(bytes) else { return };
    let encoded = signature.encode();
    // The first byte is the version. An unknown version asks for a full transfer.
    if encoded[0] == bytes[0] {
        assert_eq!(encoded, bytes);
    } else {
        assert_eq!(signature, BaseSignature::none());
    }
}

fn samples(bytes: &[u8], part: usize) {
    let mut decoder = BatchDecoder::default();
    // Random bytes rarely form a valid layout, so start with one.
    let mut row = BatchBuilder::default();
    for (name, kind) in [("used", MetricKind::Gauge), ("sent_total", MetricKind::Counter)] {
        let metric = Metric::new(name, &[], kind, 0).expect("a valid metric");
        row.push(SeriesKey { metric, vm: None }, 1);
    }
    let row = row.finish(TimeSpan { after: Timestamp(0), through: Timestamp(1) }).expect("a row");
    let first = BatchEncoder::default().encode(&row).expect("a valid batch");
    for message in [&first[..]].into_iter().chain(bytes.chunks(part.max(4))) {
        let Ok(batch) = decoder.decode(message) else { return };
        let mut encoder = BatchEncoder::default();
        let again = encoder.encode(&batch).expect("a decoded batch can be encoded");
        assert_eq!(BatchDecoder::default().decode(&again), Ok(batch));
    }
}
