//! Tests that projects are isolated from each other.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};

use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::vm::VmState;
use novacron_protocol::{Digest, HostId, ImageId};
use serde_json::{Value, json};

use super::requests::{Targets, samples};
use crate::api::fixture::{TestMember, TestResponse, kernel_manifest};

const UNKNOWN_ID: &str = "01920000-0000-7000-8000-0000000000ff";
const MAC: &str = "52:54:00:01:02:03";

impl TestMember {
    /// Creates a project and returns its id.
    pub(crate) fn project(&self, name: &str, quota: Value) -> String {
        let mut body = json!({ "name": name });
        body["spec"]["quota"] = quota;
        id_of(&self.post("/projects", body).expect(201).json)
    }

    pub(crate) fn image_in(&self, project: &str, name: &str) -> ImageId {
        let manifest = self.upload_image(&format!("{project}/{name}"));
        let body = json!({ "name": name, "spec": { "manifest": manifest } });
        let created = self.post(&format!("/images?project={project}"), body).expect(202);
        id_of(&created.json["image"]).parse().unwrap()
    }

    /// Creates a user whose only role is `role` in `project`, and returns their token.
    pub(crate) fn project_user(&self, name: &str, project: &str, role: &str) -> String {
        let user = self.post("/users", json!({ "name": name, "spec": {} })).expect(201);
        let spec = json!({ "subject": { "kind": "user", "name": name }, "role": role });
        let path = format!("/bindings?project={project}");
        self.post(&path, json!({ "name": name, "spec": spec })).expect(201);
        user.json["token"].as_str().unwrap().to_owned()
    }
}

fn id_of(object: &Value) -> String {
    object["id"].as_str().unwrap().to_owned()
}

/// A cluster with the project `shop`, which Ann administers, and the project `hidden`, which has
/// one object of each kind. All those objects are called `hidden` too.
struct TwoProjects {
    member: TestMember,
    ann: String,
    host: HostId,
    image: ImageId,
    /// Ids of the hidden objects, by path parameter.
    hidden: BTreeMap<&'static str, String>,
}

impl TwoProjects {
    fn start() -> Self {
        let member = TestMember::start();
        let (host, project) = (member.host("h1"), member.project("hidden", json!({})));
        let image = member.image_in("hidden", "hidden");
        let mut body = member.vm_body("hidden", image);
        body["spec"]["networks"] = json!([{ "bridge": "br0", "mac": MAC }]);
        let vm = member.post("/vms?project=hidden", body).expect(202).json;
        member.run_vm(id_of(&vm["vm"]).parse().unwrap(), host, VmState::Running);
        let volume = member.volume("hidden", host);
        let mut inventory = member.state().host(host).unwrap().status.inventory.clone().unwrap();
        inventory.volumes[0].project = "hidden".parse().ok();
        member.propose(HostCommand::SetInventory { host, inventory }.into());
        let secret = json!({ "name": "hidden", "spec": { "value": "hidden" } });
        let secret = member.post("/secrets?project=hidden", secret).expect(201).json;
        member.project_user("hidden", "hidden", "viewer");
        let hidden = BTreeMap::from([
            ("project", project),
            ("image", image.to_string()),
            ("vm", id_of(&vm["vm"])),
            ("operation", id_of(&vm["operation"])),
            ("volume", volume.to_string()),
            ("secret", id_of(&secret)),
            ("backup", member.failed_backup("hidden", "hidden").to_string()),
            ("binding", id_of(&member.get("/bindings/hidden?project=hidden").json)),
            ("user", id_of(&member.get("/users/hidden").json)),
        ]);
        member.project("shop", json!({ "disk": 3_u64 << 30 }));
        let (ann, image) =
            (member.project_user("ann", "shop", "admin"), member.image_in("shop", "own"));
        Self { member, ann, host, image, hidden }
    }

    fn get(&self, path: &str) -> TestResponse {
        self.member.request("GET", path).bearer(&self.ann).send(None)
    }

    fn post(&self, path: &str, body: Value) -> TestResponse {
        self.member.request("POST", path).bearer(&self.ann).send(Some(body))
    }

    #[track_caller]
    fn assert_nothing_hidden(&self, text: &str) {
        for marker in self.hidden.values().map(String::as_str).chain(["hidden"]) {
            assert!(!text.contains(marker), "{marker} appears in {text}");
        }
    }

    /// Calls every route as Ann, and returns each route with its response.
    fn sweep(&self, project: &str, object: &dyn Fn(&str) -> String) -> Vec<(String, TestResponse)> {
        let mut all = samples(&self.member, &Targets { project, image: self.image, object });
        // Keep the objects until all other routes have seen them.
        all.sort_by_key(|it| it.method == "DELETE" || it.route.ends_with("/rename"));
        all.into_iter()
            .filter(|it| it.permission != "public" && !it.route.ends_with("/openapi.json"))
            .map(|it| (format!("{} {}", it.method, it.route), it.send(&self.member, &self.ann)))
            .collect()
    }

    /// Asserts that no route's response depends on whether `project` and the objects exist, other
    /// than by repeating the request. `objects` returns a hidden and an unknown path parameter.
    fn assert_same(&self, projects: [&str; 2], objects: &dyn Fn(&str) -> [String; 2]) {
        let [hidden, unknown] = [0, 1].map(|at| {
            let sent = self.hidden.keys().map(|kind| objects(kind)[at].clone());
            let sent: Vec<String> = sent.chain([projects[at].to_owned()]).collect();
            let responses = self.sweep(projects[at], &|kind| objects(kind)[at].clone());
            let outcome = |(route, response): (String, TestResponse)| {
                let json = &response.json;
                // A successful response can have a random login code in this field.
                let code = (response.status >= 400).then_some(&json["code"]);
                let error = json!([code, json["detail"], json["hint"], json["errors"]]);
                let error = sent.iter().fold(error.to_string(), |text, it| text.replace(it, "?"));
                format!("{route}: {} {error}", response.status)
            };
            responses.into_iter().map(outcome).collect::<Vec<_>>()
        });
        for (hidden, unknown) in hidden.iter().zip(&unknown) {
            assert_eq!(hidden, unknown);
        }
    }
}

#[test]
fn no_route_reveals_another_project() {
    let lab = TwoProjects::start();
    lab.post("/vms?project=shop", lab.member.vm_body("own", lab.image)).expect(202);
    // These checks come first, because the later ones put hidden names into Ann's own audit log.
    for list in [
        "vms",
        "images",
        "volumes",
        "backups",
        "backup-coverage",
        "operations",
        "secrets",
        "bindings",
        "projects",
        "events",
        "audit",
    ] {
        let path = format!("/{list}?all_projects=true");
        assert!(lab.member.get(&path).json.to_string().contains("hidden"), "{list}");
        lab.assert_nothing_hidden(&lab.get(&path).expect(200).json.to_string());
    }
    for name in ["own", "absent"] {
        for (route, response) in lab.sweep("shop", &|_| name.to_owned()) {
            let body = String::from_utf8_lossy(&response.body);
            lab.assert_nothing_hidden(&format!("{route}: {body}"));
        }
    }
    let before = lab.member.get("/vms/hidden?project=hidden").expect(200).json;
    let names = |_: &str| ["hidden", "absent"].map(str::to_owned);
    let ids = |kind: &str| {
        let unknown =
            if kind == "image" { Digest([9; 32]).to_string() } else { UNKNOWN_ID.to_owned() };
        let other = || ["other"; 2].map(str::to_owned);
        lab.hidden.get(kind).map_or_else(other, |id| [id.clone(), unknown])
    };
    for projects in [["shop", "shop"], ["hidden", "absent"]] {
        lab.assert_same(projects, &names);
        lab.assert_same(projects, &ids);
    }
    assert_eq!(lab.member.get("/vms/hidden?project=hidden").json, before);
}

#[test]
fn spec_cannot_use_or_name_objects_of_another_project() {
    let lab = TwoProjects::start();
    let refusal = |field: &str, value: Value| {
        let mut body = lab.member.vm_body("web", lab.image);
        body["spec"][field] = value;
        lab.member.post("/vms?project=shop", body).expect(422).problem().detail
    };
    let (image, volume) = (&lab.hidden["image"], &lab.hidden["volume"]);
    assert_eq!(refusal("image", json!(image)), format!("there is no image {image}"));
    assert_eq!(
        refusal("cdroms", json!([{ "image": image }])),
        format!("there is no image {image}")
    );
    let disks = json!([{ "name": "data", "size": 2_u64 << 30, "volume": volume }]);
    assert_eq!(refusal("disks", disks), format!("there is no volume {volume}"));
    let conflict = refusal("networks", json!([{ "bridge": "br0", "mac": MAC }]));
    assert_eq!(conflict, format!("another VM already has a NIC with address {MAC}"));
}

#[test]
fn blobs_of_another_project_are_missing_until_uploaded() {
    let lab = TwoProjects::start();
    let kernel = "hidden/hidden".repeat(100).into_bytes();
    let (manifest, encoded) = kernel_manifest(&kernel);
    let digests = json!({ "digests": [Digest::of(&kernel), lab.image] });
    let missing = lab.post("/blobs/missing?project=shop", digests).expect(200).json;
    assert_eq!(missing["missing"], json!([Digest::of(&kernel)]));
    let image = json!({ "name": "copy", "spec": { "manifest": manifest } });
    for content in [&encoded, &kernel] {
        assert_eq!(lab.post("/images?project=shop", image.clone()).problem().code, "blobs-missing");
        let path = format!("/blobs/{}?project=shop", Digest::of(content));
        let put = lab.member.request("PUT", &path).bearer(&lab.ann);
        let frames = zstd::encode_all(content.as_slice(), 1).unwrap();
        put.header("content-type", "application/zstd").send_bytes(frames).expect(201);
    }
    lab.assert_nothing_hidden(
        &lab.post("/images?project=shop", image).expect(202).json.to_string(),
    );
}

#[test]
fn explanations_hide_the_load_of_hosts_from_project_users() {
    let lab = TwoProjects::start();
    let mut body = lab.member.vm_body("big", lab.image);
    let plan = lab.post("/vms?project=shop&dry_run=true", body.clone()).expect(200).json;
    assert_eq!(plan["host"]["name"], "h1");
    assert_eq!(plan["explanation"]["hosts"][0]["summary"], "host h1 is eligible");
    body["spec"]["cpus"] = json!(8);
    let created = lab.post("/vms?project=shop", body).expect(202).json;
    assert!(created["operation"]["reason"].as_str().unwrap().ends_with("too few free CPUs"));
    let path = "/vms/big/explain?project=shop";
    assert_eq!(lab.get(path).json["hosts"][0]["filter_reasons"][0], "it has too few free CPUs");
    assert_eq!(lab.member.get(path).json["hosts"][0]["filter_reasons"][0], "8 CPUs wanted, 7 free");
}

#[test]
fn event_stream_skips_other_projects() {
    let lab = TwoProjects::start();
    let request = lab.member.request("GET", "/events?all_projects=true&after=0").bearer(&lab.ann);
    let stream = request.header("accept", "text/event-stream").open(Vec::new());
    lab.member.call("DELETE", "/vms/hidden?project=hidden", None).expect(202);
    lab.post("/vms?project=shop", lab.member.vm_body("last", lab.image)).expect(202);
    let lines = BufReader::new(stream.into_body().into_reader()).lines().map(Result::unwrap);
    assert!(lines.inspect(|it| lab.assert_nothing_hidden(it)).any(|it| it.contains("VM last")));
}

#[test]
fn users_of_the_default_project_cannot_see_or_cancel_a_drain() {
    let mut lab = TwoProjects::start();
    lab.ann = lab.member.project_user("bob", "default", "admin");
    let (host, operation) = (lab.host, UNKNOWN_ID.parse().unwrap());
    lab.member.propose(
        HostCommand::Drain { host, reason: "repair".into(), parallel: 1, operation }.into(),
    );
    let path = format!("/operations/{operation}");
    lab.member.get(&format!("{path}?project=shop")).expect(200);
    lab.get(&path).expect(404);
    lab.post(&format!("{path}/cancel"), json!({})).expect(404);
    assert_eq!(lab.get("/operations").json["items"], json!([]));
    assert!(!lab.get("/events").expect(200).json.to_string().contains("repair"));
}

#[test]
fn new_project_inherits_nothing_from_a_deleted_one_with_its_name() {
    let mut lab = TwoProjects::start();
    let delete = |path: &str| lab.member.call("DELETE", path, None);
    delete("/projects/default").expect(409);
    let refusal = delete("/projects/hidden").expect(409).problem().detail;
    assert!(refusal.contains("images, vms, secrets, backups, volumes"), "{refusal}");
    delete("/images/own?project=shop").expect(204);
    delete("/projects/shop").expect(204);
    lab.member.project("shop", json!({}));
    lab.get("/vms?project=shop").expect(404);
    lab.ann = lab.member.project_user("bob", "shop", "admin");
    for path in ["/events?project=shop", "/operations?project=shop"] {
        assert!(!lab.get(path).expect(200).json.to_string().contains(&lab.image.to_string()));
    }
}

#[test]
fn unconfirmed_volume_holds_disk_quota() {
    let lab = TwoProjects::start();
    let used = || lab.get("/projects/shop").json["usage"]["disk"].as_u64().unwrap();
    let image = used();
    let body = json!({ "name": "data", "spec": { "size": 2_u64 << 30, "host": "h1" } });
    // The fixture's host has no agent, so it never confirms the volume.
    lab.post("/volumes?project=shop", body.clone()).expect(503);
    for path in ["/volumes?project=shop", "/volumes?project=shop&dry_run=true"] {
        assert_eq!(lab.post(path, body.clone()).expect(409).problem().code, "quota-exceeded");
    }
    assert_eq!(used(), image + (2 << 30));
}
