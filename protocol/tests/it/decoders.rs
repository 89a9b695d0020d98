//! Feeds every decoder truncated, extended, corrupted and random input. No decoder may panic, and
//! every accepted value must round-trip.

use std::fmt::Debug;

use bincode::{Decode, Encode};
use bytes::BytesMut;
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::encoding::frame::{FrameDecoder, put_frame};
use novacron_protocol::encoding::{record, tagged};
use novacron_protocol::limits::{
    DESIRED_BYTES_MAX, DESIRED_VM_OVERHEAD_BYTES, FRAME_BYTES_MAX, HELLO_BYTES_MAX,
    REPLICAS_PER_HOST_MAX, VMS_PER_HOST_MAX,
};
use novacron_protocol::storage::image::{
    FileRole, ImageFile, ImageManifest, ManifestError, ManifestFile,
};
use novacron_protocol::storage::replica::{DesiredReplica, ReplicationSide};
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::wire::hello::{CertificateUpdate, Hello, HelloResponse};
use novacron_protocol::wire::join::{AdmissionRequest, JoinRequest, JoinResponse};
use novacron_protocol::wire::join_token::JoinToken;
use novacron_protocol::wire::member::FromMember;
use novacron_protocol::wire::raft::RaftMessage;
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::wire::site::SiteMessage;
use novacron_protocol::wire::telemetry::{Coverage, SeriesKey};
use novacron_protocol::{ByteCount, Digest, HostId};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use crate::{arbitrary, samples};

/// A decoder under test, with its size limit and valid encodings.
struct Decoder {
    name: &'static str,
    max: usize,
    valid: Vec<Vec<u8>>,
    /// Decodes the input and asserts that an accepted value round-trips.
    decode: fn(&[u8], usize) -> Result<(), CodecError>,
}

impl Decoder {
    fn of<T>(name: &'static str, max: usize, samples: samples::Samples<T>) -> Self
    where
        T: Encode + Decode<()> + PartialEq + Debug,
    {
        let valid = samples.iter().map(|(_, value)| codec::encode(value).unwrap()).collect();
        Self { name, max, valid, decode: decode_and_round_trip::<T> }
    }

    fn try_on(&self, bytes: &[u8]) -> Result<(), CodecError> {
        (self.decode)(bytes, self.max)
    }
}

fn decode_and_round_trip<T: Encode + Decode<()> + PartialEq + Debug>(
    bytes: &[u8],
    max: usize,
) -> Result<(), CodecError> {
    let value: T = codec::decode(bytes, max)?;
    let again = codec::encode(&value).expect("a decoded value can be encoded");
    assert_eq!(codec::decode::<T>(&again, max).as_ref(), Ok(&value));
    Ok(())
}

/// Returns the decoder and size limit of every message type that a peer can send.
fn decoders() -> Vec<Decoder> {
    let (small, large) = (HELLO_BYTES_MAX, FRAME_BYTES_MAX);
    vec![
        Decoder::of::<Hello>("hello", small, samples::hello()),
        Decoder::of::<HelloResponse>("hello response", small, samples::hello_response()),
        Decoder::of::<CertificateUpdate>("update", small, samples::certificate_update()),
        Decoder::of::<AdmissionRequest>("join request", small, samples::join_request()),
        Decoder::of::<JoinResponse>("join response", small, samples::join_response()),
        Decoder::of::<FromAgent>("from agent", large, samples::from_agent()),
        Decoder::of::<ToAgent>("to agent", large, samples::to_agent()),
        Decoder::of::<SiteMessage>("site", large, samples::site::site_message()),
        Decoder::of::<DesiredSet>("desired set", large, samples::desired()),
        Decoder::of::<CallRequest>("request", large, samples::request()),
        Decoder::of::<CallResponse>("response", large, samples::response()),
        Decoder::of::<CallRequest>("peer request", large, samples::peer_requests()),
        Decoder::of::<CallResponse>("peer response", large, samples::peer_responses()),
        Decoder::of::<FromMember>("from member", large, samples::from_member()),
        Decoder::of::<SeriesKey>("series", large, samples::telemetry()),
    ]
}

#[test]
fn truncated_and_extended_input_is_rejected() {
    for decoder in decoders() {
        for valid in &decoder.valid {
            assert_eq!(decoder.try_on(valid), Ok(()), "{}", decoder.name);
            for cut in 0..valid.len() {
                let error = decoder.try_on(&valid[..cut]);
                let rejected = matches!(error, Err(CodecError::Malformed { .. }));
                assert!(rejected, "{} cut at {cut}: {error:?}", decoder.name);
            }
            let mut longer = valid.clone();
            longer.push(0);
            let error = decoder.try_on(&longer);
            let rejected = matches!(error, Err(CodecError::Trailing { count: 1, .. }));
            assert!(rejected, "{} with a byte more: {error:?}", decoder.name);
        }
    }
}

#[test]
fn bytes_over_the_limit_are_rejected_before_they_are_read() {
    for decoder in decoders() {
        let len = decoder.max + 1;
        let error = decoder.try_on(&vec![0; len]);
        assert_eq!(error, Err(CodecError::TooLong { len, max: decoder.max }), "{}", decoder.name);
    }
}

/// Replaces each byte of a valid message, one at a time, with the largest possible length prefix.
#[test]
fn huge_length_prefix_never_panics() {
    for decoder in decoders() {
        for valid in &decoder.valid {
            for at in 0..valid.len() {
                let mut inflated = valid[..at].to_vec();
                inflated.push(253);
                inflated.extend(u64::MAX.to_le_bytes());
                inflated.extend(&valid[at + 1..]);
                // Check only that the decoder does not panic. It need not reject the message,
                // because the huge value may have replaced an integer field rather than a length
                // prefix.
                let _ = decoder.try_on(&inflated);
            }
        }
    }
}

proptest! {
    #[test]
    fn flipped_bits_never_panic(
        at in any::<Index>(),
        flips in vec((any::<Index>(), 1_u8..=255), 1..6),
    ) {
        for decoder in decoders() {
            let mut bytes = decoder.valid[at.index(decoder.valid.len())].clone();
            for (at, mask) in &flips {
                let at = at.index(bytes.len());
                bytes[at] ^= mask;
            }
            let _ = decoder.try_on(&bytes);
        }
    }

    #[test]
    fn noise_never_panics(noise in vec(any::<u8>(), 0..600)) {
        for decoder in decoders() {
            let _ = decoder.try_on(&noise);
        }
        let _ = ImageManifest::from_blob(&noise);
        let _ = record::decode::<DesiredSet>(u16::MAX, &noise);
        let _ = codec::decode_prefix::<Hello>(&noise, HELLO_BYTES_MAX);
    }

    /// A buggy or hostile writer can produce a valid checksum over a malformed payload.
    #[test]
    fn noise_in_a_valid_record_never_panics(noise in vec(any::<u8>(), 0..600)) {
        let encoded = record::encode(1, &Raw(noise)).unwrap();
        let _ = record::decode::<DesiredSet>(1, &encoded);
    }
}

/// Bytes that are encoded without a length prefix.
struct Raw(Vec<u8>);

impl Encode for Raw {
    fn encode<E: bincode::enc::Encoder>(
        &self,
        encoder: &mut E,
    ) -> Result<(), bincode::error::EncodeError> {
        use bincode::enc::write::Writer as _;
        encoder.writer().write(&self.0)
    }
}

macro_rules! round_trips {
    ($($test:ident: $type:ty = $strategy:expr;)+) => {
        proptest! {$(
            #[test]
            fn $test(value in $strategy) {
                let bytes = codec::encode(&value).unwrap();
                prop_assert_eq!(codec::decode::<$type>(&bytes, FRAME_BYTES_MAX), Ok(value));
            }
        )+}
    };
}

round_trips! {
    hello_round_trips: Hello = arbitrary::hello();
    hello_response_round_trips: HelloResponse = arbitrary::hello_response();
    join_request_round_trips: JoinRequest = arbitrary::join_request();
    join_response_round_trips: JoinResponse = arbitrary::join_response();
    message_from_agent_round_trips: FromAgent = arbitrary::from_agent();
    message_to_agent_round_trips: ToAgent = arbitrary::to_agent();
    desired_set_round_trips: DesiredSet = arbitrary::desired_set();
    request_round_trips: CallRequest = arbitrary::request();
    response_round_trips: CallResponse = arbitrary::response();
    raft_message_round_trips: RaftMessage = arbitrary::message();
    coverage_round_trips: Coverage = arbitrary::coverage();
}

proptest! {
    #[test]
    fn join_token_round_trips(token in arbitrary::join_token()) {
        prop_assert_eq!(token.to_string().parse(), Ok(token));
    }

    #[test]
    fn modified_join_token_is_rejected_or_canonical(
        token in arbitrary::join_token(),
        at in any::<Index>(),
        character in any::<char>(),
    ) {
        let mut text: Vec<char> = token.to_string().chars().collect();
        let at = at.index(text.len());
        text[at] = character;
        let text: String = text.into_iter().collect();
        if let Ok(other) = text.trim().parse::<JoinToken>() {
            prop_assert_eq!(other.to_string(), text.trim());
        }
    }

    #[test]
    fn record_round_trips(
        set in arbitrary::desired_set(),
        version in 0_u16..9,
    ) {
        let encoded = record::encode(version, &set).unwrap();
        prop_assert_eq!(record::decode::<DesiredSet>(8, &encoded), Ok(set));
    }

    #[test]
    fn a_manifest_whose_chunks_do_not_add_up_is_rejected(
        chunks in vec(arbitrary::chunk(), 0..4),
        size in any::<u64>(),
    ) {
        let (digest, total) =
            (Digest([0; 32]), chunks.iter().map(|chunk| u64::from(chunk.len)).sum::<u64>());
        let file = ImageFile {
            role: FileRole::RawDisk,
            digest,
            size: ByteCount(size),
            virtual_size: ByteCount(size),
        };
        let manifest = ImageManifest {
            project: None,
            files: vec![ManifestFile { file, chunks }],
            cmdline: String::new(),
        };
        let opened = ImageManifest::from_blob(&codec::encode(&manifest).unwrap());
        if total != size || size == 0 {
            prop_assert!(matches!(opened, Err(ManifestError::Chunks { .. })), "{:?}", opened);
        }
    }

    #[test]
    fn random_bytes_yield_frames_or_an_error(noise in vec(any::<u8>(), 0..600)) {
        let mut decoder = FrameDecoder::new(HELLO_BYTES_MAX);
        let mut again = BytesMut::new();
        decoder.push(&noise);
        while let Ok(Some(frame)) = decoder.poll_frame() {
            put_frame(&mut again, &frame, HELLO_BYTES_MAX).unwrap();
        }
        prop_assert!(noise.starts_with(&again));
    }
}

proptest! {
    /// `encoded_len_max` must never underestimate. VM placement uses it to ensure that a host's
    /// desired state fits in one protocol frame.
    #[test]
    fn encoded_size_bounds_hold(set in arbitrary::desired_set()) {
        for vm in &set.vms {
            let images: usize = vm.images().map(novacron_protocol::storage::image::ImageBoot::encoded_len_max).sum();
            let bound = DESIRED_VM_OVERHEAD_BYTES + vm.spec.encoded_len_max() + images;
            prop_assert!(codec::encode(&(vm.id, vm)).unwrap().len() <= bound);
            for image in vm.images() {
                prop_assert!(tagged::encoded_len(image) <= image.encoded_len_max());
            }
        }
    }

    #[test]
    fn signed_set_round_trips_and_its_signature_covers_every_vm(mut set in arbitrary::desired_set()) {
        set.vms.sort_by_key(|vm| vm.id);
        set.vms.dedup_by_key(|vm| vm.id);
        let mut signed = SignedDesiredSet::unsigned(&set);
        prop_assert_eq!(signed.decode(), Ok(set));
        let [host, other] = [1, 2].map(|id| HostId::from_uuid(uuid::Uuid::from_u128(id)));
        let input = signed.signing_input(host);
        prop_assert_ne!(&input, &signed.signing_input(other));
        signed.vms.values_mut().last().unwrap_or(&mut signed.header).push(0);
        prop_assert_ne!(input, signed.signing_input(host));
    }
}

#[test]
fn largest_desired_set_fits_in_a_frame() {
    let to = HostId::from_uuid(uuid::Uuid::max());
    let address = (std::net::Ipv6Addr::from(u128::MAX), u16::MAX).into();
    let replica = |side| DesiredReplica { vm: samples::vm(), side };
    let sent = vec![replica(ReplicationSide::Sender { to, address }); VMS_PER_HOST_MAX];
    let stored =
        vec![replica(ReplicationSide::Retain("p".repeat(63).parse().ok())); REPLICAS_PER_HOST_MAX];
    let set = DesiredSet { replicas: [sent, stored].concat(), ..DesiredSet::default() };
    let signed = SignedDesiredSet { signature: vec![0; 512], ..SignedDesiredSet::unsigned(&set) };
    let without_vms = codec::encode(&ToAgent::Desired(signed)).unwrap().len();
    assert!(without_vms + DESIRED_BYTES_MAX.0 as usize <= FRAME_BYTES_MAX);
}
