//! The power of hosts: their baseboard management controllers (BMCs), and the UPS of a site.

use std::time::Duration;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Bounded as _, DialAddress, LocalName, Millis, SpecError};

/// Maximum length of a BMC's user name or password.
pub const BMC_CREDENTIAL_LEN_MAX: usize = 128;
/// IPMI 2.0 has no room for longer passwords, and `ipmitool` refuses them.
const IPMI_PASSWORD_LEN_MAX: usize = 20;
/// Time in which a BMC must have switched the power, and report so.
pub const SWITCH_TIMEOUT: Duration = Duration::from_secs(45);
/// Time for the RPC of any [`PowerAction`]. A cycle switches twice.
pub const POWER_CALL_TIMEOUT: Duration = Duration::from_secs(2 * SWITCH_TIMEOUT.as_secs() + 10);
/// Time for the control plane and the site to notice that a fenced host is silent.
pub const FENCE_SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The protocol that a BMC speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[derive(strum::Display, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum BmcProtocol {
    /// IPMI 2.0 over the LAN.
    Ipmi,
    /// Redfish over HTTPS.
    Redfish,
}

/// How the other hosts of a site reach a host's BMC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BmcSettings {
    pub protocol: BmcProtocol,
    /// IP address or DNS name, with a port.
    #[schema(value_type = String, format = "dial-address", example = "192.0.2.21:623")]
    pub address: DialAddress,
    pub user: String,
    /// The host's id below `/redfish/v1/Systems`. Redfish needs it, because one BMC may control
    /// several machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system: Option<LocalName>,
    /// Whether to accept any TLS certificate from a Redfish BMC.
    #[serde(default)]
    pub insecure: bool,
    /// The IPMI cipher suite. By default, the best one that the BMC lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cipher_suite: Option<u8>,
    /// Whether automatic consolidation may power the host off while it is empty.
    #[serde(default)]
    pub power_off_when_empty: bool,
}

/// The password of a BMC. `Debug` does not show it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(transparent)]
#[debug("BmcPassword(..)")]
pub struct BmcPassword(pub String);

/// All that an agent needs to use a BMC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BmcAccess {
    pub settings: BmcSettings,
    /// Empty in the replicated state. A member fills it in for the agent.
    pub password: BmcPassword,
}

crate::impl_tagged!(BmcAccess);

impl BmcAccess {
    /// Lists the invalid fields. No message contains the password.
    pub fn errors(&self) -> Vec<SpecError> {
        let BmcSettings { protocol, system, insecure, cipher_suite, .. } = &self.settings;
        let (is_ipmi, password) = (*protocol == BmcProtocol::Ipmi, &self.password.0);
        let len_max = if is_ipmi { IPMI_PASSWORD_LEN_MAX } else { BMC_CREDENTIAL_LEN_MAX };
        let is_usable = (1..=len_max).contains(&password.len())
            && password.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        let length = format!("must be 1 to {len_max} printable ASCII characters for {protocol}");
        let rules = [
            (!is_ipmi && system.is_none(), "system", "is required for redfish"),
            (is_ipmi && system.is_some(), "system", "must not be set for ipmi"),
            (is_ipmi && *insecure, "insecure", "must not be set for ipmi"),
            (!is_ipmi && cipher_suite.is_some(), "cipher_suite", "must not be set for redfish"),
        ];
        let broken = rules.into_iter().filter(|(is_broken, ..)| *is_broken);
        let mut errors = self.settings.breaches();
        errors.extend(broken.map(|(_, field, message)| SpecError::new(field, message)));
        let mut errors = Vec::from_iter(errors.into_iter().map(|error| error.within("settings")));
        errors.extend((!is_usable).then(|| SpecError::new("password", length)));
        errors
    }
}

/// Whether a host has power, by its BMC's word. A BMC that gives no clear answer causes an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[derive(strum::Display, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum HostPower {
    On,
    Off,
}

/// A change of a host's power. None of them lets the operating system shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[derive(strum::Display, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum PowerAction {
    On,
    Off,
    /// Switches the power off, and then on.
    Cycle,
}

/// The uninterruptible power supply of a site, as a server of Network UPS Tools (NUT) knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpsSettings {
    /// The UPS's name in the server's `ups.conf`.
    pub name: LocalName,
    /// Where each host of the site reaches `upsd`: an IP address or DNS name, with a port.
    #[schema(value_type = String, format = "dial-address", example = "192.0.2.5:3493")]
    pub address: DialAddress,
    /// Time on battery after which the hosts shut down. With a low battery, they do so at once.
    #[serde(rename = "delay_ms")]
    pub delay: Millis,
}

impl std::fmt::Display for UpsSettings {
    /// Formats the UPS as NUT's programs name it, such as `ups@192.0.2.5:3493`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.name, self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invalid_fields(settings: &str, password: &str) -> Vec<String> {
        let settings = format!(r#"{{"address": "192.0.2.21:623", {settings}}}"#);
        let settings = serde_json::from_str(&settings).unwrap();
        let bmc = BmcAccess { settings, password: BmcPassword(password.to_owned()) };
        assert!(!format!("{bmc:?} {:?}", bmc.errors()).contains("s3cret"));
        bmc.errors().into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn credentials_cannot_add_options_for_a_fence_agent() {
        let redfish = r#""protocol": "redfish", "system": "1""#;
        let as_admin = format!(r#"{redfish}, "user": "admin""#);
        assert!(invalid_fields(&as_admin, "s3cret \"#=").is_empty());
        assert_eq!(invalid_fields(&as_admin, "s3cret\naction=off"), ["password"]);
        let with_option = format!(r#"{redfish}, "user": "admin\naction=off""#);
        assert_eq!(invalid_fields(&with_option, "s3cret"), ["settings/user"]);
    }

    #[test]
    fn settings_must_suit_the_protocol() {
        let (ipmi, redfish) =
            (r#""protocol": "ipmi", "user": "a""#, r#""protocol": "redfish", "user": "a""#);
        assert!(invalid_fields(ipmi, "s3cret").is_empty());
        assert_eq!(invalid_fields(ipmi, &"s3cret".repeat(4)), ["password"]);
        assert_eq!(invalid_fields(redfish, "s3cret"), ["settings/system"]);
    }
}
