//! Describes the combinations of fields that the API refuses.
//!
//! They are listed under `not`, which validators enforce and client generators ignore.

use novacron_protocol::identity::secret::REDACTED;
use novacron_protocol::limits::VCPUS_WITHOUT_IOMMU_MAX;
use serde_json::{Value, json};

/// Descriptions of refused values, each with a schema that matches those values.
type Conflicts = Vec<(&'static str, Value)>;

/// Adds the refused combinations to the schemas in `document`.
pub(super) fn add(document: &mut Value) {
    // A new secret has no stored value for the placeholder to stand for.
    let body = &mut document["paths"]["/api/v1/secrets"]["post"]["requestBody"]["content"];
    body["application/json"]["schema"]["not"] = has([("spec", has([("value", is(REDACTED))]))]);

    let schemas = &mut document["components"]["schemas"];
    let forced = has([("mode", is("force")), ("within_ms", set())]);
    let text = json!({ "type": "string", "not": is(REDACTED) });
    let two_sources = has([("user_data", text), ("user_data_secret", set())]);
    for (name, conflicts) in [
        ("VmSpec", [vm_policies(), vm_hardware(), drive_slots()].concat()),
        ("CreateVm", new_vm()),
        ("Nic", nic()),
        ("AffinityRule", placement_rule()),
        ("SpreadRule", placement_rule()),
        ("CloudInit", vec![("Both user-data and a secret", two_sources)]),
        ("StopVm", vec![("A forced stop with a grace period", forced)]),
        ("CreateToken", join_token()),
        ("CreateUser", user()),
        ("AlertRuleSpec", alert_rule()),
        ("ReceiverSpec", receiver()),
    ] {
        debug_assert!(schemas[name].is_object(), "the OpenAPI document has no schema {name}");
        let described = conflicts.into_iter().map(|(description, mut schema)| {
            schema["description"] = json!(description);
            schema
        });
        schemas[name]["not"] = json!({ "anyOf": described.collect::<Value>() });
    }
}

fn new_vm() -> Conflicts {
    let redacted = without("user_data_secret", has([("user_data", is(REDACTED))]));
    vec![
        ("A new VM without an image", has([("spec", without("image", json!({})))])),
        ("A new VM with redacted user-data", has([("spec", has([("cloud_init", redacted)]))])),
    ]
}

fn vm_policies() -> Conflicts {
    let ha = |policy: &str| has([("ha", is(policy))]);
    let delayed = has([("start_delay_s", above(0))]);
    vec![
        ("A start delay without a start order", without("start_order", delayed)),
        ("Replication without an image", without("image", has([("replicate", set())]))),
        ("`ha: restart` without replication", without("replicate", ha("restart"))),
        ("`ha: recreate` without an image", without("image", ha("recreate"))),
        ("`ha: recreate` with replication", has([("ha", is("recreate")), ("replicate", set())])),
        ("`ha: restore` with replication", has([("ha", is("restore")), ("replicate", set())])),
    ]
}

fn vm_hardware() -> Conflicts {
    let secure_boot = || ("secure_boot", is(true));
    let mut windows_uefi = has([("os", is("windows"))]);
    windows_uefi["properties"]["firmware"] = json!({ "enum": ["default", "uefi"] });
    let uefi = [has([("firmware", is("uefi"))]), has([secure_boot()]), windows_uefi.clone()];
    let bus = |name: &str| has([("bus", is(name))]);
    let ide = [has([("root", bus("ide"))]), has([("disks", json!({ "contains": bus("ide") }))])];
    let emulated_scsi =
        has([("root", bus("scsi")), ("scsi_controller", json!({ "not": is("virtio-scsi") }))]);
    let many = |field| has([i440fx(), (field, above(VCPUS_WITHOUT_IOMMU_MAX))]);
    vec![
        ("Secure Boot with a BIOS", has([secure_boot(), ("firmware", is("bios"))])),
        ("Secure Boot on an i440FX machine", has([secure_boot(), i440fx()])),
        (
            "Windows on an i440FX machine without turning Secure Boot off",
            json!({ "allOf": [windows_uefi, without("secure_boot", has([i440fx()]))] }),
        ),
        (
            "UEFI with the root disk on an emulated SCSI controller",
            json!({ "allOf": [emulated_scsi, { "anyOf": uefi }] }),
        ),
        ("An IDE disk without an i440FX machine", json!({ "anyOf": ide, "not": has([i440fx()]) })),
        ("Too many vCPUs for i440FX", json!({ "anyOf": [many("cpus"), many("cpus_max")] })),
    ]
}

fn drive_slots() -> Conflicts {
    // `machine` matches the machine types on which CD drives and non-Linux guests use `bus`.
    let beyond = |bus: &str, machine: (&str, Value), slot_max: u32| {
        let slot = || ("slot", above(slot_max));
        let any = |field, drive: Value| (field, json!({ "contains": drive }));
        let not_linux = ("os", json!({ "not": is("linux") }));
        json!({ "anyOf": [
            has([any("disks", has([("bus", is(bus)), slot()]))]),
            has([any("disks", without("bus", has([slot()]))), machine.clone(), not_linux]),
            has([any("cdroms", has([slot()])), machine]),
        ] })
    };
    let lsi = has([("scsi_controller", json!({ "enum": ["lsilogic", "lsisas1068"] }))]);
    let arm = ("machine", json!({ "type": "string", "pattern": "^virt" }));
    vec![
        ("A slot that IDE lacks", beyond("ide", i440fx(), 3)),
        ("A slot that an LSI controller lacks", json!({ "allOf": [lsi, beyond("scsi", arm, 6)] })),
    ]
}

fn i440fx() -> (&'static str, Value) {
    ("machine", json!({ "type": "string", "not": { "pattern": "q35|^virt" } }))
}

fn placement_rule() -> Conflicts {
    vec![("A selector without labels", has([("selector", json!({ "maxProperties": 0 }))]))]
}

fn nic() -> Conflicts {
    let only_vlan = without("bridge", without("libvirt_network", has([("vlan", set())])));
    vec![
        ("Both a bridge and a network", has([("bridge", set()), ("network", set())])),
        (
            "Both a bridge and a libvirt network",
            has([("bridge", set()), ("libvirt_network", set())]),
        ),
        (
            "Both a managed and a libvirt network",
            has([("network", set()), ("libvirt_network", set())]),
        ),
        ("A VLAN without a bridge or a libvirt network", only_vlan),
    ]
}

fn join_token() -> Conflicts {
    vec![
        ("`host` in a member's token", has([("host", set()), ("role", is("member"))])),
        ("`replaces` in a host's token", has([("replaces", set()), ("role", is("host"))])),
        ("`host` with several uses", has([("host", set()), ("uses", above(1))])),
        ("`replaces` with several uses", has([("replaces", set()), ("uses", above(1))])),
    ]
}

fn user() -> Conflicts {
    let kind = |name: &str| ("spec", has([("kind", is(name))]));
    vec![
        ("An OIDC user, who is created by logging in", has([kind("oidc")])),
        ("A service account with a password", has([kind("service"), ("password", set())])),
    ]
}

fn alert_rule() -> Conflicts {
    let no_limit = without("above", without("below", has([("type", is("threshold"))])));
    vec![("A threshold without a limit", has([("condition", no_limit)]))]
}

fn receiver() -> Conflicts {
    let target = |schema: Value| has([("target", schema)]);
    let no_url = without("url", without("url_secret", has([("type", is("webhook"))])));
    let no_user = without("user", has([("type", is("smtp"))]));
    vec![
        ("A webhook without a URL", target(no_url)),
        ("A webhook with two URLs", target(has([("url", set()), ("url_secret", set())]))),
        ("An SMTP user without a password", without("secret", target(has([("user", set())])))),
        ("An SMTP password without a user", has([("target", no_user), ("secret", set())])),
    ]
}

/// Matches an object that has all `fields`, each with a value that matches its schema.
fn has<const N: usize>(fields: [(&str, Value); N]) -> Value {
    let names: Vec<_> = fields.iter().map(|field| field.0).collect();
    json!({ "required": names, "properties": Value::from_iter(fields) })
}

/// Narrows `schema` to objects in which `field` is absent or null.
fn without(field: &str, mut schema: Value) -> Value {
    schema["properties"][field] = json!({ "type": "null" });
    schema
}

fn set() -> Value {
    json!({ "not": { "type": "null" } })
}

fn is(value: impl Into<Value>) -> Value {
    json!({ "const": value.into() })
}

fn above(limit: u32) -> Value {
    json!({ "type": "integer", "exclusiveMinimum": limit })
}
