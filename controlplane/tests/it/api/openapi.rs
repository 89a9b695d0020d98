//! Tests of the OpenAPI document.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde_json::Value;

use super::fixture::{TestMember, TestResponse};

static DOCUMENT: LazyLock<TestResponse> =
    LazyLock::new(|| TestMember::start().get("/openapi.json").expect(200));

/// Yields the HTTP method, path and JSON definition of each route in the OpenAPI document.
fn operations() -> impl Iterator<Item = (String, &'static String, &'static Value)> {
    DOCUMENT.json["paths"].as_object().unwrap().iter().flat_map(|(path, methods)| {
        let methods = methods.as_object().unwrap().iter();
        methods.map(move |(method, operation)| (method.to_uppercase(), path, operation))
    })
}

#[test]
fn checked_in_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/openapi.json");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &DOCUMENT.body).unwrap();
    }
    let is_current = std::fs::read(path).unwrap() == DOCUMENT.body;
    assert!(is_current, "{path} is out of date; run this test with UPDATE_DOCS=1");
}

#[test]
fn document_is_openapi_3_1_and_all_refs_resolve() {
    assert!(DOCUMENT.json["openapi"].as_str().unwrap().starts_with("3.1"));
    let text = DOCUMENT.json.to_string();
    let references: Vec<&str> = text.split("\"$ref\":\"#").skip(1).collect();
    assert!(references.len() > 50);
    for (pointer, _) in references.iter().map(|rest| rest.split_once('"').unwrap()) {
        assert!(DOCUMENT.json.pointer(pointer).is_some(), "{pointer}");
    }
}

#[test]
fn every_operation_has_a_unique_id_a_summary_and_an_error_response() {
    let mut ids = BTreeSet::new();
    for (method, path, operation) in operations() {
        assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{method} {path}");
        assert!(operation["summary"].is_string(), "{method} {path}");
        let has = |status: &str| operation["responses"][status].is_object();
        assert!(has("500"), "{method} {path}");
        assert!(operation["x-permission"] == "public" || has("401") && has("429"), "{path}");
    }
}

#[test]
fn documented_bounds_of_vm_fields_are_the_enforced_ones() {
    let member = TestMember::start();
    let image = member.image("base");
    for field in ["cpus", "memory", "priority", "start_order"] {
        let is_refused = |value: i64| {
            let mut body = member.vm_body("web", image);
            body["spec"][field] = value.into();
            member.post("/vms?dry_run=true", body).status == 422
        };
        let schema = &DOCUMENT.json["components"]["schemas"]["VmSpec"]["properties"][field];
        let [min, max] = ["minimum", "maximum"].map(|bound| schema[bound].as_i64().unwrap());
        let refused = [min - 1, min, max, max + 1].map(is_refused);
        assert_eq!(refused, [true, false, false, true], "{field}");
    }
}

#[test]
fn one_rule_can_name_every_documented_kind() {
    let kinds = &DOCUMENT.json["components"]["schemas"]["AccessKind"]["enum"];
    let spec = serde_json::json!({ "rules": [{ "verbs": ["read"], "kinds": kinds }] });
    let role = serde_json::json!({ "name": "reader", "spec": spec });
    TestMember::start().post("/roles", role).expect(201);
}

mod integrations {
    use std::path::Path;
    use std::process::Command;

    use novacron_protocol::vm::VmState;
    use serde_json::json;

    use super::{DOCUMENT, TestMember};

    const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/openapi");

    /// Runs a Python tool in `dir`, next to a copy of the OpenAPI document.
    fn run(dir: &Path, command: &mut Command) {
        std::fs::write(dir.join("openapi.json"), &DOCUMENT.body).unwrap();
        command.current_dir(dir).env("PYTHONPATH", format!(".:{SCRIPTS}"));
        command.envs([("PYTHONDONTWRITEBYTECODE", "1"), ("no_proxy", "*")]);
        let output = command.output().expect("`make test SUITE=integrations` installs the tool");
        let text = [output.stdout, output.stderr].concat();
        println!("{}", String::from_utf8_lossy(&text));
        assert!(output.status.success());
    }

    /// Creates the objects that `checks.py` points requests at, and returns the image's id.
    fn create_targets(member: &TestMember) -> String {
        let (host, image) = (member.host("h1"), member.image("base"));
        member.run_vm(member.create_vm("web", image), host, VmState::Running);
        member.volume("sample", host);
        for (path, spec) in [
            ("/bindings", json!({ "role": "viewer", "subject": { "kind": "group", "name": "x" } })),
            ("/projects", json!({})),
            ("/roles", json!({ "rules": [{ "verbs": ["read"], "kinds": ["vms"] }] })),
            ("/secrets", json!({ "value": "x" })),
            ("/users", json!({})),
        ] {
            member.post(path, json!({ "name": "sample", "spec": spec })).expect(201);
        }
        image.to_string()
    }

    #[test]
    fn schemathesis_finds_no_server_error_and_no_refused_valid_request() {
        let (member, dir) = (TestMember::start(), tempfile::tempdir().unwrap());
        let image = create_targets(&member);
        let checks = "valid_request_is_accepted,no_server_error,request_reaches_its_handler,\
                      status_code_conformance,content_type_conformance,response_schema_conformance";
        let schemathesis = |token: &str, selection: &[&str]| {
            let mut command = Command::new("schemathesis");
            command
                .envs([("SCHEMATHESIS_HOOKS", "checks"), ("NOVACRON_IMAGE", &image)])
                .env("NOVACRON_CA", member.authority.certificate_pem())
                .args(["run", "openapi.json", "--url", &format!("https://{}", member.address)])
                .args(["--header", &format!("Authorization: Bearer {token}")])
                .args(["--tls-verify=false", "--mode=positive", "--checks", checks])
                .args(["--phases=examples,coverage,fuzzing", "--max-examples=25", "--seed=1"])
                .args(["--suppress-health-check=all", "--continue-on-failure", "--no-shrink"])
                .args(["--generation-with-security-parameters=false", "--request-timeout=120"])
                // schemathesis cannot open WebSockets.
                .arg("--exclude-path-regex=/(serial|vnc|tcp)$")
                .args(selection);
            run(dir.path(), &mut command);
        };
        // schemathesis reuses ids from responses. Keeping lists apart from writes stops it from
        // finding and revoking its own credentials.
        let token = member.user("fuzzing-admin", "admin");
        schemathesis(&token, &["--include-method=GET"]);
        schemathesis(&token, &["--exclude-method=GET"]);
    }

    #[test]
    fn generated_python_client_has_every_operation_and_creates_a_vm() {
        let (member, dir) = (TestMember::start(), tempfile::tempdir().unwrap());
        member.host("h1");
        let image = member.image("base").to_string();
        let mut generate = Command::new("openapi-python-client");
        generate.args(["generate", "--path=openapi.json", "--meta=none", "--fail-on-warning"]);
        generate
            .arg("--output-path=generated")
            .arg(format!("--config={SCRIPTS}/python-client.yaml"));
        run(dir.path(), &mut generate);
        let mut create = Command::new("python");
        create.arg(format!("{SCRIPTS}/create_vm.py")).arg(format!("https://{}", member.address));
        run(dir.path(), create.args([&member.admin, &image]));
        assert_eq!(member.get("/vms/from-python").expect(200).json["spec"]["cpus"], 2);
    }
}
