//! Removes secrets from the content of a support bundle.
//!
//! Resources and configuration files keep only the fields on an allow-list, so a new field is
//! hidden until it is added here. Logs and messages have no fields; [`text`] removes whatever has
//! the form of a credential from them.

use novacron_protocol::UtcTime;
use novacron_protocol::identity::secret::REDACTED;
use serde_json::Value;

/// JSON fields whose strings are ids or digests, which [`text`] could mistake for keys.
const ID_FIELDS: &str = "digest id image manifest";
/// JSON fields whose strings are kept.
const TEXT_FIELDS: &str = "actor address addresses agent_version aggregate api_address \
    architecture author backup boot_order bridge bridges bus cache check cidr class clock \
    cluster_address congestion congestion_reason connectivity consistency cordon cpu_features \
    cpu_model cpu_models cpu_vendor cron display dns_name dns_servers domain error excluded \
    experiment failure firmware full_read function functions gateway goal grade group_by ha \
    health held_because hint host hostname hugepages hypervisor kind label last last_state \
    libvirt_network mac machine machines message metric missed mode model monitors name network \
    networks on_disconnect on_drift on_host_shutdown \
    operation os outcome overlap owner path peer_id peer_kind \
    peer_name phase policy pool problem project projects protocol reason region remote_address \
    replicate repository resource restart_reason role rpo rule schedule scsi_controller \
    secure_boot sent_because severity site state status stop_timeout stopped_because strategy \
    summary target targets task text time_zone topology transport type uplink version video vm \
    vm_name waiting_for warnings windows";
/// JSON fields in which all nested strings are kept.
const TREE_FIELDS: &str = "devices host_labels host_selector labels machine_aliases matchers \
    placement selector taints tolerations";
/// Keys and whole sections of the daemons' configuration whose values are kept.
const CONFIG_KEYS: &str = "acceleration advertise agents alerts api_advertise api_listen audit \
    bridge certificates cpu_overcommit data_dir dedicated heartbeat_interval_ms hypervisor \
    images_dir labels limits link_caps listen no_proxy tunnel_listen metrics_interval_ms migration_cache multifd name \
    port raft reserve secrets.rotate_s tpm telemetry.directory telemetry.forecast_step_ms telemetry.hourly_days \
    telemetry.raw_days telemetry.reserve_mib telemetry.samples_per_second telemetry.size_mib \
    telemetry.spool_days telemetry.spool_mib traces.sample_ratio vms_dir watchdog witness";

/// Prefixes, in lower case, of API, refresh, join and Vault tokens, age keys and JWTs.
const TOKEN_PREFIXES: [&str; 6] = ["nc_", "ncr_", "novacron1.", "hvs.", "age-secret-key-", "eyj"];
/// Length below which a word is not a token.
const TOKEN_LEN_MIN: usize = 24;
/// Number of hexadecimal digits in a repository key.
const KEY_DIGITS: usize = 64;
/// Endings, in lower case, of the names that precede a credential, as in `password=`.
const CREDENTIAL_NAMES: [&str; 9] = [
    "authorization",
    "cookie",
    "credential",
    "key",
    "key_id",
    "passphrase",
    "password",
    "secret",
    "token",
];

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|it| it == name)
}

/// Replaces each string of an API response that is neither a time nor in an allowed field.
pub(super) fn json(value: &mut Value) {
    json_field("", false, value);
}

fn json_field(field: &str, in_tree: bool, value: &mut Value) {
    match value {
        Value::Object(fields) => {
            let in_tree = in_tree || is_listed(TREE_FIELDS, field);
            fields.iter_mut().for_each(|(name, value)| json_field(name, in_tree, value));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| json_field(field, in_tree, item)),
        Value::String(it) if in_tree && is_credential_name(field) && field != "key" => {
            *it = REDACTED.to_owned();
        }
        Value::String(it) if in_tree || is_listed(TEXT_FIELDS, field) => *it = text(it),
        Value::String(it) if !is_listed(ID_FIELDS, field) && it.parse::<UtcTime>().is_err() => {
            *it = REDACTED.to_owned();
        }
        _ => {}
    }
}

/// Replaces each value of a configuration file whose key is not allowed.
pub(super) fn config(table: &mut toml::Table) {
    table.iter_mut().for_each(|(key, value)| config_value(key, false, value));
}

fn config_value(path: &str, in_section: bool, value: &mut toml::Value) {
    let is_allowed = (in_section || is_listed(CONFIG_KEYS, path)) && !is_credential_name(path);
    match value {
        toml::Value::Table(table) => {
            for (key, value) in table.iter_mut() {
                config_value(&format!("{path}.{key}"), is_allowed, value);
            }
        }
        toml::Value::Array(items) => {
            items.iter_mut().for_each(|item| config_value(path, is_allowed, item));
        }
        // The path of a libvirt URI such as `qemu:///system` is no secret, but its query may be.
        toml::Value::String(it) if path == "hypervisor" && !it.contains(['@', '?']) => {}
        toml::Value::String(it) if is_allowed => *it = text(it),
        _ if is_allowed => {}
        _ => *value = REDACTED.into(),
    }
}

fn is_credential_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    CREDENTIAL_NAMES.iter().any(|it| name.ends_with(it))
}

/// Removes tokens, keys, the rest of a line after a name such as `password=`, and all of a URL but
/// its scheme, host and port.
pub(super) fn text(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    let mut in_private_key = false;
    for line in text.split_inclusive('\n') {
        let content = line.trim_end_matches('\n');
        in_private_key |= content.contains("-----BEGIN") && content.contains("PRIVATE KEY");
        let secret_at = if in_private_key { Some(0) } else { credential_start(content) };
        in_private_key &= !content.contains("-----END");
        let (kept, rest) = content.split_at(secret_at.unwrap_or(content.len()));
        let mut words = kept.split(' ').map(without_url_secrets).collect::<Vec<_>>().join(" ");
        // A URL that was cut short has lost the `@` that marks its credentials.
        if let Some(at) =
            words.rfind("://").filter(|at| !rest.is_empty() && !words[*at..].contains(' '))
        {
            words.truncate(at + "://".len());
        }
        clean += &without_tokens(&words);
        if !rest.is_empty() {
            clean += REDACTED;
        }
        clean += &line[content.len()..];
    }
    clean
}

/// Returns the offset of the first value that follows `Bearer`, or a name such as `password`.
fn credential_start(line: &str) -> Option<usize> {
    let lower = line.to_ascii_lowercase();
    let named = lower.match_indices(['=', ':']).find(|(at, separator)| {
        let name = lower[..*at].trim_end_matches([' ', '"', '\\']);
        // In a message such as "cannot read the key: timeout", a cause follows the colon.
        let is_compound = name.rsplit(' ').next().is_some_and(|word| word.contains(['_', '-']));
        let is_quoted = lower[at + 1..].trim_start().starts_with(['"', '\'']);
        let is_field = *separator == "=" || name.len() < *at || is_compound || is_quoted;
        let is_header = ["authorization", "cookie", "password"].iter().any(|it| name.ends_with(it));
        is_header || (is_field && CREDENTIAL_NAMES.iter().any(|it| name.ends_with(it)))
    });
    let bearer = lower.find("bearer ").map(|at| at + "bearer ".len());
    named.map(|(at, _)| at + 1).into_iter().chain(bearer).min()
}

fn without_url_secrets(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    // A password may contain any character, so the host cannot be told from it.
    if rest.contains('@') {
        return format!("{scheme}://{REDACTED}");
    }
    match rest.split_once(['/', '?', '#']) {
        Some((host, path)) if !path.is_empty() => format!("{scheme}://{host}/{REDACTED}"),
        _ => word.to_owned(),
    }
}

fn without_tokens(line: &str) -> String {
    let is_delimiter = |it: char| !it.is_ascii_alphanumeric() && !"-_.".contains(it);
    let mut clean = String::with_capacity(line.len());
    for part in line.split_inclusive(is_delimiter) {
        let word = part.trim_end_matches(is_delimiter);
        let is_token = word.len() >= TOKEN_LEN_MIN && {
            let lower = word.to_ascii_lowercase();
            TOKEN_PREFIXES.iter().any(|prefix| lower.starts_with(prefix))
                || word.split(|it: char| !it.is_ascii_hexdigit()).any(|it| it.len() >= KEY_DIGITS)
        };
        clean += if is_token { REDACTED } else { word };
        clean += &part[word.len()..];
    }
    clean
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_that_are_not_listed_are_hidden() {
        let mut vm = json!({
            "name": "web", "cpus": 2, "created_at": "2026-11-21T08:40:00.000Z",
            "labels": { "tier": "db", "api-token": "hidden" },
            "spec": { "image": "ab".repeat(32), "future_field": ["hidden"] },
        });
        let expected = vm.to_string().replace("hidden", REDACTED);
        json(&mut vm);
        assert_eq!(vm.to_string(), expected);
    }

    #[test]
    fn credentials_are_removed_from_text() {
        for (line, expected) in [
            ("to https://a.example:8/T0/x?y=z failed\n", "to https://a.example:8/# failed\n"),
            ("url=smtps://user:p/w@a.example ok", "url=smtps://# ok"),
            ("https://user:key=x@a.example", "https://#"),
            ("join (novacron1.AAAAAAAAAAAAAAAAAAAA-_A) é", "join (#) é"),
            ("a\nvm=web password=\"x y\"\nb", "a\nvm=web password=#\nb"),
            (r#"{"client_secret":"x"}"#, r#"{"client_secret":#"#),
            ("Authorization: Basic eDp5", "Authorization:#"),
            ("X-Api-Key: x", "X-Api-Key:#"),
            ("secret: \"x\"", "secret:#"),
            ("sent bearer xyz", "sent bearer #"),
            (&format!("opened with {}", "0f".repeat(32)), "opened with #"),
            ("cannot read the key: timeout", "cannot read the key: timeout"),
        ] {
            assert_eq!(text(line), expected.replace('#', REDACTED));
        }
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        assert_eq!(text(&format!("{key}end")).replace(REDACTED, "").trim(), "end");
    }
}
