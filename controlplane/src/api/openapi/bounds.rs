//! Adds bounds and patterns to the derived OpenAPI schemas.
//!
//! utoipa's attributes accept only literals, and none on a field whose type is a newtype. These
//! tables use the same constants as the validation code.

use novacron_api::blob::BLOB_QUERY_DIGESTS_MAX;
use novacron_api::member::{DEAD_AFTER_MAX, DEAD_AFTER_MIN};
use novacron_api::search::VmSort;
use novacron_api::token::{TOKEN_TTL_MAX, TOKEN_TTL_MIN, TOKEN_USES_MAX};
use novacron_protocol::limits::{self, DISK_MAX, LABEL_LEN_MAX, TEXT_LEN_MAX};
use novacron_protocol::metrics::alert::ALERT_TEXT_LEN_MAX;
use novacron_protocol::metrics::query::{self, QUERY_LABELS_MAX, QUERY_TEXT_LEN_MAX};
use novacron_protocol::{ByteCount, Millis};
use serde::Serialize;
use serde_json::{Value, json};
use strum::VariantArray as _;

const NAME: &str = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?";
const DNS_LABEL: &str = "[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?";
const PRINTABLE: &str = r"[^\x00-\x1f\x7f-\x9f]";
const DIGEST: &str = "[0-9a-f]{64}";
/// Any duration of at least [`limits::STOP_AFTER_MIN`].
const STOP_AFTER: &str = "([3-9][0-9]|[1-9][0-9]{2,10})([0-9]{3}m)?s|[1-9][0-9]{0,10}[mhd]";
const TIME: &str = r"([01][0-9]|2[0-3])(:[0-5][0-9]){2}(\.[0-9]{1,9})?";
/// A calendar date from 1970 on. The last two lines match leap days.
const DATE: &str = "(19[7-9][0-9]|[2-9][0-9]{3})-\
    ((0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)|\
    (19([79][26]|8[048])|[2-9][0-9](0[48]|[2468][048]|[13579][26])|\
    ([2468][048]|[3579][26])00)-02-29";

/// Adds bounds to the document's `components.schemas`.
pub(super) fn bound_schemas(schemas: &mut Value) {
    for (targets, keywords) in vm_bounds()
        .into_iter()
        .chain(other_bounds())
        .chain(alert_bounds())
        .chain(group_bounds())
        .chain(network_bounds())
        .chain(schedule_bounds())
        .chain(federation_bounds())
    {
        for target in targets.split(' ') {
            let pointer = format!("/{}", target.replace('.', "/properties/"));
            let derived = schemas.pointer(&pointer).map(|schema| inlined(schema, schemas));
            debug_assert!(derived.is_some(), "the OpenAPI document has no schema {target}");
            if let Some((schema, derived)) = schemas.pointer_mut(&pointer).zip(derived) {
                *schema = derived;
                extend(schema, &keywords);
            }
        }
    }
}

/// Adds bounds to a parameter. A parameter name has the same meaning on all routes.
pub(super) fn bound_parameter(parameter: &mut Value) {
    let keywords = match parameter["name"].as_str().unwrap_or_default() {
        "limit" => range(1, limits::PAGE_LIMIT_MAX),
        "since_ms" | "step_ms" | "window_ms" => range(1, query::QUERY_DURATION_MS_MAX),
        "metric" => pattern(&query_name()),
        "match" => {
            let value = format!("[^,|]{{0,{QUERY_TEXT_LEN_MAX}}}");
            let more = query::MATCHER_VALUES_MAX - 1;
            query_list(&format!(r"{}!?={value}(\|{value}){{0,{more}}}", query_name()))
        }
        "group_by" => query_list(&query_name()),
        "function" => json!({ "enum": query::WindowFunction::VARIANTS }),
        "aggregate" => json!({ "enum": query::Aggregation::VARIANTS }),
        "percentile" => range(0, 100),
        "cpus" => range(limits::VCPUS_MIN, limits::VCPUS_MAX),
        "query" => json!({ "maxItems": novacron_api::metrics::BATCH_QUERIES_MAX }),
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
        "path" => guest_path(),
        "only" => pattern(&format!(r"(root\.qcow2|kernel|initrd|data-{NAME}\.qcow2)")),
        "label" => {
            let (key, value) = label_patterns();
            json!({ "maxItems": limits::LABELS_MAX, "items": string(&format!("{key}={value}")) })
        }
        _ => return,
    };
    extend(&mut parameter["schema"], &keywords);
}

fn group_bounds() -> Vec<(&'static str, Value)> {
    let (size_max, delay_max) = (limits::GROUP_SIZE_MAX, limits::GROUP_DELAY_S_MAX);
    let command = json!({ "maxItems": limits::HEALTH_COMMAND_WORDS_MAX });
    vec![
        ("InstanceGroupSpec.size", range(0, size_max)),
        ("RollingUpdate.max_surge RollingUpdate.max_unavailable", range(0, size_max)),
        ("AutoscalePolicy.min AutoscalePolicy.max", range(1, size_max)),
        ("AutoscalePolicy.target", json!({ "minimum": 1 })),
        ("AutoscalePolicy.scale_out_after_s AutoscalePolicy.scale_in_after_s", range(0, delay_max)),
        ("AutoscalePolicy.warmup_s HealthCheck.ready_after_s", range(0, delay_max)),
        ("HealthCheck.unhealthy_after_s HealthCheck.startup_timeout_s", range(1, delay_max)),
        ("HealthCheck.command", command),
    ]
}

fn network_bounds() -> Vec<(&'static str, Value)> {
    let list = json!({ "maxItems": limits::NETWORK_LIST_MAX });
    vec![
        ("NetworkSpec.mtu", range(limits::MTU_MIN, limits::MTU_MAX)),
        ("NetworkSpec.subnets Nic.addresses", json!({ "maxItems": 2 })),
        ("NetworkSpec.dns_servers", json!({ "maxItems": limits::DNS_SERVERS_MAX })),
        (
            "NetworkSpec.domain",
            text(&format!(r"{DNS_LABEL}(\.{DNS_LABEL})*\.?"), limits::NAME_LEN_MAX),
        ),
        ("NetworkSpec.projects NetworkSpec.forwards Subnet.excluded Subnet.reservations", list),
        ("NetworkLink/oneOf/1.vlan", range(1, limits::VLAN_MAX)),
        ("PortForward.host_port PortForward.port", range(1, u16::MAX)),
    ]
}

fn schedule_bounds() -> Vec<(&'static str, Value)> {
    vec![
        ("ScheduleSettings.cron", json!({ "maxLength": limits::CRON_LEN_MAX })),
        ("ScheduleSettings.timeout_s", range(1, limits::SCHEDULE_TIMEOUT_S_MAX)),
        ("ScheduleSettings.retries", range(0, limits::SCHEDULE_RETRIES_MAX)),
        ("ScheduleSettings.retry_delay_s", range(1, limits::SCHEDULE_DELAY_S_MAX)),
        ("ScheduleSettings.jitter_s", range(0, limits::SCHEDULE_DELAY_S_MAX)),
    ]
}

fn federation_bounds() -> Vec<(&'static str, Value)> {
    let network = pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,62}");
    let pool = pattern(&format!("(-|{NAME})"));
    vec![
        ("CreatePeerToken.ttl_ms", range(TOKEN_TTL_MIN, TOKEN_TTL_MAX)),
        ("RecoveryPlanSpec.vms", json!({ "maxItems": limits::RECOVERY_PLAN_VMS_MAX })),
        ("RecoveryStep.delay_s", range(0, limits::START_DELAY_S_MAX)),
        ("VmMappings.networks VmMappings.pools", json!({ "maxProperties": limits::MAPPINGS_MAX })),
        ("VmMappings.networks/propertyNames VmMappings.networks/additionalProperties", network),
        ("VmMappings.pools/propertyNames VmMappings.pools/additionalProperties", pool),
    ]
}

/// Lists targets, as space-separated `Schema` or `Schema.field`, with the keywords to add to them.
fn vm_bounds() -> Vec<(&'static str, Value)> {
    let line = r"[^\x00-\x08\x0a-\x1f\x7f-\x9f]*";
    let key = r"(ssh|ecdsa|sk)-[!-~]*[ \t]+[A-Za-z0-9+/=]{16,}";
    let ssh_key = format!(r"([ \t]*#{line}|({line}[ \t])?{key}([ \t]{line})?)?[ \t\r\n]*");
    vec![
        ("VmSpec.cpus VmSpec.cpus_max", range(limits::VCPUS_MIN, limits::VCPUS_MAX)),
        ("VmSpec.memory VmSpec.memory_max", range(limits::MEMORY_MIN, limits::MEMORY_MAX)),
        ("VmSpec.disk", range(1, DISK_MAX)),
        ("VmSpec.priority", range(0, limits::PRIORITY_MAX)),
        ("VmSpec.start_order", range(0, u16::MAX)),
        ("VmSpec.start_delay_s", range(0, limits::START_DELAY_S_MAX)),
        ("VmSpec.boot_order", json!({ "minItems": 1, "uniqueItems": true })),
        ("VmSpec.cdroms", json!({ "maxItems": limits::CDROMS_MAX })),
        ("VmSpec.disks", json!({ "maxItems": limits::DISKS_MAX })),
        ("VmSpec.networks", json!({ "maxItems": limits::NETWORKS_MAX })),
        ("VmSpec.description", printable(0)),
        ("VmSpec.stop_timeout", duration(Millis(1_000), limits::STOP_GRACE_MAX)),
        ("VmSpec.rpo", duration(limits::RPO_MIN, limits::RPO_MAX)),
        ("VmSpec.replicate", duration(limits::REPLICATE_MIN, limits::REPLICATE_MAX)),
        ("VmSpec.on_disconnect", pattern(&format!("(keep|fence|stop-after ({STOP_AFTER}))"))),
        ("CpuTopology.cores CpuTopology.threads", range(1, limits::VCPUS_MAX)),
        ("DataDisk.size VolumeSpec.size", range(ByteCount::mib(1), DISK_MAX)),
        ("DataDisk.slot DiskOptions.slot CdDrive.slot", range(0, limits::DRIVE_SLOT_MAX)),
        ("DataDisk.pci_slot DiskOptions.pci_slot Nic.pci_slot", range(1, limits::PCI_SLOT_MAX)),
        ("IoLimits.iops", range(1, u32::MAX)),
        ("IoLimits.bytes_per_second", range(limits::IO_RATE_MIN, limits::IO_RATE_MAX)),
        ("Nic.slot", range(0, u8::MAX)),
        ("Nic.vlan", range(1, limits::VLAN_MAX)),
        ("Nic.bridge", json!({ "maxLength": limits::INTERFACE_NAME_LEN_MAX })),
        // Unicast addresses, except those with the prefix `fe` of libvirt's tap devices.
        ("MacAddress", pattern("([0-9a-eA-E][02468aceACE]|[fF][02468acAC])(:[0-9a-fA-F]{2}){5}")),
        ("MacAddress", json!({ "not": { "const": "00:00:00:00:00:00" } })),
        (
            "CloudInit.hostname",
            text(&format!(r"{DNS_LABEL}(\.{DNS_LABEL})*\.?"), limits::GUEST_TEXT_LEN_MAX),
        ),
        ("CloudInit.ssh_keys", json!({ "maxItems": limits::SSH_KEYS_MAX })),
        ("CloudInit.ssh_keys/items", text(&ssh_key, limits::SSH_KEY_LEN_MAX)),
        (
            "CloudInit.user_data CloudInit.network_config CloneVm.network_config",
            text(r"[^\x00]*", limits::CLOUD_INIT_BYTES_MAX),
        ),
        ("StopVm.within_ms", range(0, limits::STOP_GRACE_MAX)),
        ("GuestCommand.program", printable(1)),
        ("GuestCommand.stdin", base64(limits::GUEST_STDIN_BYTES_MAX)),
        ("GuestFileChunk.data", base64(limits::GUEST_CHUNK_BYTES_MAX)),
        ("GuestFileChunk.path", guest_path()),
    ]
}

fn other_bounds() -> Vec<(&'static str, Value)> {
    let (key, value) = label_patterns();
    vec![
        ("Labels", json!({ "maxProperties": limits::LABELS_MAX })),
        ("Labels/propertyNames", pattern(&key)),
        ("Labels/additionalProperties", pattern(&value)),
        ("ImageId", pattern(DIGEST)),
        ("MissingBlobs.digests", json!({ "maxItems": BLOB_QUERY_DIGESTS_MAX })),
        ("AutopilotSettings.remove_dead_after_ms", range(DEAD_AFTER_MIN, DEAD_AFTER_MAX)),
        ("DisarmHa.reason CordonHost.reason DrainHost.reason HostSpec.cordon", printable(1)),
        ("DrainHost.parallel", range(1, limits::DRAIN_PARALLEL_MAX)),
        ("CreateToken.ttl_ms", range(TOKEN_TTL_MIN, TOKEN_TTL_MAX)),
        ("CreateToken.uses", range(1, TOKEN_USES_MAX)),
        ("BindingSubject/oneOf/0 BindingSubject/oneOf/1", json!({ "additionalProperties": false })),
        ("SeriesQuery.metric SeriesQuery.group_by/items", pattern(&query_name())),
        ("SeriesQuery.matchers SeriesQuery.group_by", json!({ "maxItems": QUERY_LABELS_MAX })),
        ("SeriesQuery.window_ms", range(1, query::QUERY_DURATION_MS_MAX)),
        ("SeriesQuery.percentile", range(0, 100)),
        ("SeriesQuery.top", range(1, query::QUERY_TOP_MAX)),
        ("LabelMatcher.label", pattern(&query_name())),
        ("LabelMatcher.values", json!({ "minItems": 1, "maxItems": query::MATCHER_VALUES_MAX })),
        ("LabelMatcher.values/items", json!({ "maxLength": QUERY_TEXT_LEN_MAX })),
        ("ResizeVolume.size", range(1, DISK_MAX)),
        ("ResourceManifest_VolumeSpec.labels", json!({ "maxProperties": 0 })),
    ]
}

fn alert_bounds() -> Vec<(&'static str, Value)> {
    let closed = json!({ "additionalProperties": false });
    vec![
        ("AlertRuleSpec.summary", text(&format!("{PRINTABLE}+"), ALERT_TEXT_LEN_MAX)),
        ("SilenceSpec.comment", text(&format!("{PRINTABLE}*"), ALERT_TEXT_LEN_MAX)),
        ("SilenceSpec.starts_at SilenceSpec.ends_at", pattern(&format!("({DATE})T{TIME}Z"))),
        ("SilenceSpec.repeat_days", range(1, u16::MAX)),
        ("SilenceSpec.matchers", json!({ "minItems": 1 })),
        ("AlertCondition/oneOf/0 AlertCondition/oneOf/1 AlertCondition/oneOf/2", closed.clone()),
        ("AlertCondition/oneOf/3 AlertCondition/oneOf/4", closed.clone()),
        ("ReceiverTarget/oneOf/0 ReceiverTarget/oneOf/1 ReceiverTarget/oneOf/2", closed),
    ]
}

/// Returns `schema` with its reference, which may be nullable, replaced by the referenced schema.
/// Client generators ignore keywords next to a `$ref`.
fn inlined(schema: &Value, schemas: &Value) -> Value {
    let is_nullable = schema["oneOf"][0]["type"] == "null";
    let reference = if is_nullable { &schema["oneOf"][1] } else { schema };
    let Some((_, name)) = reference["$ref"].as_str().and_then(|it| it.rsplit_once('/')) else {
        return schema.clone();
    };
    let mut target = schemas[name].clone();
    if is_nullable {
        target["type"] = json!([target["type"], "null"]);
    }
    if let Some(description) = reference.get("description") {
        target["description"] = description.clone();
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

fn text(regex: &str, len_max: usize) -> Value {
    json!({ "pattern": format!("^{regex}$"), "maxLength": len_max })
}

fn printable(len_min: usize) -> Value {
    let mut keywords = text(&format!("{PRINTABLE}*"), TEXT_LEN_MAX);
    keywords["minLength"] = json!(len_min);
    keywords
}

/// Returns the pattern of the durations from `min` to `max`, such as `90s` or `5m`.
fn duration(min: Millis, max: Millis) -> Value {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
    let choices: Vec<_> = units
        .into_iter()
        .filter(|(_, scale)| *scale <= max.0)
        .map(|(unit, scale)| format!("({}){unit}", numbers(min.0.div_ceil(scale), max.0 / scale)))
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

fn base64(bytes_max: usize) -> Value {
    json!({ "maxLength": bytes_max.div_ceil(3) * 4 })
}

/// Returns the regular expression for the name of a metric or label in a query.
fn query_name() -> String {
    format!("[A-Za-z0-9_./:-]{{1,{QUERY_TEXT_LEN_MAX}}}")
}

/// Returns the pattern of a query's comma-separated list of `item`.
fn query_list(item: &str) -> Value {
    pattern(&format!("{item}(,{item}){{0,{}}}", QUERY_LABELS_MAX - 1))
}

fn guest_path() -> Value {
    text(&format!(r"([/\\]|[A-Za-z]:){PRINTABLE}*"), TEXT_LEN_MAX)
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
