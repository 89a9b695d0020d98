//! Tests of the OpenAPI document and the table of required roles.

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

/// Pins the role that each API route requires. Any change to the golden file is a change to users'
/// permissions.
#[test]
fn required_roles() {
    let lines = operations().map(|(method, path, operation)| {
        let role = operation["x-novacron-role"].as_str().unwrap_or("public");
        format!("{role:8} {method:6} {path}\n")
    });
    insta::assert_snapshot!(lines.collect::<String>());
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
        let errors = &operation["responses"]["default"]["content"];
        assert!(errors["application/problem+json"].is_object(), "{method} {path}");
    }
}
