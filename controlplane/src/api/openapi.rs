//! Generates the OpenAPI 3.1 document from the handlers and their types.
//!
//! Errors, paging, consistency, idempotency and required roles are added here for all operations.

use std::sync::LazyLock;

use axum::http::StatusCode;
use novacron_protocol::api::{PREFIX, Problem};
use serde_json::{Value, json};
use utoipa::OpenApi;

use super::http::response::ApiResponse;
use super::routes;
use super::v1::cluster::{self, backup, dwcp, ha, prometheus};
use super::v1::host::{self, domain, drain};
use super::v1::vm::{self, console, migration, snapshot};
use super::v1::{blob, event, image, member, metrics, operation, token, user, volume};

#[derive(Debug, OpenApi)]
#[openapi(
    info(
        title = "NovaCron",
        description = "Admin API of a NovaCron cluster. Every member serves it.",
    ),
    paths(
        cluster::health,
        cluster::ready,
        prometheus::scrape,
        serve,
        cluster::show,
        backup::backup,
        dwcp::status,
        member::list,
        member::show,
        member::remove,
        member::transfer_leadership,
        member::autopilot,
        member::set_autopilot,
        host::list,
        host::show,
        host::remove,
        host::cordon,
        host::uncordon,
        host::confirm_down,
        drain::drain,
        domain::list,
        domain::adopt,
        metrics::of_host,
        vm::list,
        vm::create,
        vm::show,
        vm::delete,
        vm::edit,
        vm::clone,
        vm::start,
        vm::stop,
        vm::restart,
        migration::start,
        migration::show,
        vm::pause,
        vm::resume,
        vm::reset,
        snapshot::list,
        snapshot::take,
        snapshot::delete,
        snapshot::revert,
        vm::explain,
        vm::console,
        console::serial,
        console::vnc,
        console::screenshot,
        console::guest,
        metrics::of_vm,
        volume::list,
        volume::create,
        volume::resize,
        volume::delete,
        image::list,
        image::create,
        image::show,
        image::delete,
        blob::missing,
        blob::put,
        token::list,
        token::create,
        token::revoke,
        user::list,
        user::create,
        user::delete,
        operation::list,
        operation::show,
        operation::cancel,
        event::read,
        ha::show,
        ha::disarm,
        ha::arm,
    ),
    components(schemas(Problem))
)]
struct Document;

static TEXT: LazyLock<String> = LazyLock::new(document);

/// Returns the OpenAPI document as JSON text. The output is deterministic.
pub fn document() -> String {
    let mut document = serde_json::to_value(Document::openapi())
        .expect("the document is made of plain values, which always serialise");
    complete(&mut document);
    let mut text = serde_json::to_string_pretty(&document).expect("a JSON value always serialises");
    text.push('\n');
    text
}

/// Get the OpenAPI document.
#[utoipa::path(get, path = "/api/v1/openapi.json", tag = "about", operation_id = "openapi",
    responses((status = 200, description = "The OpenAPI 3.1 document", body = Object)))]
pub(crate) async fn serve() -> ApiResponse {
    ApiResponse::bytes(StatusCode::OK, "application/json", TEXT.as_bytes().to_vec())
}

fn complete(document: &mut Value) {
    document["security"] = json!([{ "bearer": [] }]);
    document["components"]["securitySchemes"] = json!({
        "bearer": {
            "type": "http",
            "scheme": "bearer",
            "description": "A token from `novacron user create`, or the admin token from `init`."
        }
    });
    let routes = routes::table();
    let Some(paths) = document["paths"].as_object_mut() else { return };
    for (path, methods) in paths.iter_mut() {
        let Some(methods) = methods.as_object_mut() else { continue };
        for (method, operation) in methods.iter_mut() {
            complete_operation(path, method, operation);
            let route = routes
                .iter()
                .find(|route| route.path == path && route.method.eq_ignore_ascii_case(method));
            if let Some(role) = route.and_then(|route| route.rule.role()) {
                operation["x-novacron-role"] = json!(role.as_str());
            }
        }
    }
}

fn complete_operation(path: &str, method: &str, operation: &mut Value) {
    // Prefix the tag, because handler names repeat across modules and operation ids must be unique.
    if let (Some(tag), Some(id)) =
        (operation.pointer("/tags/0").and_then(Value::as_str), operation["operationId"].as_str())
    {
        operation["operationId"] = json!(format!("{tag}_{id}"));
    }
    operation["responses"]["default"] = json!({
        "description": "An error",
        "content": {
            "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } }
        }
    });
    for parameter in common_parameters(path, method, operation) {
        match operation["parameters"].as_array_mut() {
            Some(parameters) => parameters.push(parameter),
            None => operation["parameters"] = json!([parameter]),
        }
    }
}

fn common_parameters(path: &str, method: &str, operation: &Value) -> Vec<Value> {
    let mut parameters = Vec::new();
    if !path.starts_with(PREFIX) || path.ends_with("openapi.json") {
        return parameters;
    }
    if method == "get" {
        parameters.push(json!({
            "name": "consistency", "in": "query", "required": false,
            "description": "Read consistency level",
            "schema": {
                "type": "string", "enum": ["linearizable", "leader", "stale"],
                "default": "linearizable"
            }
        }));
    } else if path != "/api/v1/blobs/{digest}" {
        parameters.push(json!({
            "name": "Idempotency-Key", "in": "header", "required": false,
            "description": "A retry with the same key returns the result of the first request",
            "schema": { "type": "string", "minLength": 1, "maxLength": 128 }
        }));
    }
    let schema = operation.pointer("/responses/200/content/application~1json/schema/$ref");
    if schema.and_then(Value::as_str).is_some_and(|name| name.contains("/Page_")) {
        parameters.push(json!({
            "name": "limit", "in": "query", "required": false,
            "description": "Maximum number of items per page",
            "schema": { "type": "integer", "minimum": 1, "maximum": 1000, "default": 100 }
        }));
        parameters.push(json!({
            "name": "page_token", "in": "query", "required": false,
            "description": "The `next_page_token` of the previous page",
            "schema": { "type": "string" }
        }));
    }
    let changes_vm = path.starts_with("/api/v1/vms/{vm}") && method != "get";
    if changes_vm {
        parameters.push(json!({
            "name": "If-Match", "in": "header", "required": false,
            "description": "The object's ETag; the request fails with 412 if the object has changed",
            "schema": { "type": "string" }
        }));
    }
    parameters
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHECKED_IN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/openapi.json");

    /// Set `UPDATE_OPENAPI=1` to regenerate the file.
    #[test]
    fn checked_in_document_is_up_to_date() {
        let document = document();
        if std::env::var_os("UPDATE_OPENAPI").is_some() {
            std::fs::write(CHECKED_IN, &document).unwrap();
        }
        let checked_in = std::fs::read_to_string(CHECKED_IN).unwrap_or_default();
        let first = document.lines().zip(checked_in.lines()).position(|(a, b)| a != b);
        assert!(
            document == checked_in,
            "docs/openapi.json differs, first in line {:?}; run the test with UPDATE_OPENAPI=1",
            first.map(|at| at + 1)
        );
    }

    #[test]
    fn document_is_openapi_3_1_and_all_references_resolve() {
        let document: Value = serde_json::from_str(&document()).unwrap();
        assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));
        let mut references = Vec::new();
        collect_references(&document, &mut references);
        assert!(references.len() > 50);
        for reference in references {
            let pointer = reference.strip_prefix('#').unwrap();
            assert!(document.pointer(pointer).is_some(), "{reference}");
        }
    }

    #[test]
    fn operation_ids_are_unique() {
        let document: Value = serde_json::from_str(&document()).unwrap();
        let mut seen = std::collections::BTreeSet::new();
        for methods in document["paths"].as_object().unwrap().values() {
            for operation in methods.as_object().unwrap().values() {
                let id = operation["operationId"].as_str().unwrap();
                assert!(seen.insert(id.to_owned()), "{id} twice");
            }
        }
    }

    #[test]
    fn every_operation_documents_errors() {
        let document: Value = serde_json::from_str(&document()).unwrap();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let problem = operation
                    .pointer("/responses/default/content/application~1problem+json/schema/$ref");
                assert!(problem.is_some(), "{method} {path}");
                assert!(operation["summary"].is_string(), "{method} {path}");
            }
        }
    }

    fn collect_references(value: &Value, found: &mut Vec<String>) {
        match value {
            Value::Object(map) => {
                if let Some(Value::String(reference)) = map.get("$ref") {
                    found.push(reference.clone());
                }
                map.values().for_each(|value| collect_references(value, found));
            }
            Value::Array(items) => items.iter().for_each(|value| collect_references(value, found)),
            _ => {}
        }
    }
}
