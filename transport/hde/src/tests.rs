//! Round-trip, limit and malformed-input tests of compressed streams.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use proptest::prelude::*;

use crate::block::{StreamError, VERSION};
use crate::delta::tests::noise;
use crate::limits::{BLOCK_BYTES_MAX, PENDING_BYTES_MAX, RECEIVER_BYTES_MAX};
use crate::{
    Codec, DecodedPiece, EncoderOptions, IntegrityMode, LinkEstimate, PushError, StreamDecoder,
    StreamEncoder,
};

fn link(bytes_per_s: f64) -> LinkEstimate {
    LinkEstimate { bytes_per_s, queued_bytes: 0 }
}

fn encode(
    content: &Bytes,
    checks: IntegrityMode,
    options: EncoderOptions,
    link: LinkEstimate,
) -> Bytes {
    let mut sender = StreamEncoder::new(checks, options);
    let mut out = BytesMut::from(&sender.preamble()[..]);
    let mut rest = content.clone();
    while !sender.is_ended() {
        let take = rest.len().min(sender.input_capacity());
        sender.push(rest.split_to(take)).unwrap();
        if rest.is_empty() {
            sender.finish();
        }
        while let Some(job) = sender.poll_job(link) {
            let parts = sender.handle_encoded(job.run(), Duration::from_micros(50));
            parts.into_iter().for_each(|part| out.put(part));
        }
    }
    assert_eq!(sender.stats().content_bytes, content.len() as u64);
    out.freeze()
}

fn decode(stream: &Bytes, part: usize, max: u64) -> Result<Vec<u8>, StreamError> {
    let mut receiver = StreamDecoder::new(max);
    let mut content = Vec::new();
    for part in stream.chunks(part) {
        receiver.push(Bytes::copy_from_slice(part));
        while let Some(piece) = receiver.poll()? {
            match piece {
                DecodedPiece::Bytes(bytes) => content.extend_from_slice(&bytes),
                DecodedPiece::Fill { len, byte } => content.resize(content.len() + len, byte),
                DecodedPiece::Copy { .. } => panic!("unexpected copy block without a base"),
            }
        }
    }
    receiver.finish()?;
    Ok(content)
}

fn mixed(len: usize) -> Bytes {
    let mut content = "<disk type='file' device='disk'/>\n".repeat(len / 100).into_bytes();
    content.extend(noise(1, len / 4));
    content.resize(content.len() + len / 4, 0);
    content.extend_from_slice(&content.clone()[..len / 10]);
    content.into()
}

#[test]
fn every_codec_round_trips() {
    let content = mixed(1 << 20);
    for codec in Codec::all() {
        for checks in [IntegrityMode::ByDigest, IntegrityMode::PerBlock] {
            let options = EncoderOptions { fixed: Some(codec), ..EncoderOptions::default() };
            let stream = encode(&content, checks, options, link(1e7));
            assert_eq!(decode(&stream, 10_000, 1 << 30).unwrap(), content, "{codec}");
        }
    }
}

#[test]
fn random_data_passes_through_without_copy() {
    let content = Bytes::from(noise(7, 4 << 20));
    let mut sender = StreamEncoder::new(IntegrityMode::ByDigest, EncoderOptions::default());
    sender.push(content.clone()).unwrap();
    sender.finish();
    let (mut wire, mut copied) = (0, 0);
    while let Some(job) = sender.poll_job(link(6e7)) {
        let [header, body] = sender.handle_encoded(job.run(), Duration::from_micros(50));
        wire += header.len() + body.len();
        let inside = content.as_ptr_range().contains(&body.as_ptr());
        copied += if inside { 0 } else { body.len() };
    }
    assert_eq!(copied, 0);
    assert!(wire - content.len() < content.len() / 1000, "{wire}");
}

#[test]
fn a_slow_link_gets_fewer_bytes_than_a_fast_one() {
    let mut content = Vec::new();
    for n in 0..120_000_u64 {
        content.extend_from_slice(format!("{} {}\n", n, (n * n) % 977).as_bytes());
    }
    let content = Bytes::from(content);
    let queued = |bytes_per_s: f64, queued_bytes| LinkEstimate { bytes_per_s, queued_bytes };
    let slow =
        encode(&content, IntegrityMode::ByDigest, EncoderOptions::default(), queued(2e5, 100_000));
    let fast = encode(&content, IntegrityMode::ByDigest, EncoderOptions::default(), queued(5e9, 0));
    assert!(slow.len() * 10 < fast.len() * 9, "{} {}", slow.len(), fast.len());
}

#[test]
fn long_run_compresses_to_few_bytes() {
    let content = Bytes::from(vec![0; 64 << 20]);
    let stream = encode(&content, IntegrityMode::ByDigest, EncoderOptions::default(), link(1e9));
    assert!(stream.len() < 200, "{}", stream.len());
    assert_eq!(decode(&stream, 7, 1 << 30).unwrap().len(), content.len());
}

#[test]
fn encoder_input_is_bounded() {
    let mut sender = StreamEncoder::new(IntegrityMode::ByDigest, EncoderOptions::default());
    assert_eq!(sender.input_capacity(), PENDING_BYTES_MAX);
    sender.push(Bytes::from(vec![0; PENDING_BYTES_MAX])).unwrap();
    assert_eq!(sender.push(Bytes::from_static(b"x")), Err(PushError::Full(PENDING_BYTES_MAX)));
    sender.finish();
    assert_eq!(sender.push(Bytes::from_static(b"x")), Err(PushError::Finished));
}

#[test]
fn compression_pauses_when_send_queue_is_full() {
    let mut sender = StreamEncoder::new(IntegrityMode::ByDigest, EncoderOptions::default());
    sender.push(mixed(1 << 20)).unwrap();
    let full = LinkEstimate { bytes_per_s: 1e6, queued_bytes: 2_000_000 };
    assert!(sender.poll_job(full).is_none());
    assert!(sender.poll_job(link(1e6)).is_some());
}

#[test]
fn compressor_memory_stays_within_declared_size() {
    let content = mixed(5 << 20).slice(..BLOCK_BYTES_MAX);
    for codec in Codec::all() {
        let mut sender = StreamEncoder::new(
            IntegrityMode::ByDigest,
            EncoderOptions { fixed: Some(codec), ..EncoderOptions::default() },
        );
        sender.push(content.clone()).unwrap();
        sender.finish();
        let mut peak = 0;
        while let Some(job) = sender.poll_job(link(1e6)) {
            let encoded = job.run();
            peak = peak.max(encoded.compressor.bytes());
            sender.handle_encoded(encoded, Duration::from_micros(50));
        }
        let declared = codec.compressor_bytes();
        assert!(peak <= declared, "{codec}: {peak} of {declared}");
        assert!(declared <= crate::limits::COMPRESSOR_BYTES_MAX);
    }
}

fn zstd_block(content_len: u32, frame: &[u8]) -> Bytes {
    let mut stream = BytesMut::from(&[VERSION, 0, 4][..]);
    stream.put_u32_le(content_len);
    stream.put_u32_le(frame.len() as u32);
    stream.put_slice(frame);
    stream.freeze()
}

#[test]
fn decompression_bomb_is_rejected() {
    let bomb = zstd::bulk::compress(&vec![0; 64 << 20], 3).unwrap();
    let declared = bomb.len() as u32 + 1;
    assert_eq!(decode(&zstd_block(declared, &bomb), 1000, 1 << 30), Err(StreamError::Corrupt));
    let longest = BLOCK_BYTES_MAX as u32;
    assert_eq!(decode(&zstd_block(longest, &bomb), 1000, 1 << 30), Err(StreamError::Corrupt));
    let expected = StreamError::BlockTooLong { len: BLOCK_BYTES_MAX + 1, max: BLOCK_BYTES_MAX };
    assert_eq!(decode(&zstd_block(longest + 1, &bomb), 1000, 1 << 30), Err(expected));
}

#[test]
fn block_one_byte_longer_than_declared_is_rejected() {
    let content = mixed(200_000);
    let frame = zstd::bulk::compress(&content, 3).unwrap();
    let len = content.len() as u32;
    assert!(decode(&zstd_block(len - 1, &frame), 1000, 1 << 30) == Err(StreamError::Corrupt));
    assert_ne!(decode(&zstd_block(len, &frame), 1000, 1 << 30), Err(StreamError::Corrupt));
}

#[test]
fn content_over_limit_is_rejected() {
    let stream = encode(
        &Bytes::from(vec![0; 1 << 20]),
        IntegrityMode::ByDigest,
        EncoderOptions::default(),
        link(1e6),
    );
    assert_eq!(
        decode(&stream, 1000, (1 << 20) - 1),
        Err(StreamError::TooLong { max: (1 << 20) - 1 })
    );
    assert!(decode(&stream, 1000, 1 << 20).is_ok());
}

#[test]
fn decoder_memory_is_bounded() {
    let content = mixed(9 << 20);
    let options = EncoderOptions { fixed: Some(Codec::Zstd(6)), ..EncoderOptions::default() };
    let stream = encode(&content, IntegrityMode::PerBlock, options, link(1e6));
    let mut receiver = StreamDecoder::new(1 << 30);
    let mut peak = 0;
    for part in stream.chunks(4096) {
        receiver.push(Bytes::copy_from_slice(part));
        let mut decompressed = 0;
        while let Some(piece) = receiver.poll().unwrap() {
            decompressed = piece.content_len();
        }
        peak = peak.max(receiver.buffered_bytes() + decompressed);
    }
    assert!(peak <= RECEIVER_BYTES_MAX && peak > 1 << 20, "{peak}");
}

#[test]
fn truncated_stream_and_trailing_data_are_rejected() {
    let stream =
        encode(&mixed(100_000), IntegrityMode::ByDigest, EncoderOptions::default(), link(1e6));
    for len in [0, 1, 5, stream.len() - 1] {
        assert_eq!(
            decode(&stream.slice(..len), 100, 1 << 30),
            Err(StreamError::Truncated),
            "{len}"
        );
    }
    let mut longer = stream.to_vec();
    longer.push(0);
    assert_eq!(decode(&longer.into(), 1 << 20, 1 << 30), Err(StreamError::Trailing));
    assert_eq!(decode(&Bytes::from_static(&[9, 0]), 2, 1), Err(StreamError::Version(9)));
}

#[test]
fn reference_without_base_is_rejected() {
    let mut stream = BytesMut::from(&[VERSION, 0, 5][..]);
    stream.put_u32_le(10);
    stream.put_u64_le(0);
    assert_eq!(decode(&stream.freeze(), 100, 1 << 30), Err(StreamError::UnknownContent));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn any_content_round_trips_for_any_read_size(
        parts in prop::collection::vec((0_u8..4, 1_usize..80_000, any::<u8>()), 0..6),
        part in 1_usize..50_000,
        speed in 4_f64..9.5,
        queued_bytes in 0_usize..128_000,
        checks in prop_oneof![Just(IntegrityMode::ByDigest), Just(IntegrityMode::PerBlock)],
    ) {
        let mut content = Vec::new();
        for (kind, len, byte) in parts {
            match kind {
                0 => content.resize(content.len() + len, byte),
                1 => content.extend(noise(byte.into(), len)),
                2 => content.extend((0..len).map(|at| (at % (1 + usize::from(byte))) as u8)),
                _ => content.extend_from_within(..len.min(content.len())),
            }
        }
        let content = Bytes::from(content);
        let bytes_per_s = 10_f64.powf(speed);
        let link = LinkEstimate { bytes_per_s, queued_bytes };
        let stream = encode(&content, checks, EncoderOptions::default(), link);
        prop_assert_eq!(decode(&stream, part, content.len() as u64).unwrap(), content);
    }

    #[test]
    fn corrupted_block_is_detected(at in any::<prop::sample::Index>(), with in 1_u8..) {
        let content = Bytes::from((0..9_000_u32).flat_map(|n| n.to_string().into_bytes()).collect::<Vec<_>>());
        let mut stream = encode(&content, IntegrityMode::PerBlock, EncoderOptions::default(), link(1e6)).to_vec();
        let at = at.index(stream.len());
        stream[at] ^= with;
        if let Ok(decoded) = decode(&stream.into(), 1000, 1 << 20) {
            prop_assert_eq!(decoded, content);
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..300), known in any::<bool>()) {
        if known && bytes.len() > 2 {
            bytes[0] = VERSION;
            bytes[1] &= 1;
            bytes[2] %= 7;
        }
        let _ = decode(&bytes.into(), 50, 1 << 20);
    }
}

#[test]
fn level_inversion_is_avoided_on_text_with_uuids() {
    let line = |id: &[u8]| {
        let id = uuid::Uuid::from_slice(id).unwrap();
        format!(
            "<domain type='kvm'><uuid>{id}</uuid><source file='/vms/{id}/disk.qcow2'/></domain>\n"
        )
    };
    let content: Bytes = noise(3, 1 << 20).chunks(16).map(line).collect::<String>().into();
    let len = |fixed| {
        let busy = LinkEstimate { bytes_per_s: 1e6, queued_bytes: 100_000 };
        let options = EncoderOptions { fixed, compressor_bytes_max: 16 << 20 };
        let stream = encode(&content, IntegrityMode::ByDigest, options, busy);
        assert_eq!(decode(&stream, 1 << 20, 1 << 30).unwrap(), content);
        stream.len()
    };
    let [plain, adaptive, strong] = [Some(Codec::Zstd(1)), None, Some(Codec::Zstd(9))].map(len);
    assert!(plain < strong && adaptive < plain.midpoint(strong), "{plain} {adaptive} {strong}");
}
