//! Tests of copying images to a peer.

use novacron_protocol::federation::image::{ImageRequest, ImageResponse, ImageStep};
use novacron_protocol::storage::image::ImageManifest;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::federation::{FederationRequest, FederationResponse};
use novacron_protocol::{Digest, ImageId};
use serde_json::{Value, json};

use super::{peer, peered};
use crate::api::fixture::{TIMEOUT, TestMember, TestResponse, eventually, kernel_manifest};

fn replicate(member: &TestMember, image: &str, body: Value) -> TestResponse {
    member.post(&format!("/images/{image}/replicate"), body)
}

/// Creates an image from `kernel` and a command line that is the image's name.
fn kernel_image(member: &TestMember, name: &str, kernel: &[u8]) -> ImageId {
    let manifest = ImageManifest::from_blob(&kernel_manifest(kernel).1).unwrap();
    let (id, bytes) = ImageManifest { cmdline: name.to_owned(), ..manifest }.to_blob().unwrap();
    member.put_blob(kernel);
    member.put_blob(&bytes).expect(201);
    member.post("/images", json!({ "name": name, "spec": { "manifest": id } })).expect(202);
    id
}

fn noise() -> Vec<u8> {
    (0..4096_u32).flat_map(|it| Digest::of(&it.to_le_bytes()).0).collect()
}

/// Sends one step of a copy directly, followed by `content` as a blob.
fn send(
    from: &TestMember,
    to: &TestMember,
    step: ImageStep,
    content: &[u8],
) -> Result<ImageResponse, String> {
    let request =
        FederationRequest::Image(ImageRequest { project: "default".parse().unwrap(), step });
    let frames = if content.is_empty() { vec![] } else { zstd::encode_all(content, 1).unwrap() };
    let (links, class) = (&from.federation.links, TrafficClass::Bulk);
    let call = links.call_with_body(to.cluster_id(), class, request, &frames[..], TIMEOUT);
    match from.runtime.block_on(Box::pin(call)).map_err(|error| error.to_string())?.0 {
        FederationResponse::Image(response) => Ok(response),
        other => panic!("{other:?}"),
    }
}

#[test]
fn copy_keeps_the_id_and_sends_only_missing_blobs() {
    let (east, west) = peered();
    let (kernel, to_west) = (noise(), || json!({ "to_cluster": "west" }));
    let sent =
        |image| replicate(&east, image, to_west()).expect(200).json["sent"].as_u64().unwrap();
    let id = kernel_image(&east, "one", &kernel);
    assert!(sent("one") > kernel.len() as u64);
    assert_eq!(west.get("/images/one").expect(200).json["id"], json!(id));
    assert_eq!(sent("one"), 0);
    kernel_image(&east, "two", &kernel);
    assert!((1..1000).contains(&sent("two")), "only the manifest differs");

    let audit = |member: &TestMember| member.get("/audit?all_projects=true").json.to_string();
    eventually(|| audit(&east).contains("copy to peer west").then_some(()));
    eventually(|| audit(&west).contains("image two imported").then_some(()));
}

#[test]
fn interrupted_copy_resumes() {
    let (east, west) = peered();
    let kernel = noise();
    kernel_image(&east, "one", &kernel);
    let stored = send(&east, &west, ImageStep::Store(Digest::of(&kernel)), &kernel);
    assert_eq!(stored, Ok(ImageResponse::Stored));
    let copied = replicate(&east, "one", json!({ "to_cluster": "west" })).expect(200);
    assert!(copied.json["sent"].as_u64().unwrap() < 1000, "{}", copied.json);
    west.get("/images/one").expect(200);
}

#[test]
fn name_of_a_different_image_is_not_reused() {
    let (east, west) = peered();
    east.image("os");
    let theirs = kernel_image(&west, "os", b"another kernel");
    let refused = replicate(&east, "os", json!({ "to_cluster": "west" })).expect(409);
    assert_eq!(refused.problem().code, "name-taken");
    replicate(&east, "os", json!({ "to_cluster": "west", "name": "new" })).expect(200);
    let again = replicate(&east, "os", json!({ "to_cluster": "west" })).expect(200);
    assert_eq!(again.json, json!({ "name": "new", "sent": 0 }));
    assert_eq!(west.get("/images/os").json["id"], json!(theirs));
}

#[test]
fn copy_needs_the_grants_of_both_clusters() {
    let (east, west) = (TestMember::named("east"), TestMember::named("west"));
    peer(&east, &west, &["default"], "viewer");
    east.image("os");
    replicate(&east, "os", json!({ "to_cluster": "west" })).expect(403);
    replicate(&east, "os", json!({ "to_cluster": "north" })).expect(404);
    east.project("shop", json!({}));
    east.image_in("shop", "private");
    let path = "/images/private/replicate?project=shop";
    let refused = east.post(path, json!({ "to_cluster": "west" })).expect(404);
    assert_eq!(refused.problem().detail, "there is no peer west for project shop");
    assert_eq!(west.state().images().count(), 0);
}

#[test]
fn peer_cannot_use_blobs_that_it_only_names() {
    let (east, west) = peered();
    let (secret, name) = (noise(), || "stolen".parse().unwrap());
    let digest = Digest::of(&secret);
    west.put_blob(&secret).expect(201);
    let missing = send(&east, &west, ImageStep::ListMissing(vec![digest]), b"");
    assert_eq!(missing, Ok(ImageResponse::Missing(vec![digest])));
    let wrong = send(&east, &west, ImageStep::Store(digest), b"a guess").unwrap_err();
    assert!(wrong.contains("digest mismatch"), "{wrong}");

    let (image, manifest) = kernel_manifest(&secret);
    send(&east, &west, ImageStep::Store(image.0), &manifest).unwrap();
    let refused = send(&east, &west, ImageStep::Register { image, name: name() }, b"").unwrap_err();
    assert!(refused.contains(&format!("there is no blob {digest}")), "{refused}");

    let project = Some("shop".parse().unwrap());
    let manifest = ImageManifest { project, ..ImageManifest::from_blob(&manifest).unwrap() };
    let (image, manifest) = manifest.to_blob().unwrap();
    send(&east, &west, ImageStep::Store(image.0), &manifest).unwrap();
    let refused = send(&east, &west, ImageStep::Register { image, name: name() }, b"").unwrap_err();
    assert!(refused.contains("another project"), "{refused}");
    assert_eq!(west.state().images().count(), 0);
}
