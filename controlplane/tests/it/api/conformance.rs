//! Tests the API conventions that every resource kind must follow.
//!
//! The kinds come from `GET /kinds` and their sample manifests from the OpenAPI document, so a new
//! kind that uses the generic CRUD handlers is covered without a change here.

use novacron_api::resource::{KindInfo, ResourceMeta, ResourceVerb};
use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{ImportCommand, Manifest, PeerCommand};
use novacron_controlplane_core::resources::cluster::drill::DrillSpec;
use novacron_protocol::federation::peer::PeerContact;
use novacron_protocol::import::batch::ImportBatchSpec;
use novacron_protocol::import::source::ImportSourceSpec;
use novacron_protocol::{ClusterId, ObjectId};
use serde_json::{Value, json};
use uuid::Uuid;

use super::fixture::{TestMember, TestResponse};

#[test]
fn every_kind_conforms() {
    let member = TestMember::start();
    let kinds: Vec<KindInfo> = serde_json::from_value(member.get("/kinds").json).unwrap();
    let document = member.get("/openapi.json").json;
    assert!(kinds.len() >= 8, "{kinds:?}");
    for kind in &kinds {
        println!("checking {}", kind.plural);
        let check = KindCheck { member: &member, kind, path: format!("/{}", kind.plural) };
        let create = &document["paths"][format!("/api/v1{}", check.path)]["post"];
        check.populate(&create["requestBody"]["content"]["application/json"]["example"]["spec"]);
        let mut objects = check.list();
        objects.iter().for_each(|object| check.get(object));
        let sample = objects.iter().position(|it| it["name"] == "two").unwrap_or(0);
        let object = objects.swap_remove(sample);
        if kind.verbs.contains(&ResourceVerb::Update) {
            check.update(&object);
        }
        if kind.verbs.contains(&ResourceVerb::Delete) && check.is_stored() {
            check.delete(&object);
        }
    }
}

struct KindCheck<'a> {
    member: &'a TestMember,
    kind: &'a KindInfo,
    path: String,
}

impl KindCheck<'_> {
    /// Returns whether resources of this kind are stored as separate objects in the cluster state.
    /// Volumes are the exception: they are only listed in their host's inventory. They have no
    /// ETag, and changing them requires an agent.
    fn is_stored(&self) -> bool {
        self.kind.name != "volume"
    }

    fn path_of(&self, id_or_name: &Value) -> String {
        format!("{}/{}", self.path, id_or_name.to_string().trim_matches('"'))
    }

    fn items(&self, query: &str) -> Vec<Value> {
        let page = self.member.get(&format!("{}?{query}", self.path)).expect(200);
        page.json["items"].as_array().unwrap().clone()
    }

    /// Creates two API resources of the kind under test, such as two VMs. `example` is the spec for
    /// kinds that need no special setup. Creates nothing for members and operations.
    fn populate(&self, example: &Value) {
        let member = self.member;
        for name in ["one", "two"] {
            match self.kind.name.as_str() {
                "member" | "operation" => {}
                "token" => _ = member.post("/tokens", json!({ "role": "host" })).expect(201),
                "peer" => record_peer(member, &format!("far-{name}")),
                "backup" => _ = member.failed_backup("default", name),
                "drill" => record_drill(member, &format!("isolated-{name}")),
                "import-source" => {
                    let secret = format!("password-{name}");
                    member
                        .post("/secrets", json!({ "name": secret, "spec": { "value": "x" } }))
                        .expect(201);
                    self.create(
                        name,
                        &json!({ "address": "vcenter.example.com", "secret": secret }),
                    );
                }
                "import-batch" => record_batch(member, name),
                "host" => _ = member.host(name),
                "volume" => _ = member.volume(name, member.host(&format!("storage-{name}"))),
                "image" => self.create(name, &json!({ "manifest": member.upload_image(name) })),
                "vm" => {
                    let image = member.image(&format!("boot-{name}"));
                    self.create(name, &member.vm_body(name, image)["spec"]);
                }
                "recovery-plan" => {
                    let peer = format!("standby-{name}");
                    record_peer(member, &peer);
                    let spec = json!({ "projects": ["default"], "role": "operator" });
                    let manifest = json!({ "name": peer, "spec": spec });
                    member.call("PUT", &format!("/peers/{peer}"), Some(manifest)).expect(200);
                    self.create(name, &json!({ "peer": peer }));
                }
                "reservation" => {
                    member.host(&format!("reserved-{name}"));
                    let image = member.image(&format!("reserved-{name}"));
                    let body = member.vm_body(&format!("future-{name}"), image);
                    member.post("/reservations", body).expect(201);
                }
                "pool" => {
                    let mut spec = example.clone();
                    spec["backend"]["path"] = json!(format!("/mnt/{name}"));
                    self.create(name, &spec);
                }
                "instance-group" => {
                    let vm = member.vm_body(name, member.image(&format!("template-{name}")));
                    self.create(name, &json!({ "size": 0, "template": vm["spec"] }));
                }
                _ => self.create(name, example),
            }
        }
    }

    fn create(&self, name: &str, spec: &Value) {
        let (member, path) = (self.member, self.path_of(&json!(name)));
        let mut manifest = json!({ "name": name, "labels": { "sample": name }, "spec": spec });
        let dry_run = member.post(&format!("{}?dry_run=true", self.path), manifest.clone());
        assert_eq!(dry_run.expect(200).json.get("token"), None);
        member.get(&path).expect(404);

        assert_success(&member.post(&self.path, manifest.clone()));
        let object = member.get(&path).expect(200).json;
        assert_eq!((&object["labels"], &object["owner"]), (&manifest["labels"], &json!("admin")));
        assert_eq!(self.items(&format!("label=sample={name}")), [object]);
        // Images are content-addressed, so importing the same one again succeeds.
        if self.kind.name != "image" {
            assert_eq!(member.post(&self.path, manifest.clone()).problem().code, "name-taken");
        }
        manifest["spec"]["unknown"] = json!(1);
        assert_invalid(&member.post(&self.path, manifest), "/spec/unknown");
    }

    /// Lists all API resources of the kind under test, and checks that pagination and filters work.
    fn list(&self) -> Vec<Value> {
        let all = self.items("project=default");
        let (mut paged, mut cursor) = (Vec::new(), String::new());
        loop {
            let page = self.member.get(&format!("{}?limit=1{cursor}", self.path)).expect(200).json;
            assert_eq!(page["items"].as_array().unwrap().len(), 1);
            paged.push(page["items"][0].clone());
            let Some(token) = page["next_page_token"].as_str() else { break };
            cursor = format!("&page_token={token}");
            let filtered = self.member.get(&format!("{}?label=a=b{cursor}", self.path));
            assert_eq!(filtered.problem().code, "invalid-page-token");
        }
        assert_eq!(paged, all);
        let prefix = format!("name_prefix={}", all[0]["name"].as_str().unwrap());
        assert_eq!(self.items(&prefix), all[..1]);
        assert!(self.items("label=no=match").is_empty());
        // Kinds that belong to the cluster ignore the project.
        let project_kinds = [
            "vm",
            "image",
            "volume",
            "secret",
            "binding",
            "backup",
            "operation",
            "schedule",
            "instance-group",
            "import-batch",
            "recovery-plan",
            "reservation",
            "security-group",
        ];
        let status = if project_kinds.contains(&self.kind.name.as_str()) { 404 } else { 200 };
        self.member.get(&format!("{}?project=other", self.path)).expect(status);
        self.member.get(&format!("{}?unknown=1", self.path)).expect(400);
        assert_eq!(self.member.get(&self.path_of(&json!("missing"))).problem().code, "not-found");
        all
    }

    fn get(&self, object: &Value) {
        assert_eq!(object["project"], "default");
        for key in ["id", "name"] {
            let response = self.member.get(&self.path_of(&object[key])).expect(200);
            assert_eq!(response.json, *object);
            assert!(response.header("x-novacron-index").is_some());
            if self.is_stored() {
                let meta: ResourceMeta<Value> = serde_json::from_value(object.clone()).unwrap();
                assert_eq!(response.header("etag").unwrap(), format!("\"{}\"", meta.etag));
            }
        }
    }

    fn update(&self, object: &Value) {
        let path = self.path_of(&object["name"]);
        let put = |query: &str, etag: &str, manifest: &Value| {
            let request = self.member.request("PUT", &format!("{path}{query}"));
            request.header("if-match", etag).send(Some(manifest.clone()))
        };
        let mut manifest =
            json!({ "name": "renamed", "labels": object["labels"], "spec": object["spec"] });
        assert_invalid(&put("", "", &manifest), "/name");
        manifest["name"] = object["name"].clone();
        assert_eq!(put("?dry_run=true", "", &manifest).expect(200).json["changes"], json!([]));
        put("", "\"0\"", &manifest).expect(if self.is_stored() { 412 } else { 400 });

        manifest["labels"]["tier"] = json!("gold");
        let plan = put("?dry_run=true", "", &manifest);
        if ["host", "volume"].contains(&self.kind.name.as_str()) {
            return assert_invalid(&plan, "/labels");
        }
        assert_eq!(plan.expect(200).json["changes"][0]["field"], "labels/tier");
        assert_eq!(self.member.get(&path).json, *object, "a dry run does not change the object");
        let etag = format!("\"{}\"", object["etag"]);
        assert_success(&put("", &etag, &manifest));
        assert_eq!(self.items("label=tier=gold")[0]["id"], object["id"]);
        put("", &etag, &manifest).expect(412);
    }

    fn delete(&self, object: &Value) {
        let path = self.path_of(&object["name"]);
        let delete = |header, value| self.member.request("DELETE", &path).header(header, value);
        delete("if-match", "\"0\"").send(None).expect(412);
        // The fixture's only member cannot be removed.
        if self.kind.name != "member" {
            for _ in 0..2 {
                assert_success(&delete("idempotency-key", &path).send(None));
            }
            self.member.get(&path).expect(404);
            self.member.call("DELETE", &path, None).expect(404);
        }
    }
}

/// Stores a peer directly, because the API needs a second cluster for that.
fn record_peer(member: &TestMember, name: &str) {
    let spec = json!({ "projects": [], "role": "viewer", "accept_migrations": false });
    let (id, spec) = (ClusterId::from_uuid(Uuid::now_v7()), serde_json::from_value(spec).unwrap());
    let manifest = Box::new(Manifest::new(id, name.parse().unwrap(), spec));
    let contact = PeerContact { trust: member.authority.trust().clone(), addresses: Vec::new() };
    member.propose(PeerCommand::Add { manifest, contact }.into());
}

/// Stores a finished drill, after checking that the API refuses it, because drills are disabled.
/// A batch with VMs would need a host that reaches a source.
fn record_batch(member: &TestMember, name: &str) {
    let (source, id) = (format!("for-{name}"), || ObjectId::from_uuid(Uuid::now_v7()));
    let spec: ImportBatchSpec =
        serde_json::from_value(json!({ "source": source, "vms": [] })).unwrap();
    member.propose(Command::create(Manifest::new(
        id(),
        spec.source.clone(),
        ImportSourceSpec::default(),
    )));
    let batch = Box::new(Manifest::new(id(), name.parse().unwrap(), spec));
    member.propose(Command::from(ImportCommand::Start { batch, vms: Vec::new() }));
}

fn record_drill(member: &TestMember, host: &str) {
    member.host(host);
    let request = json!({
        "experiment": "sample", "fault": { "kind": "isolate-host", "host": host },
        "duration_ms": 1_000, "recovery_ms": 1_000, "blast_radius": { "hosts": 1, "vms": 0 },
    });
    let refused = member.post("/drills", request.clone()).expect(409);
    assert_eq!(refused.json["detail"], "failure drills are disabled on this member");
    let spec = json!({ "request": request, "result": { "outcome": "passed", "reason": "sample" } });
    let spec: DrillSpec = serde_json::from_value(spec).unwrap();
    member.propose(Command::create(Manifest::unnamed(ObjectId::from_uuid(Uuid::now_v7()), spec)));
}

#[track_caller]
fn assert_success(response: &TestResponse) {
    assert!((200..300).contains(&response.status), "{}", response.json);
    assert_eq!(response.status == 202, response.json["operation"]["id"].is_string());
}

#[track_caller]
fn assert_invalid(response: &TestResponse, pointer: &str) {
    let problem = response.problem();
    assert_eq!((problem.status, problem.errors[0].pointer.as_str()), (422, pointer));
}
