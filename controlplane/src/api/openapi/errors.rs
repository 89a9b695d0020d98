//! Describes the error responses of each route.

use std::collections::BTreeMap;

use axum::http::Method;
use novacron_api::problem::PROBLEM_MEDIA_TYPE;
use novacron_api::{PREFIX, ProblemCode};
use serde_json::{Value, json};

use crate::api::routes::{Route, RouteGroup};

/// Returns `components.responses`: one response per error status, which lists its problem codes.
pub(super) fn responses() -> Value {
    let mut codes = BTreeMap::<u16, Vec<String>>::new();
    for code in ProblemCode::ALL {
        let line = format!("- `{}`: {}", code.as_str(), code.title());
        codes.entry(code.status()).or_default().push(line);
    }
    let mut responses = json!({});
    for (status, lines) in codes {
        let response = &mut responses[format!("Error{status}")];
        response["description"] = json!(lines.join("\n"));
        response["content"][PROBLEM_MEDIA_TYPE]["schema"] =
            json!({ "$ref": "#/components/schemas/Problem" });
        if matches!(status, 429 | 503) {
            response["headers"]["Retry-After"] = json!({
                "description": "Seconds to wait before retrying",
                "schema": { "type": "integer", "minimum": 1 },
            });
        }
    }
    responses
}

/// Adds the error statuses that `route` can return to its `responses`.
pub(super) fn add(group: &RouteGroup, route: &Route, responses: &mut Value) {
    let is_health_check = route.path.starts_with("/health");
    let is_preview = route.path.ends_with("/schedule-preview");
    let rules: [(bool, &[u16]); 8] = [
        (true, &[400, 408, 413, 500, 503]),
        (!is_health_check, &[401, 403, 404, 429]),
        (route.path.starts_with(PREFIX), &[409, 502]),
        (route.method != Method::GET || route.path.contains("}/") || is_preview, &[422]),
        (route.operation.get("requestBody").is_some(), &[415]),
        (route.handler.rule.conditional, &[412]),
        (group.tag == "events", &[410]),
        (route.handler.rule.streams_body || group.tag == "image-imports", &[507]),
    ];
    for status in rules.iter().filter(|rule| rule.0).flat_map(|rule| rule.1) {
        responses[status.to_string()] =
            json!({ "$ref": format!("#/components/responses/Error{status}") });
    }
}
