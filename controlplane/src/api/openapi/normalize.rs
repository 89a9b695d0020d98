//! Corrects derived schemas that misdescribe the API or that client generators reject.

use serde_json::{Value, json};

/// Gives every reference within `value` the form of the published API, which the other steps expect:
/// `null` is the first choice, and a default is next to a `oneOf`, because client generators ignore
/// keywords next to a `$ref`.
pub(super) fn references(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(references),
        Value::Object(fields) => {
            fields.values_mut().for_each(references);
            if let Some(Value::Array(choices)) = fields.get_mut("oneOf") {
                choices.sort_by_key(|choice| choice["type"] != "null");
            } else if fields.contains_key("$ref")
                && let Some(default) = fields.remove("default")
            {
                *value = json!({ "default": default, "oneOf": [fields] });
            }
        }
        _ => {}
    }
}

/// Replaces the copy of the spec in each `ResourceManifest_SPEC` schema with a reference, so that
/// each spec has one schema to bound and one type in generated clients.
pub(super) fn share_manifest_specs(schemas: &mut Value) {
    let names = schemas.as_object().into_iter().flatten().map(|(name, _)| name.clone());
    for manifest in names.collect::<Vec<_>>() {
        let Some(spec) = manifest.strip_prefix("ResourceManifest_") else { continue };
        let reference = json!({ "$ref": format!("#/components/schemas/{spec}") });
        let copy = std::mem::replace(&mut schemas[&manifest]["properties"]["spec"], reference);
        if schemas.get(spec).is_none() {
            schemas[spec] = copy;
        }
    }
}

/// Describes a request body or response of raw bytes as binary instead of as a list of integers.
pub(super) fn body(body: &mut Value) {
    let content = body.get_mut("content").and_then(Value::as_object_mut);
    for (media_type, content) in content.into_iter().flatten() {
        let Some(schema) = content.get("schema") else { continue };
        if media_type != "application/json" && schema["items"]["type"] == "integer" {
            content["schema"] = json!({ "type": "string", "format": "binary" });
        }
    }
}

/// Removes `null` from the schema of an optional request body or parameter: clients must omit it.
pub(super) fn not_null(schema: &mut Value) {
    if schema.pointer("/oneOf/0/type").is_some_and(|it| it == "null") {
        *schema = schema["oneOf"][1].take();
    } else if schema.pointer("/type/1").is_some_and(|it| it == "null") {
        schema["type"] = schema["type"][0].take();
    }
}

/// Corrects every schema within `value`.
pub(super) fn schemas(value: &mut Value) {
    unsigned_integer(value);
    match value {
        Value::Array(items) => items.iter_mut().for_each(schemas),
        Value::Object(fields) => {
            // openapi-python-client rejects an object as a default. The object's own fields state
            // the same defaults.
            if fields.contains_key("oneOf") && fields.get("default").is_some_and(Value::is_object) {
                fields.remove("default");
            }
            fields.values_mut().for_each(schemas);
        }
        _ => {}
    }
}

/// utoipa describes an unsigned integer by a signed format and a minimum, with no maximum.
fn unsigned_integer(schema: &mut Value) {
    let largest = match (schema["format"].as_str(), schema["minimum"].as_u64()) {
        (Some("int32"), Some(_)) => u64::from(u32::MAX),
        (Some("int64"), Some(_)) => u64::MAX,
        _ => return,
    };
    let maximum = schema["maximum"].as_u64().unwrap_or(largest);
    schema["maximum"] = json!(maximum);
    if i32::try_from(maximum).is_err() {
        schema["format"] = json!("int64");
    }
}
