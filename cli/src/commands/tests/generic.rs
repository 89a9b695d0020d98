//! Tests of `apply`, `diff`, `get` and `delete` with resource kinds that the CLI knows only through
//! API discovery.

use novacron_api::{Problem, ProblemCode};
use serde_json::{Value, json};

use super::flows::{operation, request_lines};
use crate::client::fake::{FakeAuthority, FakeMember, FakeResponse};
use crate::commands::fixture;
use crate::error::{CliError, CliResult};
use crate::testing::files;

const MANIFESTS: &str = "
{kind: route, name: new, spec: {size: 1}}
---
{kind: pools, name: same, spec: {size: 1}}
---
{kind: pool, name: grown, spec: {size: 2}}
";

fn resource(name: &str, app: &str) -> Value {
    json!({ "id": format!("id-{name}"), "name": name, "labels": { "app": app } })
}

/// Starts a fake API server that ignores label filters and reports every long-running operation as
/// failed.
fn cluster(authority: &FakeAuthority) -> FakeMember {
    authority.member(|_, request| {
        let kind = |name: &str, verbs: &[&str]| {
            json!({ "name": name, "plural": format!("{name}s"), "verbs": verbs })
        };
        let all = ["create", "list", "get", "update", "delete"];
        let reject = |code| FakeResponse::problem(&Problem::new(code, "rejected"));
        let path = request.target[7..].split('?').next().unwrap();
        let body = match (request.method.as_str(), path) {
            ("GET", "/kinds") => json!([
                kind("host", &all[1..]),
                kind("user", &all),
                kind("image", &all),
                kind("volume", &all),
                kind("vm", &all),
                kind("pool", &all),
                kind("route", &all)
            ]),
            ("GET", "/hosts" | "/routes") => json!({ "items": [resource("same", "shop")] }),
            ("GET", "/pools") => json!({ "items": [
                resource("same", "shop"), resource("old", "shop"), resource("other", "blog"),
            ] }),
            ("GET", "/pools/same" | "/pools/grown") => resource(&path[7..], "shop"),
            ("GET", "/vms" | "/images" | "/volumes") => json!({ "items": [resource("a", "db")] }),
            ("GET", "/users") => return reject(ProblemCode::Forbidden),
            ("GET", _) => return reject(ProblemCode::NotFound),
            ("PUT", "/pools/id-same") => json!({ "changes": [] }),
            ("PUT", _) => {
                json!({ "changes": [{ "field": "size", "from": "1", "to": "2", "effect": "now" }] })
            }
            ("POST", "/users") => json!({ "token": "nc_secret" }),
            ("POST", "/pools") => {
                let operation = operation("create-pool", "pool", "failed");
                return FakeResponse::json(202, &json!({ "operation": operation }));
            }
            _ => json!({}),
        };
        FakeResponse::json(200, &body)
    })
}

/// Runs the command `line`, replacing the word `FILE` with the path of a file that contains `yaml`.
/// Returns stdout, the command's result and the write requests sent to the API.
fn run(line: &str, yaml: &str) -> (String, CliResult, Vec<String>) {
    let dir = files(&[("all.yaml", yaml)]);
    let authority = FakeAuthority::new();
    let member = cluster(&authority);
    let line = line.replace("FILE", dir.path().join("all.yaml").to_str().unwrap());
    let (text, result) = fixture::run(&authority, &[&member], &line);
    let mut writes = request_lines(&member);
    writes.retain(|line| !line.starts_with("GET") && !line.ends_with("dry_run=true"));
    (text, result, writes)
}

#[test]
fn apply_writes_only_differences_in_dependency_order() {
    let (_, result, writes) = run("apply -f FILE", MANIFESTS);
    assert_eq!(result, Ok(()));
    assert_eq!(writes, ["PUT /pools/id-grown", "POST /routes"]);
}

#[test]
fn prune_deletes_in_reverse_order_and_spares_hosts_and_other_labels() {
    let (_, result, writes) = run("apply -f FILE --prune -l app=shop", MANIFESTS);
    assert_eq!(result, Ok(()));
    assert_eq!(writes[2..], ["DELETE /routes/id-same", "DELETE /pools/id-old"]);
}

#[test]
fn prune_keeps_vm_disks_images_and_volumes() {
    let (text, result, writes) = run("apply -f FILE --prune -l app=db", "{kind: pool, name: same}");
    assert_eq!(result, Ok(()));
    assert_eq!(writes, ["DELETE /vms/id-a?keep_disks=true"]);
    assert!(text.ends_with("vm a is deleted, keeping its disks as volumes\n"), "{text}");
}

#[test]
fn diff_error_names_the_diff() {
    let error = run("diff -f FILE", "{kind: host, name: gone}").1.unwrap_err().to_string();
    assert!(error.starts_with("cannot diff host gone"), "{error}");
}

#[test]
fn diff_prints_the_plan_without_writing() {
    let (text, result, writes) = run("diff -f FILE --prune -l app=shop", MANIFESTS);
    assert_eq!((result, writes), (Ok(()), vec![]));
    insta::assert_snapshot!(text, @r"
    pool same is unchanged
    pool grown would be updated
      FIELD  FROM  TO   TAKES EFFECT
      size   1 B   2 B  immediately
    route new would be created
    route same would be deleted
    pool old would be deleted
    ");
}

#[test]
fn diff_exit_code_reports_differences() {
    assert_eq!(run("diff -f FILE --exit-code", MANIFESTS).1, Err(CliError::silent()));
    assert_eq!(run("diff -f FILE --exit-code", "{kind: pool, name: same}").1, Ok(()));
}

#[test]
fn invalid_input_prevents_all_writes() {
    for (yaml, cause) in [
        (String::new(), "no manifests found"),
        (format!("{MANIFESTS}---\n{{kind: pool, name: same}}"), "defined more than once"),
        (
            "[{kind: pool, name: a, id: b, project: shop, labels: {}, spec: {}}]".to_owned(),
            "is from project shop",
        ),
        (format!("{MANIFESTS}---\n{{kind: typo, name: a}}"), "resource kind `typo`"),
        (format!("{MANIFESTS}---\n{{"), "cannot parse"),
    ] {
        let (_, result, writes) = run("apply -f FILE --prune -l app=shop", &yaml);
        let error = result.unwrap_err().to_string();
        assert!(error.contains(cause) && writes.is_empty(), "{error}: {writes:?}");
    }
}

#[test]
fn failed_operation_stops_apply_before_pruning() {
    let (_, result, writes) = run("apply -f FILE --prune -l app=shop", "{kind: pool, name: new}");
    assert!(result.unwrap_err().to_string().starts_with("cannot apply pool new: create-pool"));
    assert_eq!(writes, ["POST /pools"]);
}

#[test]
fn apply_prints_the_token_of_a_new_user() {
    let (text, ..) = run("apply -f FILE", "{kind: user, name: ann}");
    assert_eq!(text, "user ann is created with token nc_secret\n");
}

#[test]
fn get_and_delete_work_for_discovered_kinds() {
    assert_eq!(run("get routes", "").0, "NAME  LABELS    AGE  ID\nsame  app=shop    -  id-same\n");
    assert!(run("get pool same", "").0.contains("name: same\n"));
    assert_eq!(run("delete pool same", "").2, ["DELETE /pools/id-same"]);
}
