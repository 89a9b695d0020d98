//! Generates the OpenAPI 3.1 document from the route table.
//!
//! Errors, path parameters, paging, consistency, idempotency and permissions are added here for all
//! operations.

mod bounds;
mod errors;
mod normalize;

use axum::http::Method;
use novacron_api::resource::ResourceVerb;
use novacron_api::{PREFIX, Problem};
use novacron_protocol::limits::{IDEMPOTENCY_KEY_LEN_MAX, PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX};
use serde_json::{Value, json};
use utoipa::OpenApi;

use super::auth::authorize::RouteAccess;
use super::auth::cookies::ACCESS_COOKIE;
use super::routes::{Route, RouteGroup, RouteTable};

#[derive(Debug, OpenApi)]
#[openapi(
    info(title = "NovaCron", description = "Admin API of a NovaCron cluster, on every member."),
    components(schemas(Problem))
)]
struct BaseDocument;

/// Returns the OpenAPI document as JSON text. The output is deterministic.
pub(crate) fn document(table: &RouteTable) -> String {
    let mut document = json!(BaseDocument::openapi());
    document["security"] = json!([{ "bearer": [] }, { "cookie": [] }]);
    document["components"]["securitySchemes"] = json!({
        "bearer": {
            "type": "http", "scheme": "bearer",
            "description": "An API token, or the access token of a login.",
        },
        "cookie": {
            "type": "apiKey", "in": "cookie", "name": ACCESS_COOKIE,
            "description": "Set by a browser login. Writes also need a matching `Origin` header.",
        },
    });
    document["components"]["responses"] = errors::responses();
    for group in &table.0 {
        for route in &group.routes {
            let method = route.method.as_str().to_lowercase();
            document["paths"][&route.path][method] = operation(group, route);
            for (name, schema) in &route.schemas {
                document["components"]["schemas"][name] = json!(schema);
            }
        }
    }
    normalize::references(&mut document["components"]["schemas"]);
    normalize::share_manifest_specs(&mut document["components"]["schemas"]);
    bounds::bound_schemas(&mut document["components"]["schemas"]);
    normalize::schemas(&mut document);
    format!("{document:#}\n")
}

fn operation(group: &RouteGroup, route: &Route) -> Value {
    let mut operation = route.operation.clone();
    normalize::references(&mut operation);
    // Prefix the OpenAPI operation id with the route group's tag, because the ids must be unique
    // and handler names repeat across groups.
    let name = route.operation["operationId"].as_str().unwrap_or_default();
    operation["operationId"] = json!(format!("{}_{name}", group.tag));
    operation["tags"] = json!([group.tag]);
    let access = route.handler.rule.access;
    operation["x-permission"] = json!(access.to_string());
    if access == RouteAccess::Public {
        operation["security"] = json!([]);
    }
    if let Some(body) = operation.get_mut("requestBody") {
        normalize::body(body);
        if let Some(schema) = body.pointer_mut("/content/application~1json/schema") {
            normalize::not_null(schema);
        }
    }
    if let Some(responses) = operation["responses"].as_object_mut() {
        responses.values_mut().for_each(normalize::body);
    }
    errors::add(group, route, &mut operation["responses"]);
    if route.path.starts_with(PREFIX) {
        operation["parameters"] = json!(parameters(group, route));
    }
    operation
}

/// Lists a route's OpenAPI parameters: those that the route declares, then any missing common ones,
/// such as `Idempotency-Key`.
fn parameters(group: &RouteGroup, route: &Route) -> Vec<Value> {
    let mut all = route.operation["parameters"].as_array().cloned().unwrap_or_default();
    let mut add = |location: &str, name: &str, description: &str, schema: &Value| {
        if all.iter().all(|parameter| parameter["name"] != name) {
            all.push(json!({
                "name": name, "in": location, "required": location == "path",
                "description": description, "schema": schema,
            }));
        }
    };
    let string = json!({ "type": "string" });
    for name in route.path.split('/').filter_map(|it| it.strip_prefix('{')?.strip_suffix('}')) {
        add("path", name, "Id or name", &string);
    }
    let access = route.handler.rule.access;
    let is_websocket = route.operation["responses"].get("101").is_some();
    if route.method == Method::GET && access != RouteAccess::Public && !is_websocket {
        let levels = ["linearizable", "leader", "stale"];
        let schema = json!({ "type": "string", "enum": levels, "default": levels[0] });
        add("query", "consistency", "Read consistency level", &schema);
    }
    if route.method != Method::GET && !route.handler.rule.streams_body {
        let mut key = bounds::string("[!-~]([ -~]*[!-~])?");
        key["maxLength"] = json!(IDEMPOTENCY_KEY_LEN_MAX);
        add("header", "Idempotency-Key", "A retry with the same key gets the first result", &key);
    }
    if route.handler.rule.conditional {
        let etag = bounds::string(r#"(\*|"[0-9]{1,19}")"#);
        add("header", "If-Match", "Fail with 412 unless the object has this ETag", &etag);
    }
    if access.in_project() {
        add("query", "project", "The project to act in; `default` if omitted", &string);
        add("query", "cluster", "The peer cluster to act in; this one if omitted", &string);
    }
    if access.in_project() && group.verb_of(route) == Some(ResourceVerb::List) {
        let flag = json!({ "type": "boolean" });
        add("query", "all_projects", "Include every project that the caller may read", &flag);
    }
    if group.verb_of(route) == Some(ResourceVerb::List) {
        let (max, default) = (PAGE_LIMIT_MAX, PAGE_LIMIT_DEFAULT);
        let limit = json!({ "type": "integer", "minimum": 1, "maximum": max, "default": default });
        let strings = json!({ "type": "array", "items": string });
        add("query", "limit", "Maximum number of items per page", &limit);
        add("query", "page_token", "The `next_page_token` of the previous page", &string);
        add("query", "label", "Only objects with all these labels, each as `key=value`", &strings);
        add("query", "name_prefix", "Only objects whose name starts with this prefix", &string);
    }
    for parameter in &mut all {
        normalize::not_null(&mut parameter["schema"]);
        bounds::bound_parameter(parameter);
    }
    all
}
