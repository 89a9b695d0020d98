//! Tests of detached volumes.

use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{ByteCount, Digest, VolumeId};
use serde_json::json;
use uuid::Uuid;

use crate::api::fixture::TestMember;

#[test]
fn volumes_are_listed_and_requests_are_validated() {
    let member = TestMember::start();
    let (host, image) = (member.host("h1"), member.image("kernel"));
    member.host("h2");
    let volume = Volume {
        project: None,
        id: VolumeId::from_uuid(Uuid::from_u128(7)),
        name: "old-data".parse().unwrap(),
        size: ByteCount::gib(2),
        pool: None,
    };
    let mut inventory = member.state().host(host).unwrap().status.inventory.clone().unwrap();
    inventory.volumes = vec![volume.clone()];
    member.propose(HostCommand::SetInventory { host, inventory }.into());
    let listed = member.get("/volumes?host=h1").expect(200).json["items"].clone();
    assert_eq!(
        (&listed[0]["name"], &listed[0]["host"]["name"]),
        (&json!("old-data"), &json!("h1"))
    );
    assert_eq!(member.get("/volumes?host=h2").json["items"], json!([]));

    let create = |name: &str, size: u64, host: &str| {
        member.post("/volumes", json!({ "name": name, "spec": { "size": size, "host": host } }))
    };
    create("../etc", 1 << 30, "h1").expect(422);
    assert_eq!(create("data", 1, "h1").expect(422).problem().errors[0].pointer, "/spec/size");
    assert_eq!(
        create("data", u64::MAX, "h1").expect(422).problem().errors[0].pointer,
        "/spec/size"
    );
    create("data", 1 << 30, "h9").expect(404);
    let full = create("data", 99 << 30, "h1").expect(409).problem();
    assert_eq!(
        (full.code.as_str(), full.detail.as_str()),
        ("infeasible", "host h1 has 98 GiB of disk free")
    );
    assert_eq!(create("data", 1 << 30, "h1").expect(503).problem().code, "not-connected");

    let path = format!("/volumes/{}", volume.id);
    let shrink = member.post(&format!("{path}/resize"), json!({ "size": 1 << 30 })).expect(422);
    assert_eq!(shrink.problem().errors[0].message, "must be 2 GiB to 64 TiB, not 1 GiB");
    member.call("DELETE", "/volumes/old-data", None).expect(404);
    let mut body = member.vm_body("web", image);
    body["spec"]["disks"] = json!([{ "name": "data", "size": 2_u64 << 30, "volume": volume.id }]);
    member.post("/vms", body).expect(202);
    let wanted = member.call("DELETE", &path, None).expect(409).problem();
    assert_eq!(wanted.detail, "VM web has claimed volume old-data; detach it first");
    assert_eq!(member.get("/volumes").json["items"][0]["vm"]["name"], "web");
    member.call("DELETE", "/vms/web?keep_disks=true", None).expect(202);
    member.call("DELETE", &path, None).expect(503);
}

#[test]
fn volume_requests_are_idempotent() {
    let member = TestMember::start();
    let (host, image) = (member.host("h1"), member.image("kernel"));
    let report = |volumes: &[&Volume]| {
        let mut inventory = member.state().host(host).unwrap().status.inventory.clone().unwrap();
        inventory.volumes = volumes.iter().copied().cloned().collect();
        member.propose(HostCommand::SetInventory { host, inventory }.into());
    };
    let create = |size: u64| {
        let request = member.request("POST", "/volumes").header("idempotency-key", "make");
        request.send(Some(json!({ "name": "data", "spec": { "size": size, "host": "h1" } })))
    };
    let size = 60 << 30;
    create(size).expect(503);
    // Simulate a lost response: the client got an error, but the host did create the volume. The
    // client's retry must return that existing volume. Creating another would fail, because the
    // host has no space for it.
    let admin = member.state().users().next().unwrap().meta.id;
    let key = [b"novacron idempotency 1\0", &admin.as_bytes()[..], b"make"].concat();
    let id = *Digest::of(&key).0.first_chunk().unwrap();
    let created = Volume {
        project: None,
        id: VolumeId::from_uuid(uuid::Builder::from_custom_bytes(id).into_uuid()),
        name: "data".parse().unwrap(),
        size: ByteCount(size),
        pool: None,
    };
    report(&[&created]);
    assert_eq!(create(size).expect(201).json["id"], json!(created.id));
    assert_eq!(create(1 << 30).expect(422).problem().code, "idempotency-key-reused");
    let mut body = member.vm_body("web", image);
    body["spec"]["disks"] = json!([{ "name": "data", "size": size, "volume": created.id }]);
    member.post("/vms", body).expect(202);
    report(&[]);
    assert_eq!(create(size).expect(201).json["vm"]["name"], "web");

    member.call("DELETE", "/vms/web", None).expect(202);
    report(&[&created]);
    let path = format!("/volumes/{}", created.id);
    let delete = || member.request("DELETE", &path).header("idempotency-key", "drop").send(None);
    delete().expect(503);
    report(&[]);
    delete().expect(204);
    member.call("DELETE", &path, None).expect(404);
}

#[test]
fn manifest_can_only_grow_a_uniquely_named_volume() {
    let member = TestMember::start();
    let (h1, h2) = (member.host("h1"), member.host("h2"));
    member.volume("data", h1);
    let plan = |gib: u64, host: &str| {
        let manifest = json!({ "name": "data", "spec": { "size": gib << 30, "host": host } });
        member.call("PUT", "/volumes/data?dry_run=true", Some(manifest))
    };
    assert_eq!(plan(3, "h1").expect(200).json["changes"][0]["field"], "size");
    assert_eq!(plan(1, "h1").problem().errors[0].pointer, "/spec/size");
    assert_eq!(plan(2, "h2").problem().errors[0].pointer, "/spec/host");
    let duplicate = member.volume("data", h2).to_string();
    assert!(plan(3, "h1").expect(409).problem().detail.contains(&duplicate));
}

#[test]
fn ceph_key_is_encrypted_hidden_and_kept_by_updates() {
    let member = TestMember::start();
    let backend = json!({ "kind": "rbd", "monitors": ["mon1"], "pool": "vms", "user": "nova" });
    let mut body = json!({ "name": "ceph", "spec": { "backend": backend } });
    member.post("/pools", body.clone()).expect(422);
    body["spec"]["key"] = json!("AQmarker==");
    let created = member.post("/pools", body).expect(201).json;
    let mut update = json!({ "name": "ceph", "labels": { "a": "b" }, "spec": created["spec"] });
    member.call("PUT", "/pools/ceph", Some(update.clone())).expect(200);
    update["spec"]["backend"]["pool"] = json!("other");
    member.call("PUT", "/pools/ceph", Some(update)).expect(422);

    let (state, audit) = (member.state(), member.get("/audit?all_projects=true").json);
    let spec = &state.pools().next().unwrap().spec;
    let key = spec.key.as_ref().unwrap();
    let all = format!("{created} {audit} {} {}", json!(spec), String::from_utf8_lossy(&key.bytes));
    assert!(all.contains("pool ceph created") && !all.contains("marker"), "{all}");
    assert!(state.sealed_fields().iter().any(|field| field.value == key));
}
