//! Tests of secrets, write-only user-data and key rotation.

use std::fs;
use std::path::Path;

use novacron_controlplane::secrets::{KeyringError, SealPurpose};
use novacron_controlplane_core::command::{KeyCommand, ResealedValue};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::identity::secret::{DataKey, WrappedKey};
use novacron_protocol::Digest;
use novacron_protocol::encoding::tagged;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::SECRET_BYTES_MAX;
use novacron_protocol::vm::VmState;
use serde_json::{Value, json};

use crate::api::fixture::{TestMember, TestResponse, eventually};

const MARKER: &str = "marker-4f1c";
const TEXT: &str = "#cloud-config\npassword: marker-4f1c\n";

/// Starts a member with the secret `init` and the VM `web`, which both hold [`TEXT`].
fn populated() -> TestMember {
    let member = TestMember::start();
    member.image("tiny");
    member.post("/secrets", secret("init", TEXT)).expect(201);
    create_vm(&member, "web", json!({ "user_data": TEXT })).expect(202);
    member
}

fn secret(name: &str, value: &str) -> Value {
    json!({ "name": name, "spec": { "value": value } })
}

fn create_vm(member: &TestMember, name: &str, cloud_init: Value) -> TestResponse {
    let mut body = member.vm_body(name, member.state().images().next().unwrap().meta.id);
    body["spec"]["cloud_init"] = cloud_init;
    member.post("/vms", body)
}

fn user_data(member: &TestMember, vm: &str) -> Value {
    member.get(&format!("/vms/{vm}/user-data")).expect(200).json["user_data"].clone()
}

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

fn any_file_contains(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| any_file_contains(&entry.unwrap().path(), text)),
        Err(_) => fs::read(path).is_ok_and(|bytes| contains(&bytes, text)),
    }
}

#[test]
fn plaintext_appears_only_in_an_audited_reveal() {
    let member = populated();
    let broken = json!({ "user_data": format!("#cloud-config\n{MARKER}: 1\n{MARKER}: *{MARKER}") });
    let warned = create_vm(&member, "broken-yaml", broken).expect(202).body;
    assert!(contains(&warned, "not valid YAML") && !contains(&warned, MARKER));
    // The error for a value of the wrong type quotes it, and must not reach the audit log.
    assert!(create_vm(&member, "misplaced", json!(MARKER)).status >= 400);
    assert_eq!(user_data(&member, "web"), TEXT);
    assert_eq!(member.get("/secrets/init/value").json["value"], TEXT);

    for role in ["viewer", "operator"] {
        let token = member.user(role, role);
        let get = |path| member.request("GET", path).bearer(&token).send(None);
        get("/vms/web/user-data").expect(403);
        get("/secrets/init/value").expect(403);
        for path in ["/vms", "/vms/web", "/secrets", "/secrets/init", "/events", "/operations"] {
            let body = get(path).expect(200).body;
            assert!(!contains(&body, MARKER) && !contains(&body, "sealed"), "{path}");
        }
    }
    let audit = eventually(|| {
        Some(member.get("/audit/export").body).filter(|body| contains(body, "denied"))
    });
    assert!(contains(&audit, "secret init revealed") && contains(&audit, "VM web revealed"));
    assert!(!contains(&audit, MARKER));
    let uncompressed_snapshot = tagged::encode(&*member.state()).unwrap();
    assert!(!contains(&uncompressed_snapshot, MARKER));
    assert!(any_file_contains(&member.data, "broken-yaml"), "the search misses the Raft log");
    assert!(!any_file_contains(&member.data, MARKER));
}

#[test]
fn plan_shows_whether_user_data_changes_but_not_how() {
    let member = populated();
    let plan = |text: Value| {
        let mut spec = member.get("/vms/web").json["spec"].clone();
        spec["cloud_init"]["user_data"] = text;
        member.call("PUT", "/vms/web/spec?dry_run=true", Some(spec)).expect(200)
    };
    for same in ["<redacted>", TEXT] {
        let plan = plan(json!(same)).json;
        assert_eq!((&plan["changes"], &plan["warnings"]), (&json!([]), &Value::Null));
    }
    for different in [json!(format!("{TEXT}a: 1")), Value::Null] {
        let plan = plan(different);
        assert_eq!(plan.json["changes"][0]["field"], "cloud_init/user_data");
        assert!(!contains(&plan.body, MARKER));
    }
}

#[test]
fn vm_keeps_its_copy_of_a_secret_until_its_manifest_is_applied_again() {
    let member = populated();
    create_vm(&member, "db", json!({ "user_data_secret": "init" })).expect(202);
    member.call("PUT", "/secrets/init", Some(secret("init", "#!/bin/sh"))).expect(200);
    let mut spec = member.get("/vms/db").json["spec"].clone();
    member.call("PUT", "/vms/db/spec", Some(spec.clone())).expect(202);
    assert_eq!(user_data(&member, "db"), TEXT);

    spec["cloud_init"] = json!({ "user_data_secret": "init" });
    member.call("PUT", "/vms/db/spec", Some(spec)).expect(202);
    member.call("DELETE", "/secrets/init", None).expect(204);
    assert_eq!(user_data(&member, "db"), "#!/bin/sh");
}

#[test]
fn placeholders_ciphertext_and_foreign_secrets_are_refused() {
    let member = populated();
    member.project("other", json!({}));
    member.post("/secrets?project=other", secret("foreign", TEXT)).expect(201);
    member.post("/secrets", secret("copy", "<redacted>")).expect(422);
    member.post("/secrets", secret("large", &"x".repeat(SECRET_BYTES_MAX + 1))).expect(422);
    for (field, cloud_init) in [
        ("user_data", json!({ "user_data": "<redacted>" })),
        ("user_data", json!({ "user_data": "<redacted>\npackages: [git]" })),
        ("user_data", json!({ "user_data": TEXT, "user_data_secret": "init" })),
        ("user_data_secret", json!({ "user_data_secret": "foreign" })),
        ("sealed_user_data", json!({ "sealed_user_data": { "key": 1, "bytes": [1] } })),
    ] {
        let problem = create_vm(&member, "db", cloud_init).expect(422).problem();
        assert_eq!(problem.errors[0].pointer, format!("/spec/cloud_init/{field}"));
    }
    let (state, other) = (member.state(), "other".parse().unwrap());
    let sealed = state.vms().next().unwrap().spec.cloud_init.sealed_user_data.as_ref().unwrap();
    let opened = member.keyring.open_cached(SealPurpose::Project(&other), sealed);
    assert!(matches!(opened, Err(KeyringError::Invalid)));
}

#[test]
fn rotation_keeps_values_and_passwords_and_retires_the_old_key() {
    let member = populated();
    // Together, these secrets exceed the size limit of one Raft command.
    for name in ["a", "b", "c", "d"] {
        member.post("/secrets", secret(name, &name.repeat(SECRET_BYTES_MAX))).expect(201);
    }
    member.user("ann", "viewer");
    let password = "a long enough password";
    member.call("PUT", "/users/ann/password", Some(json!({ "password": password }))).expect(204);
    let log_in = || member.post("/auth/login", json!({ "user": "ann", "password": password }));
    log_in().expect(200);
    let (before, vm) = (member.state(), member.get("/vms/web").json);

    let keys = member.call("POST", "/keys/rotate?root=true", None).expect(200).json;
    assert_ne!(keys["keys"][0]["root"], keys["keys"][1]["root"]);
    eventually(|| member.state().data_key(1).is_none().then_some(()));

    assert_eq!(member.state().key_usage()[&2], 8, "a VM, five secrets, a password, a signing key");
    assert_eq!(user_data(&member, "web"), TEXT);
    assert_eq!(member.get("/vms/web").json["etag"], vm["etag"]);
    log_in().expect(200);
    let old = before.sealed_fields()[0];
    assert!(matches!(
        member.keyring.open_cached(old.purpose, old.value),
        Err(KeyringError::Invalid)
    ));
}

#[test]
fn backup_fails_rather_than_omit_the_root_key() {
    let member = populated();
    fs::remove_file(member.data.join("secrets.key")).unwrap();
    member.call("POST", "/cluster/backup", None).expect(503);
    member.call("POST", "/keys/rotate", None).expect(200);
    eventually(|| member.state().data_key(1).is_none().then_some(()));
    member.call("POST", "/cluster/backup", None).expect(200);
}

#[test]
fn migration_is_refused_while_user_data_needs_a_locked_key() {
    let member = populated();
    let vm = member.state().vms().next().unwrap().clone();
    member.run_vm(vm.meta.id, member.host("h1"), VmState::Running);
    let migrate = || member.post("/vms/web/migrate", json!({}));
    // This member has no Vault, so it cannot unlock the new key.
    let wrapped = WrappedKey::Vault { ciphertext: "vault:v1:AAAA".to_owned() };
    let created_at = member.clock.timestamp();
    let key = DataKey { id: 2, fingerprint: Digest([1; 32]), wrapped, created_at };
    member.propose(KeyCommand::Add(key).into());
    assert!(contains(&migrate().body, "no host can take"), "no VM needs the key yet");

    let bytes = vm.spec.cloud_init.sealed_user_data.unwrap().bytes;
    let (holder, old) = (Some(ResourceId::Vm(vm.meta.id)), Digest::of(&bytes));
    let value = ResealedValue { holder, old, new: Sealed { key: 2, bytes } };
    member.propose(KeyCommand::Reseal(vec![value]).into());
    assert!(contains(&migrate().expect(503).body, "encryption key is unavailable"));
}
