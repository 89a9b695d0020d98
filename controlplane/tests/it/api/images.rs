//! Tests of blob uploads and image creation.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::time::SystemTime;

use novacron_controlplane_core::command::{ImageCommand, NewImage};
use novacron_protocol::limits::BLOB_BYTES_MAX;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::{ByteCount, Digest, ImageId, Labels, MemberId, OperationId};
use serde_json::json;
use uuid::Uuid;

use crate::api::fixture::{TestMember, eventually, kernel_manifest};

#[test]
fn image_creation_requires_all_blobs() {
    let member = TestMember::start();
    let content = b"a kernel".repeat(1000);
    let (image, manifest) = kernel_manifest(&content);
    let create =
        || member.post("/images", json!({ "name": "alpine", "spec": { "manifest": image } }));
    let problem = create().expect(409).problem();
    assert_eq!((problem.code.as_str(), problem.missing), ("blobs-missing", Some(1)));
    member.put_blob(&manifest).expect(201);
    let problem = create().expect(409).problem();
    assert_eq!((problem.code.as_str(), problem.missing), ("blobs-missing", Some(1)));

    let chunk = Digest::of(&content);
    let ask = json!({ "digests": [image, chunk, chunk] });
    let missing = member.post("/blobs/missing", ask.clone()).expect(200);
    assert_eq!(missing.json, json!({ "missing": [chunk] }));
    member.put_blob(&content).expect(201);
    member.put_blob(&content).expect(200);
    assert_eq!(member.post("/blobs/missing", ask).json, json!({ "missing": [] }));

    let created = create().expect(202);
    assert_eq!(created.json["operation"]["status"], "done", "one member of one is a majority");
    let shown = member.get("/images/alpine").expect(200);
    assert_eq!(shown.json["id"], json!(image));
    assert_eq!((&shown.json["safe"], &shown.json["holders"]), (&json!(true), &json!([1])));
    assert_eq!(shown.json["files"][0]["role"], "kernel");
    let again = create().expect(202);
    assert_eq!(again.json["image"]["id"], json!(image), "creating the same image again succeeds");

    member.create_vm("web", image);
    let used = member.call("DELETE", "/images/alpine", None).expect(409).problem();
    assert!(used.detail.contains("web"), "{}", used.detail);
    member.call("DELETE", "/vms/web", None).expect(202);
    member.call("DELETE", &format!("/images/{image}"), None).expect(204);
    member.get("/images/alpine").expect(404);
}

#[test]
fn invalid_blobs_are_rejected() {
    let member = TestMember::start();
    let content = b"content".repeat(100);
    let digest = Digest::of(&content);
    let put = |digest: &str, stored: Vec<u8>| {
        member.request("PUT", &format!("/blobs/{digest}")).send_bytes(stored)
    };
    let right = digest.to_string();
    let other = zstd::encode_all(&b"other"[..], 1).unwrap();
    let stored = zstd::encode_all(&content[..], 1).unwrap();
    for (digest, stored, status, code) in [
        ("xyz", stored.clone(), 400, "invalid-parameter"),
        (right.as_str(), other, 422, "invalid-blob"),
        (right.as_str(), content.clone(), 422, "invalid-blob"),
        (right.as_str(), stored[..stored.len() - 2].to_vec(), 422, "invalid-blob"),
        (right.as_str(), vec![0; BLOB_BYTES_MAX + 1], 422, "invalid-blob"),
        (right.as_str(), skippable(BLOB_BYTES_MAX + 1), 413, "body-too-large"),
    ] {
        let problem = put(digest, stored).problem();
        assert_eq!((problem.status, problem.code.as_str()), (status, code));
    }
    let wrong_type = member
        .request("PUT", &format!("/blobs/{digest}"))
        .header("content-type", "application/json")
        .send_bytes(stored.clone());
    assert_eq!(wrong_type.problem().code, "unsupported-media-type");
    let missing = member.post("/blobs/missing", json!({ "digests": [digest] }));
    assert_eq!(missing.json, json!({ "missing": [digest] }), "no rejected upload was stored");
    put(&right, stored).expect(201);
}

/// Builds a zstd skippable frame with `len` bytes of payload.
fn skippable(len: usize) -> Vec<u8> {
    let mut frame = 0x184d_2a50_u32.to_le_bytes().to_vec();
    frame.extend(u32::try_from(len).unwrap().to_le_bytes());
    frame.resize(8 + len, 0);
    frame
}

#[test]
fn invalid_manifest_is_rejected() {
    let member = TestMember::start();
    let garbage = b"no manifest";
    member.put_blob(garbage).expect(201);
    let create = |manifest: ImageId| {
        member.post("/images", json!({ "name": "x", "spec": { "manifest": manifest } }))
    };
    let problem = create(ImageId(Digest::of(garbage))).expect(422).problem();
    assert_eq!(
        (problem.code.as_str(), problem.errors[0].pointer.as_str()),
        ("invalid-blob", "/spec/manifest")
    );
    let too_many = vec![Digest::of(b""); 10_001];
    let problem =
        member.post("/blobs/missing", json!({ "digests": too_many })).expect(422).problem();
    assert_eq!(problem.errors[0].pointer, "/digests");
}

#[test]
fn gc_runs_while_an_image_cannot_be_replicated() {
    let member = TestMember::start();
    let (needed, old) = (member.image("needed").0, Digest::of(b"of a deleted image"));
    member.put_blob(b"of a deleted image").expect(201);
    // Register an image whose only copy is on member 9. That member does not exist, so replicating
    // the image always fails.
    let image = ImageId(Digest::of(b"lost"));
    member.propose(
        ImageCommand::Import(NewImage {
            name: "lost".parse().unwrap(),
            labels: Labels::default(),
            boot: ImageBoot { image, files: Vec::new(), cmdline: String::new() },
            size: ByteCount::mib(1),
            holder: MemberId(9),
            operation: OperationId::from_uuid(Uuid::new_v4()),
        })
        .into(),
    );
    for digest in [needed, old] {
        let blob = File::options().write(true).open(member.blob_path(digest)).unwrap();
        blob.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    member.start_blob_replication();
    eventually(|| (!member.blob_path(old).exists()).then_some(()));
    assert!(member.blob_path(needed).exists());
}

#[test]
fn uploaded_file_becomes_a_valid_image() {
    let member = TestMember::start();
    let upload = |query: &str, content: &[u8]| {
        member
            .request("POST", &format!("/image-imports/upload?{query}"))
            .send_bytes(content.to_vec())
    };
    let disk = [vec![0; 2 << 20], b"end".to_vec()].concat();
    let created = upload("name=disk", &disk).expect(202).json;
    assert_eq!(created["image"]["files"][0]["digest"], json!(Digest::of(&disk)));
    // This route verifies every blob against the manifest.
    member.post("/images", json!({ "name": "disk", "spec": created["image"]["spec"] })).expect(202);
    assert_eq!(upload("name=disk", b"x").problem().code.as_str(), "name-taken");

    let mut partitioned = [0_u8; 512];
    (partitioned[450], partitioned[458]) = (0x83, 8);
    partitioned[510..].copy_from_slice(b"\x55\xaa");
    for (content, cause) in [
        (&b""[..], "is empty"),
        (&b"KDMV"[..], "novacron image import"),
        (&b"QFI\xfb"[..], "the disk "),
        (&partitioned[..], "is truncated"),
    ] {
        let detail = upload("name=other", content).expect(422).problem().detail;
        assert!(detail.contains(cause), "{detail}");
    }
    upload("name=other&raw=true", b"KDMV").expect(202);

    let packed = zstd::bulk::compress(&disk[1..], 3).unwrap();
    upload("name=packed", &packed).expect(422);
    upload("name=packed&convert=true", &packed[..packed.len() - 1]).expect(422);
    let unpacked = upload("name=packed&convert=true", &packed).expect(202).json;
    assert_eq!(unpacked["image"]["files"][0]["digest"], json!(Digest::of(&disk[1..])));
}

#[test]
fn pull_from_a_url_needs_an_administrator_and_a_matching_checksum() {
    let (member, disk) = (TestMember::start(), [0_u8; 4096]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/disk.img", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().take(2).map(Result::unwrap) {
            let _ = BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4096\r\n\r\n").unwrap();
            stream.write_all(&disk).unwrap();
        }
    });
    let pull = |token: &str, source: &str, checksum: &str| {
        let body = json!({ "name": "pulled", "source": source, "checksum": checksum });
        member.request("POST", "/image-imports/pull").bearer(token).send(Some(body))
    };
    let sha256 = "ad7facb2586fc6e966c004d7d1d16b024f5805ff7cb47c7a85dabd8b48892ca7";
    let operator = member.user("operator", "operator");
    pull(&operator, &url, sha256).expect(403);
    pull(&operator, "debian-12", &url).expect(403);
    assert_eq!(pull(&operator, "/etc/passwd", sha256).problem().errors[0].pointer, "/source");
    assert_eq!(pull(&member.admin, &url, &"0".repeat(64)).problem().errors[0].pointer, "/checksum");
    member.get("/images/pulled").expect(404);
    let created = pull(&member.admin, &url, sha256).expect(202).json;
    assert_eq!(created["image"]["files"][0]["digest"], json!(Digest::of(&disk)));
}
