//! Generates `docs/reference/vm-spec.md` from the schema of [`VmSpec`], and the tables in
//! `docs/reference/host-metrics.md` and `host-authority.md` from the metric catalog and [`HOST_AUTHORITY`].

use std::collections::BTreeMap;
use std::fmt::Write as _;

use novacron_protocol::vm::{ChangeEffect, DataDisk, VmSpec};
use novacron_protocol::wire::authority::HOST_AUTHORITY;
use novacron_protocol::wire::telemetry::catalog;
use novacron_protocol::{ByteCount, VcpuCount};
use serde_json::{Value, json};
use utoipa::{PartialSchema as _, ToSchema as _};

const INTRODUCTION: &str = "\
# VM spec reference

<!-- Generated from protocol/src/vm/. Run `UPDATE_DOCS=1 cargo test -p novacron-protocol`. -->

A VM spec describes the hardware and policies of a VM. It is the `spec` of a VM manifest and of API
requests. Unknown fields are rejected. A size is a number of bytes or a string such as `512MiB` or
`10GB`. The API takes image ids; the CLI also accepts image names.

The column *change* says when an edit takes effect: *immediate* does not affect the guest, *live* is
applied to a running guest where possible, and *restart* waits for the VM's next start.

| field | type | default | change | description |
|---|---|---|---|---|
";

/// Appends a Markdown table row for each field of the JSON schema `object`, followed by the rows of
/// its nested fields.
fn write_rows(
    page: &mut String,
    schemas: &BTreeMap<String, Value>,
    prefix: &str,
    object: &Value,
    defaults: &Value,
) {
    let fields: BTreeMap<_, _> = object["properties"].as_object().into_iter().flatten().collect();
    for (name, field) in fields {
        // The JSON schema of an `Option<T>` field is `oneOf: [T, null]`. Extract `T`.
        let mut variants = field["oneOf"].as_array().into_iter().flatten();
        let field = variants.find(|variant| variant["type"] != "null").unwrap_or(field);
        let is_list = field["type"] == "array";
        let item = if is_list { &field["items"] } else { field };
        let type_name = item["$ref"].as_str().and_then(|path| path.rsplit('/').next());
        let schema = type_name.map_or(item, |name| &schemas[name]);
        let kind = match (type_name, schema["enum"].as_array()) {
            (_, Some(values)) => values.iter().map(code).collect::<Vec<_>>().join(", "),
            (Some("ByteCount"), _) => "size".to_owned(),
            _ => schema["type"].as_str().or(schema["type"][0].as_str()).unwrap().to_owned(),
        };
        let plural = if schema["enum"].is_array() { "" } else { "s" };
        let kind = if is_list { format!("list of {kind}{plural}") } else { kind };
        let is_required = object["required"].as_array().is_some_and(|it| it.contains(&json!(name)));
        let default = if is_required { "required".to_owned() } else { code(&defaults[name]) };
        let path = format!("{prefix}{name}");
        let change = match VmSpec::effect_of(&path.replace(['.', '['], "/")) {
            _ if path == "image" || name == "pool" => "never",
            ChangeEffect::Now => "immediate",
            ChangeEffect::Live => "live",
            ChangeEffect::NextStart => "restart",
        };
        let text =
            field["description"].as_str().unwrap_or_else(|| panic!("{path} needs a doc comment"));
        let text = text.replace('\n', " ");
        writeln!(page, "| `{path}` | {kind} | {default} | {change} | {text} |").unwrap();
        match is_list {
            true => write_rows(page, schemas, &format!("{path}[]."), schema, &defaults[name][0]),
            false => write_rows(page, schemas, &format!("{path}."), schema, &defaults[name]),
        }
    }
}

/// Formats a scalar as Markdown code. Other values give an empty string.
fn code(value: &Value) -> String {
    match value {
        Value::String(text) if !text.is_empty() => format!("`{text}`"),
        Value::Number(_) | Value::Bool(_) => format!("`{value}`"),
        _ => String::new(),
    }
}

#[test]
fn vm_spec_reference_is_current() {
    let mut schemas = Vec::new();
    VmSpec::schemas(&mut schemas);
    let schemas = schemas.into_iter().map(|(name, schema)| (name, json!(schema))).collect();
    let disk: DataDisk = serde_json::from_value(json!({ "name": "data", "size": 1 })).unwrap();
    let defaults = VmSpec { disks: vec![disk], ..VmSpec::new(VcpuCount(1), ByteCount(1), None) };
    let mut page = INTRODUCTION.to_owned();
    write_rows(&mut page, &schemas, "", &json!(VmSpec::schema()), &json!(defaults));

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/vm-spec.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == page,
        "{path} is stale; run with UPDATE_DOCS=1"
    );
}

#[test]
fn host_metrics_reference_lists_the_catalog() {
    let rows = catalog::ALL.iter().map(|entry| {
        format!("| `{}` | {} | {} |\n", entry.name, entry.labels.join(", "), entry.help)
    });
    check_table("host-metrics.md", "| Name | Labels | Description |\n|---|---|---|\n", rows);
}

#[test]
fn host_authority_reference_lists_every_message() {
    let rows = HOST_AUTHORITY.chunk_by(|a, b| a.scope == b.scope).map(|rows| {
        let names = Vec::from_iter(rows.iter().map(|row| format!("`{}`", row.message)));
        format!("| {} | {:?} | {} |\n", names.join(", "), rows[0].recipient, rows[0].scope)
    });
    check_table(
        "host-authority.md",
        "| Messages | Accepted by | The host reads or changes |\n|---|---|---|\n",
        rows,
    );
}

#[test]
fn pool_types_reference_lists_every_feature() {
    use novacron_protocol::storage::pool::{PoolBackend, PoolFeature};
    use strum::IntoEnumIterator as _;

    let backends: [PoolBackend; 8] = serde_json::from_value(serde_json::json!([
        { "kind": "local-directory", "path": "a" },
        { "kind": "lvm-thin", "volume_group": "a", "thin_pool": "a" },
        { "kind": "zfs", "dataset": "a" },
        { "kind": "shared-directory", "path": "a" },
        { "kind": "rbd", "monitors": [], "pool": "a", "user": "a" },
        { "kind": "iscsi", "portals": [], "target": "a", "lun": 0 },
        { "kind": "nvme-tcp", "portals": [], "subsystem": "a", "namespace": 1 },
        { "kind": "shared-device", "device": "a" },
    ]))
    .unwrap();
    let rows = PoolFeature::iter().map(|feature| {
        let cells = backends.each_ref().map(|it| if it.supports(feature) { "yes" } else { "no" });
        format!("| {feature} | {} |\n", cells.join(" | "))
    });
    let kinds = backends.each_ref().map(|it| format!("`{}`", it.kind())).join(" | ");
    let header = format!("| Feature | {kinds} |\n{}|\n", "|---".repeat(backends.len() + 1));
    check_table("pool-types.md", &header, rows);
}

/// Checks that the reference page `name` ends with the table of `header` and `rows`.
fn check_table(name: &str, header: &str, rows: impl Iterator<Item = String>) {
    let path = format!("{}/../docs/reference/{name}", env!("CARGO_MANIFEST_DIR"));
    let read = || std::fs::read_to_string(&path).unwrap();
    let page = read().split_once(header).unwrap().0.to_owned() + header + &String::from_iter(rows);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    assert!(read() == page, "{path} is stale; run with UPDATE_DOCS=1");
}
