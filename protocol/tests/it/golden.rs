//! Golden encodings of all messages, stored in `snapshots/`.
//!
//! The bytes are frozen at each release: changing released bytes breaks older peers. Append new
//! variants, and change the ALPN name (`version.rs`) for an incompatible change.

use std::fmt::Write as _;

use bincode::{Decode, Encode};
use bytes::BytesMut;
use novacron_protocol::encoding::{codec, frame, record, tagged};
use novacron_protocol::limits::{FRAME_BYTES_MAX, HELLO_BYTES_MAX};

use crate::samples::{self, Samples};

/// Asserts that each sample round-trips, and returns one line of hex per sample.
fn bytes_of<T: Encode + Decode<()> + PartialEq + std::fmt::Debug>(
    family: &str,
    samples: Samples<T>,
) -> String {
    let mut lines = String::new();
    for (name, value) in samples {
        let bytes = codec::encode(&value).unwrap();
        assert_eq!(codec::decode::<T>(&bytes, FRAME_BYTES_MAX).as_ref(), Ok(&value), "{name}");
        writeln!(lines, "{family}/{name}: {}", hex(&bytes)).unwrap();
    }
    lines
}

/// Like [`bytes_of`], for the CBOR encoding, in which enum variant names are part of the format.
fn cbor_of<T>(family: &str, samples: Samples<T>) -> String
where
    T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let mut lines = String::new();
    for (name, value) in samples {
        let bytes = tagged::encode(&value).unwrap();
        assert_eq!(tagged::decode(&bytes, FRAME_BYTES_MAX), Ok(value), "{name}");
        writeln!(lines, "{family}/{name}: {}", hex(&bytes)).unwrap();
    }
    lines
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn hello_encoding_is_stable() {
    insta::assert_snapshot!(
        "hello",
        [
            bytes_of("hello", samples::hello()),
            bytes_of("hello-response", samples::hello_response()),
            bytes_of("hello-rejection", samples::hello_rejection()),
            bytes_of("peer", samples::peer()),
            bytes_of("certificate-update", samples::certificate_update()),
        ]
        .concat()
    );
}

#[test]
fn join_encoding_is_stable() {
    insta::assert_snapshot!(
        "join",
        [
            bytes_of("join-request", samples::join_request()),
            bytes_of("join-response", samples::join_response()),
            bytes_of("join-rejection", samples::join_rejection()),
        ]
        .concat()
    );
}

#[test]
fn agent_message_encoding_is_stable() {
    insta::assert_snapshot!(
        "agent",
        [
            bytes_of("from-agent", samples::from_agent()),
            bytes_of("to-agent", samples::to_agent()),
            bytes_of("site", samples::site::site_message()),
            bytes_of("hypervisor-health", samples::hypervisor_health()),
            bytes_of("vm-state", samples::vm_state()),
            bytes_of("target", samples::target()),
            bytes_of("stop-mode", samples::stop_mode()),
            bytes_of("file-role", samples::file_role()),
            bytes_of("desired", samples::desired()),
            bytes_of("action", samples::action()),
            bytes_of("migration-role", samples::migration_role()),
            bytes_of("disk-retention", samples::disk_retention()),
            bytes_of("outcome", samples::outcome()),
            bytes_of("vm-spec", samples::vm_spec()),
            bytes_of("disk-origin", samples::disk_origin()),
            bytes_of("replication-side", samples::replication_side()),
            bytes_of("replica-status", samples::replica_status()),
        ]
        .concat()
    );
}

#[test]
fn rpc_encoding_is_stable() {
    insta::assert_snapshot!(
        "call",
        [
            bytes_of("request", samples::request()),
            bytes_of("response", samples::response()),
            bytes_of("call-rejection", samples::call_rejection()),
            bytes_of("migration-socket", samples::migration_socket()),
            bytes_of("destination-status", samples::destination_status()),
            bytes_of("volume-request", samples::volume_request()),
            bytes_of("replica-file-role", samples::replica_file_role()),
            bytes_of("request/peer", samples::peer_requests()),
            bytes_of("response/peer", samples::peer_responses()),
        ]
        .concat()
    );
}

#[test]
fn member_message_encoding_is_stable() {
    insta::assert_snapshot!(
        "member",
        [
            bytes_of("from-member", samples::from_member()),
            bytes_of("raft", samples::raft()),
            bytes_of("raft-kind", samples::raft_kind()),
            bytes_of("entry-kind", samples::entry_kind()),
        ]
        .concat()
    );
}

#[test]
fn telemetry_encoding_is_stable() {
    insta::assert_snapshot!(
        "telemetry",
        [bytes_of("telemetry", samples::telemetry()), bytes_of("class", samples::class())].concat()
    );
}

#[test]
fn join_token_format_is_stable() {
    let mut lines: Vec<String> =
        samples::join_token().iter().map(|(name, token)| format!("{name}: {token}")).collect();
    lines.push(format!("peer: {}", samples::peer_token()));
    insta::assert_snapshot!("join_token", lines.join("\n"));
}

#[test]
fn image_id_is_stable() {
    let (_, manifest) = samples::manifest().remove(0);
    let (id, bytes) = manifest.to_blob().unwrap();
    insta::assert_snapshot!("manifest", format!("id: {id}\nbytes: {}", hex(&bytes)));
}

#[test]
fn frame_and_record_envelopes_are_stable() {
    let mut framed = BytesMut::new();
    frame::put_frame(&mut framed, b"novacron", HELLO_BYTES_MAX).unwrap();
    let encoded = record::encode(0x0102, &"novacron".to_owned()).unwrap();
    insta::assert_snapshot!(
        "envelopes",
        format!("frame: {}\nrecord: {}", hex(&framed), hex(&encoded))
    );
}

/// Only the first two fields of a future version's `Hello` are guaranteed to be readable.
#[test]
fn hello_with_unknown_fields_still_yields_its_versions() {
    let (_, hello) = samples::hello().remove(0);
    let mut bytes = codec::encode(&hello).unwrap();
    bytes.extend([0xFF; 40]);
    let (versions, cluster): (novacron_protocol::version::VersionRange, _) =
        codec::decode_prefix(&bytes, HELLO_BYTES_MAX).unwrap();
    assert_eq!((versions, cluster), (hello.versions, hello.cluster));
}

#[test]
fn tagged_encoding_is_stable() {
    let families = [
        cbor_of("vm-spec", samples::vm_spec()),
        cbor_of("desired", samples::desired()),
        cbor_of("inventory", vec![("full", samples::inventory())]),
        cbor_of("firmware", samples::firmware()),
        cbor_of("display", samples::display()),
        cbor_of("disk-bus", samples::disk_bus()),
        cbor_of("disk-cache", samples::disk_cache()),
        cbor_of("nic-model", samples::nic_model()),
        cbor_of("on-disconnect", samples::on_disconnect()),
        cbor_of("ha", samples::ha()),
        cbor_of("vm-state", samples::vm_state()),
        cbor_of("target", samples::target()),
        cbor_of("stop-mode", samples::stop_mode()),
        cbor_of("file-role", samples::file_role()),
        cbor_of("action", samples::action()),
        cbor_of("migration-role", samples::migration_role()),
        cbor_of("disk-retention", samples::disk_retention()),
        cbor_of("disk-origin", samples::disk_origin()),
        cbor_of("replication-side", samples::replication_side()),
    ];
    insta::assert_snapshot!("tagged", families.concat());
}
