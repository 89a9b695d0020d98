//! Writes the declared bounds of fields into the OpenAPI schemas, and bounds the parameters.

use novacron_api::metrics::BATCH_QUERIES_MAX;
use novacron_api::search::VmSort;
use novacron_protocol::Millis;
use novacron_protocol::bounds::syntax::{GUEST_PATH, NAME, QUERY_NAME};
use novacron_protocol::limits::{self, LABEL_LEN_MAX, TEXT_LEN_MAX};
use novacron_protocol::metrics::query::{self, QUERY_LABELS_MAX};
use novacron_protocol::types::bound::{Bound, FieldBound};
use serde::Serialize;
use serde_json::{Value, json};
use strum::VariantArray as _;

const PRINTABLE: &str = r"[^\x00-\x1f\x7f-\x9f]*";
const DIGEST: &str = "[0-9a-f]{64}";

const TIME: &str = r"([01][0-9]|2[0-3])(:[0-5][0-9]){2}(\.[0-9]{1,9})?";
/// A calendar date from 1970 on. The last two lines match leap days.
const DATE: &str = "(19[7-9][0-9]|[2-9][0-9]{3})-\
    ((0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)|\
    (19([79][26]|8[048])|[2-9][0-9](0[48]|[2468][048]|[13579][26])|\
    ([2468][048]|[3579][26])00)-02-29";

/// The tagged enums that refuse unknown fields, which utoipa does not notice.
const CLOSED_ENUMS: [&str; 10] = [
    "AlertCondition",
    "BindingSubject",
    "DrillFault",
    "MaintenanceTask",
    "NetworkLink",
    "PoolBackend",
    "ReceiverTarget",
    "RepositoryLocation",
    "RestoreDestination",
    "ScheduleAction",
];

/// Adds bounds to the document's `components.schemas`.
pub(super) fn bound_schemas(schemas: &mut Value) {
    let (key, value) = label_patterns();
    extend(&mut schemas["Labels"]["propertyNames"], &pattern(&key));
    extend(&mut schemas["Labels"]["additionalProperties"], &pattern(&value));
    schemas["Labels"]["maxProperties"] = json!(limits::LABELS_MAX);
    schemas["ResourceManifest_VolumeSpec"]["properties"]["labels"] =
        json!({ "type": "object", "maxProperties": 0 });
    for name in CLOSED_ENUMS {
        variants(&mut schemas[name])
            .for_each(|variant| variant["additionalProperties"] = json!(false));
    }
    let derived = schemas.clone();
    for declared in
        [novacron_protocol::bounds::declared(), novacron_api::bounds::declared()].concat()
    {
        let FieldBound { schema, field, is_for_items, bound } = declared;
        let fields = variants(&mut schemas[schema])
            .filter_map(|variant| variant.get_mut("properties")?.get_mut(field));
        let found = fields.map(|field| {
            *field = inlined(field, &derived);
            apply(if is_for_items { &mut field["items"] } else { field }, bound);
        });
        assert!(found.count() > 0, "the OpenAPI document has no field {schema}.{field}");
    }
}

/// Lists the variants of an enum's schema, or else the schema itself.
fn variants(schema: &mut Value) -> impl Iterator<Item = &mut Value> {
    match schema.get("oneOf").is_some() {
        true => schema["oneOf"].as_array_mut().map_or(&mut [][..], Vec::as_mut_slice),
        false => std::slice::from_mut(schema),
    }
    .iter_mut()
}

/// Adds the keywords that express `bound` for the type of `schema`.
fn apply(schema: &mut Value, bound: Bound) {
    let kind =
        schema["type"][0].as_str().or(schema["type"].as_str()).unwrap_or_default().to_owned();
    let (limits, items) = match kind.as_str() {
        "array" => (["minItems", "maxItems"], Some("items")),
        "object" => (["minProperties", "maxProperties"], Some("additionalProperties")),
        // No text has to be a thousand characters long, so this is a duration such as `90s`.
        "string" if bound.min >= 1_000 => {
            return extend(schema, &duration(Millis(bound.min), Millis(bound.max), bound.pattern));
        }
        "string" => (["minLength", "maxLength"], None),
        _ => (["minimum", "maximum"], None),
    };
    for (keyword, limit, none) in [(limits[0], bound.min, 0), (limits[1], bound.max, u64::MAX)] {
        if limit != none {
            schema[keyword] = json!(limit);
        }
    }
    if let Some(keys) = bound.keys {
        schema["propertyNames"] = string(keys);
    }
    let printable = bound
        .is_printable
        .then_some(PRINTABLE)
        .filter(|_| bound.format.is_none() && schema.get("pattern").is_none());
    let keywords = [
        bound.pattern.or(printable).map(pattern),
        bound.format.map(|name| match name {
            "utc-time" => pattern(&format!("({DATE})T{TIME}Z")),
            name => json!({ "format": name }),
        }),
        bound.except.map(|value| json!({ "not": { "const": value } })),
    ];
    for keywords in keywords.into_iter().flatten() {
        extend(
            match items {
                Some(items) => &mut schema[items],
                None => &mut *schema,
            },
            &keywords,
        );
    }
}

/// Adds bounds to a parameter. A parameter name has the same meaning on all routes.
pub(super) fn bound_parameter(parameter: &mut Value) {
    let keywords = match parameter["name"].as_str().unwrap_or_default() {
        "limit" => range(1, limits::PAGE_LIMIT_MAX),
        "since_ms" | "step_ms" | "window_ms" => range(1, query::QUERY_DURATION_MS_MAX),
        "metric" => pattern(QUERY_NAME),
        "match" => json!({ "format": "label-matchers" }),
        "memory" | "disk" => json!({ "format": "byte-size" }),
        "cron" => json!({ "format": "cron" }),
        "time_zone" => json!({ "format": "time-zone" }),
        "group_by" => query_list(QUERY_NAME),
        "function" => json!({ "enum": query::WindowFunction::VARIANTS }),
        "aggregate" => json!({ "enum": query::Aggregation::VARIANTS }),
        "percentile" => range(0, 100),
        "cpus" => range(limits::VCPUS_MIN, limits::VCPUS_MAX),
        "query" => {
            json!({ "maxItems": BATCH_QUERIES_MAX, "items": { "type": "string", "format": "metric-query" } })
        }
        "sort" => json!({ "enum": VmSort::VARIANTS }),
        "top" => range(1, query::QUERY_TOP_MAX),
        "tail_bytes" => range(1, limits::CONSOLE_TAIL_BYTES_MAX),
        "cluster" | "project" | "snapshot" => pattern(NAME),
        "digest" => pattern(DIGEST),
        "from" | "to" if parameter["schema"]["format"] == "date" => pattern(&format!("({DATE})")),
        "since" | "until" | "start" | "end" => {
            // The `date-time` format would also allow time zones and years before 1970.
            parameter["schema"] = string(&format!("({DATE})T{TIME}Z"));
            return;
        }
        "path" => json!({ "pattern": format!("^{GUEST_PATH}$"), "maxLength": TEXT_LEN_MAX }),
        "only" => pattern(&format!(r"(root\.qcow2|kernel|initrd|data-{NAME}\.qcow2)")),
        "label" => {
            let (key, value) = label_patterns();
            json!({ "maxItems": limits::LABELS_MAX, "items": string(&format!("{key}={value}")) })
        }
        _ => return,
    };
    extend(&mut parameter["schema"], &keywords);
}

/// Returns `schema` with its reference, which may be nullable, replaced by the referenced schema.
/// Client generators ignore keywords next to a `$ref`.
fn inlined(schema: &Value, schemas: &Value) -> Value {
    let is_nullable = schema["oneOf"][0]["type"] == "null";
    // utoipa also wraps a reference in a `oneOf` to give it a default.
    let reference =
        schema.get("oneOf").map_or(schema, |choices| &choices[usize::from(is_nullable)]);
    let Some((_, name)) = reference["$ref"].as_str().and_then(|it| it.rsplit_once('/')) else {
        return schema.clone();
    };
    let mut target = schemas[name].clone();
    if is_nullable {
        target["type"] = json!([target["type"], "null"]);
    }
    for (keyword, source) in [("description", reference), ("default", schema)] {
        if let Some(value) = source.get(keyword) {
            target[keyword] = value.clone();
        }
    }
    target
}

fn extend(schema: &mut Value, keywords: &Value) {
    for (keyword, value) in keywords.as_object().into_iter().flatten() {
        schema[keyword] = value.clone();
    }
}

fn range(min: impl Serialize, max: impl Serialize) -> Value {
    json!({ "minimum": min, "maximum": max })
}

fn pattern(regex: &str) -> Value {
    json!({ "pattern": format!("^{regex}$") })
}

/// Returns the schema of a string that matches `regex` entirely.
pub(super) fn string(regex: &str) -> Value {
    json!({ "type": "string", "pattern": format!("^{regex}$") })
}

/// Returns the pattern of the durations from `min` to `max`, such as `90s` or `5m`, and of `other`.
fn duration(min: Millis, max: Millis, other: Option<&str>) -> Value {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
    let choices: Vec<_> = units
        .into_iter()
        .filter(|(_, scale)| *scale <= max.0)
        .map(|(unit, scale)| format!("({}){unit}", numbers(min.0.div_ceil(scale), max.0 / scale)))
        .chain(other.map(str::to_owned))
        .collect();
    pattern(&format!("({})", choices.join("|")))
}

/// Returns a regular expression for the decimal numbers from `low`, which is positive, to `high`.
fn numbers(mut low: u64, high: u64) -> String {
    let mut choices = Vec::new();
    // Each choice is a fixed prefix, a range of digits, and as many free digits as fit.
    while low <= high {
        let left = high - low + 1;
        let free = (0..=left.ilog10()).rfind(|it| low.is_multiple_of(10_u64.pow(*it))).unwrap_or(0);
        let step = 10_u64.pow(free);
        let (prefix, first) = (low / step / 10, low / step % 10);
        let count = (left / step).min(10 - first);
        let choice = format!("{prefix}[{first}-{}][0-9]{{{free}}}", first + count - 1);
        choices.push(choice.trim_start_matches('0').replace("[0-9]{0}", ""));
        low += count * step;
    }
    choices.join("|")
}

/// Returns the pattern of a query's comma-separated list of `item`.
fn query_list(item: &str) -> Value {
    pattern(&format!("{item}(,{item}){{0,{}}}", QUERY_LABELS_MAX - 1))
}

/// Returns the patterns of a label's key and value.
fn label_patterns() -> (String, String) {
    (
        format!("[A-Za-z0-9_./-]{{1,{LABEL_LEN_MAX}}}"),
        format!("[A-Za-z0-9_./:-]{{0,{LABEL_LEN_MAX}}}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_pattern_covers_exactly_its_range() {
        assert_eq!(numbers(1, 7), "[1-7]");
        assert_eq!(numbers(57, 312), "5[7-9]|[6-9][0-9]{1}|[1-2][0-9]{2}|3[0-0][0-9]{1}|31[0-2]");
    }
}
