//! Generates the OpenAPI 3.1 document from the route table.
//!
//! Errors, path parameters, paging, consistency, idempotency and required roles are added here for
//! all operations.

use axum::http::Method;
use novacron_protocol::api::resource::ResourceVerb;
use novacron_protocol::api::{PREFIX, Problem};
use novacron_protocol::limits::{IDEMPOTENCY_KEY_LEN_MAX, PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX};
use serde_json::{Value, json};
use utoipa::OpenApi;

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
    let description = "A token from `novacron user create`, or the admin token from `init`.";
    document["security"] = json!([{ "bearer": [] }]);
    document["components"]["securitySchemes"]["bearer"] =
        json!({ "type": "http", "scheme": "bearer", "description": description });
    for group in &table.0 {
        for route in &group.routes {
            let method = route.method.as_str().to_lowercase();
            document["paths"][&route.path][method] = operation(group, route);
            for (name, schema) in &route.schemas {
                document["components"]["schemas"][name] = json!(schema);
            }
        }
    }
    format!("{document:#}\n")
}

fn operation(group: &RouteGroup, route: &Route) -> Value {
    let mut operation = route.operation.clone();
    // Prefix the OpenAPI operation id with the route group's tag, because the ids must be unique
    // and handler names repeat across groups.
    let name = route.operation["operationId"].as_str().unwrap_or_default();
    operation["operationId"] = json!(format!("{}_{name}", group.tag));
    operation["tags"] = json!([group.tag]);
    let problem = json!({ "schema": { "$ref": "#/components/schemas/Problem" } });
    operation["responses"]["default"] =
        json!({ "description": "An error", "content": { "application/problem+json": problem } });
    match route.handler.rule.permission {
        Some((verb, kind)) => {
            operation["x-novacron-role"] = json!(kind.required_role(verb).to_string());
        }
        None => operation["security"] = json!([]),
    }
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
    if route.method == Method::GET {
        let levels = ["linearizable", "leader", "stale"];
        let schema = json!({ "type": "string", "enum": levels, "default": levels[0] });
        add("query", "consistency", "Read consistency level", &schema);
    } else if !route.handler.rule.streams_body {
        let key = json!({ "type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_LEN_MAX });
        add("header", "Idempotency-Key", "A retry with the same key gets the first result", &key);
    }
    if route.handler.rule.conditional {
        add("header", "If-Match", "Fail with 412 unless the object has this ETag", &string);
    }
    if group.verb_of(route).is_some() {
        add("query", "project", "The project; only `default` exists", &string);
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
    all
}
