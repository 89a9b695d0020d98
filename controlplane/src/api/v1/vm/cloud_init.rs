//! Finds mistakes and side effects in cloud-init settings.
//!
//! These checks run before a command is proposed. In the state machine, members with different
//! versions of the YAML parser could disagree about them.

use std::net::IpAddr;

use novacron_api::ProblemCode;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::vm::CloudInit;
use serde_json::Value;

use crate::api::http::ApiError;

const NEW_INSTANCE: &str = "changing cloud_init changes the instance id: at its next start the \
    guest runs its first-boot steps again and replaces its SSH host keys, unless user_data sets \
    `ssh_deletekeys: false`";
/// Prefixes of the user-data formats of cloud-init and Cloudbase-Init, and of JSON for Ignition.
const HEADERS: [&str; 11] = [
    "#!",
    "#cloud-",
    "#include",
    "#part-handler",
    "## template:",
    "#ps1",
    "content-type:",
    "mime-version:",
    "rem cmd",
    "<",
    "{",
];
/// cloud-config keys whose values identify one machine. `ssh_keys` holds the SSH host keys.
const IDENTITY_KEYS: [&str; 3] = ["hostname", "fqdn", "ssh_keys"];

/// Lists the settings that a guest is likely to ignore.
pub(super) fn warnings(settings: &CloudInit) -> Vec<String> {
    let user_data = settings.user_data.as_deref().and_then(user_data_warning);
    let network = settings.network_config.as_deref().map(network_warnings).unwrap_or_default();
    let user_data = user_data.into_iter().map(|text| format!("cloud_init.user_data {text}"));
    user_data.chain(network.iter().map(|it| format!("cloud_init.network_config {it}"))).collect()
}

/// Lists the warnings for replacing the stored settings `old` with `new`. `found` holds the
/// [`warnings`] about `new` from before its user-data was encrypted.
pub(super) fn change_warnings(old: &CloudInit, new: &CloudInit, found: Vec<String>) -> Vec<String> {
    if old == new {
        return Vec::new();
    }
    found.into_iter().chain([NEW_INSTANCE.to_owned()]).collect()
}

/// Rejects a clone's settings if they repeat a static IP address of `source`, or name any MAC
/// address, because a clone gets new ones.
pub(super) fn check_clone(source: &Vm, clone: &CloudInit) -> Result<(), ApiError> {
    let [original, copy] = [&source.spec.cloud_init, clone].map(|settings| {
        let config = settings.network_config.as_deref().and_then(|text| parse(text).ok());
        config.map(|config| NetworkSummary::of(&config)).unwrap_or_default()
    });
    let reason = match copy.addresses.iter().find(|it| original.addresses.contains(it)) {
        Some(address) => format!("both VMs would have the static address {address}"),
        None if copy.names_mac => "network_config names a MAC address that the clone lacks".into(),
        None => return Ok(()),
    };
    Err(ApiError::new(ProblemCode::Conflict, format!("cannot clone {source}: {reason}"))
        .hint("give the clone its own network_config with `--network-config FILE` or `--dhcp`"))
}

/// Whether the network-config names an IP or MAC address, and so suits only one VM.
pub(crate) fn has_fixed_address(settings: &CloudInit) -> bool {
    let config = settings.network_config.as_deref().and_then(|text| parse(text).ok());
    let summary = config.map(|config| NetworkSummary::of(&config)).unwrap_or_default();
    summary.names_mac || !summary.addresses.is_empty()
}

/// Warns if the user-data that a clone inherits sets the identity of the guest.
pub(super) fn clone_warning(settings: &CloudInit) -> Option<String> {
    let config = parse(settings.user_data.as_deref()?).ok()?;
    let shared: Vec<_> =
        IDENTITY_KEYS.into_iter().filter(|key| config.get(*key).is_some()).collect();
    (!shared.is_empty())
        .then(|| format!("cloud_init.user_data gives both VMs the same {}", shared.join(", ")))
}

fn user_data_warning(text: &str) -> Option<String> {
    let text = text.trim_start();
    if text.lines().next()?.trim_end() == "#cloud-config" {
        return parse(text).err();
    }
    let is_talos = text.lines().any(|line| line.starts_with("machine:"));
    let lower = text.to_ascii_lowercase();
    let is_known = is_talos || HEADERS.iter().any(|header| lower.starts_with(header));
    (!is_known).then(|| "has no header such as `#cloud-config`, so cloud-init ignores it".into())
}

fn network_warnings(text: &str) -> Vec<String> {
    let summary = match parse(text) {
        Ok(config) => NetworkSummary::of(&config),
        Err(warning) => return vec![warning],
    };
    // cloud-init 25.1.4 accepts both in its schema, but does not render them in every guest.
    let routes = [
        (summary.has_to_default, "has `to: default`, which can fail; write `0.0.0.0/0` or `::/0`"),
        (summary.has_on_link, "has `on-link`, which cloud-init drops for systemd-networkd"),
    ];
    routes.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

/// Parses a YAML mapping or an empty document. The error is a warning without its subject.
fn parse(text: &str) -> Result<Value, String> {
    let options = serde_saphyr::options! { with_snippet: false };
    match serde_saphyr::from_str_with_options::<Option<Value>>(text, options) {
        Ok(None) => Ok(Value::Null),
        Ok(Some(value)) if value.is_object() => Ok(value),
        Ok(Some(_)) => Err("is not a YAML mapping".to_owned()),
        // The parser's message can quote the document, which may be secret.
        Err(error) => Err(match error.location() {
            Some(at) => format!("is not valid YAML at line {}, column {}", at.line(), at.column()),
            None => "is not valid YAML".to_owned(),
        }),
    }
}

/// The checked properties of a network-config of version 1 or 2.
#[derive(Default)]
struct NetworkSummary {
    /// Static addresses of the guest.
    addresses: Vec<IpAddr>,
    names_mac: bool,
    has_to_default: bool,
    has_on_link: bool,
}

impl NetworkSummary {
    fn of(config: &Value) -> Self {
        let mut summary = Self::default();
        summary.visit("", config);
        summary
    }

    fn visit(&mut self, key: &str, value: &Value) {
        if key == "nameservers" || value["type"] == "nameserver" {
            return;
        }
        let ip = |text: &String| text.split('/').next()?.parse::<IpAddr>().ok();
        match (key, value) {
            (_, Value::Array(items)) => items.iter().for_each(|item| self.visit(key, item)),
            ("address" | "addresses", Value::String(text)) => self.addresses.extend(ip(text)),
            ("addresses", Value::Object(map)) => self.addresses.extend(map.keys().filter_map(ip)),
            (_, Value::Object(map)) => map.iter().for_each(|(key, value)| self.visit(key, value)),
            ("macaddress" | "mac_address", _) => self.names_mac = true,
            ("to", _) => self.has_to_default |= value == "default",
            ("on-link", Value::Bool(true)) => self.has_on_link = true,
            _ => {}
        }
    }
}
