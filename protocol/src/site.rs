//! Sites: groups of hosts that share a fast network, and fail over among themselves.

pub mod credential;
pub mod lease;
pub mod register;
pub mod status;
pub mod transfer;

use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::blueprint::{VariableValue, variables_error};
use crate::encoding::tagged::is_default;
use crate::network::Cidr;
use crate::power::UpsSettings;
use crate::scheduling::rebalance::DailyWindow;
use crate::storage::encryption::SiteEncryption;
use crate::{Bounded as _, Labels, Millis, Name, Timestamp};

/// The site of the hosts that have no other.
pub const DEFAULT_SITE: &str = "default";
/// The label of a host that names its site.
pub const SITE_LABEL: &str = "site";

/// The settings of a site. An omitted field takes its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SiteSpec {
    pub description: String,
    /// IANA time zone of the maintenance windows and bandwidth caps. The default is `UTC`.
    pub time_zone: String,
    /// Local times of day in which upgrades, rollouts and automatic rebalancing may disturb the site.
    /// Empty allows any time.
    pub maintenance_windows: Vec<DailyWindow>,
    /// Bandwidth caps of the uplink, such as `mon-fri 08:00-18:00 2Mbit/s; else 20Mbit/s`. They
    /// replace `link_caps` in the configuration of the site's agents.
    pub link_caps: Option<String>,
    /// Whether the uplink is paid by volume. Its hosts then send as little as possible while idle, and
    /// take longer to notice an outage.
    #[serde(skip_serializing_if = "is_default")]
    pub metered: bool,
    pub failover: FailoverTimers,
    /// The UPS that powers the site's hosts. They shut down before its battery is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ups: Option<UpsSettings>,
    #[serde(skip_serializing_if = "is_default")]
    pub encryption: SiteEncryption,
    /// The subnet for migrations between those of the site's hosts that have an address in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migration_network: Option<Cidr>,
    /// The subnet for replication between those of the site's hosts that have an address in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication_network: Option<Cidr>,
    /// What the templates of blueprints read as `vars.NAME` for this site.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, VariableValue>,
}

/// How long a site waits before it fails over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FailoverTimers {
    /// Time without contact after which a host's VMs restart elsewhere. The default is 5 s.
    #[serde(rename = "lease_ms")]
    pub lease: Millis,
    /// Time that a host which has just booted waits for the others. The default is 2 minutes.
    #[serde(rename = "startup_grace_ms")]
    pub startup_grace: Millis,
}

impl Default for SiteSpec {
    fn default() -> Self {
        Self {
            description: String::new(),
            time_zone: "UTC".to_owned(),
            maintenance_windows: Vec::new(),
            link_caps: None,
            metered: false,
            failover: FailoverTimers::default(),
            ups: None,
            encryption: SiteEncryption::Off,
            migration_network: None,
            replication_network: None,
            variables: BTreeMap::new(),
        }
    }
}

impl Default for FailoverTimers {
    fn default() -> Self {
        Self { lease: Millis(5_000), startup_grace: Millis(120_000) }
    }
}

impl SiteSpec {
    /// Returns the first invalid field and the reason. The syntax of `link_caps` is not checked.
    pub fn error(&self) -> Option<(String, String)> {
        let variables = || Some(("variables".to_owned(), variables_error(&self.variables)?));
        self.first_breach().or_else(variables).or_else(|| {
            let reason = "must be an IANA time zone, such as Europe/Berlin or UTC";
            zone(&self.time_zone).is_none().then(|| ("time_zone".to_owned(), reason.to_owned()))
        })
    }

    /// Whether maintenance may begin at time `at`.
    pub fn allows_maintenance(&self, at: Timestamp) -> bool {
        let offset_ms = i64::from(utc_offset_s(&self.time_zone, at)) * 1_000;
        let local = Timestamp(at.0.saturating_add_signed(offset_ms));
        self.maintenance_windows.is_empty()
            || self.maintenance_windows.iter().any(|window| window.contains(local))
    }
}

impl Labels {
    /// Whether the site with `name` and `labels` matches these labels as a selector.
    pub fn selects_site(&self, name: &Name, labels: &Self) -> bool {
        let value_of =
            |key: &str| (key == SITE_LABEL).then_some(name.as_str()).or(labels.value(key));
        self.iter().all(|(key, value)| value_of(key) == Some(value))
    }

    /// Like [`Self::first_missing_in`], for the labels of a host. A host without the label `site` is
    /// in the default site.
    pub fn first_missing_on_host(&self, host: &Self) -> Option<(&str, &str)> {
        let value_of = |key: &str| host.value(key).or((key == SITE_LABEL).then_some(DEFAULT_SITE));
        self.iter().find(|&(key, value)| value_of(key) != Some(value))
    }
}

/// Returns the seconds by which the IANA zone `name` is ahead of UTC at time `at`, or 0 for an
/// unknown zone.
pub fn utc_offset_s(name: &str, at: Timestamp) -> i32 {
    let at = i64::try_from(at.0).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    zone(name).zip(at).map_or(0, |(zone, at)| zone.to_offset(at).seconds())
}

fn zone(name: &str) -> Option<TimeZone> {
    TimeZone::get(name).ok().filter(|zone| zone.iana_name().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::UtcTime;

    #[test]
    fn maintenance_windows_follow_daylight_saving_time() {
        let spec = SiteSpec {
            time_zone: "Europe/Oslo".to_owned(),
            maintenance_windows: vec!["02:00-04:00".parse().unwrap()],
            ..SiteSpec::default()
        };
        let allows = |time: &str| spec.allows_maintenance(time.parse::<UtcTime>().unwrap().0);
        assert!(allows("2027-01-10T02:30:00Z") && !allows("2027-01-10T00:30:00Z"));
        assert!(allows("2027-07-10T00:30:00Z") && !allows("2027-07-10T02:30:00Z"));
    }
}
