//! Alerts, and the rules, silences and receivers that control them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::query::{LabelMatcher, SeriesLabels, SeriesQuery};
use crate::{Name, Timestamp, UtcTime};

/// Maximum characters in a rule's summary and a silence's comment.
pub const ALERT_TEXT_LEN_MAX: usize = 256;

/// The condition under which a rule raises an alert for a series.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "type", rename_all = "kebab-case", deny_unknown_fields)]
pub enum AlertCondition {
    /// The value is greater than `above` or less than `below`. At least one must be set.
    Threshold {
        query: SeriesQuery,
        /// Divides each value by this query's series with the same labels.
        divide_by: Option<SeriesQuery>,
        above: Option<f64>,
        below: Option<f64>,
    },
    /// The series has no sample in the query's window, but had one in the day before that.
    Absence { query: SeriesQuery },
    /// The linear trend over the query's window reaches zero within `zero_within_ms`.
    Forecast { query: SeriesQuery, zero_within_ms: u64 },
    /// The value differs from its median at the same time in the last two to four weeks.
    Deviation {
        query: SeriesQuery,
        /// Tolerated difference in standard deviations.
        #[schema(minimum = 0)]
        factor: f64,
        /// Difference that is always tolerated, in the unit of the value.
        #[schema(minimum = 0)]
        change_min: f64,
    },
    /// The ratio of two counters' rates exceeds `factor` times the error budget, both over the
    /// window of `errors` and over its last twelfth.
    BurnRate {
        errors: SeriesQuery,
        total: SeriesQuery,
        /// Target ratio of successes, such as 0.999.
        #[schema(minimum = 0, maximum = 1)]
        objective: f64,
        #[schema(minimum = 0)]
        factor: f64,
    },
    /// A host is disconnected or down. A site that lost all its hosts raises a single alert.
    HostUnreachable,
    /// The queries of another rule fail or return partial results.
    RuleFailure,
    /// A VM's latest backup in a repository is failed or damaged.
    BackupFailed,
    /// A VM's latest backup is older than the VM's `rpo`.
    BackupOverdue,
    /// A schedule is blocked, or its latest finished run failed or was missed.
    ScheduleFailed,
    /// A connected host cannot use one of its storage pools, or a shared pool is full.
    PoolUnhealthy,
    /// A resource is not in its desired state, in a way that no other built-in rule reports.
    NotAsDesired,
}

// Conditions come from JSON, which cannot express NaN.
impl Eq for AlertCondition {}

/// The urgency of an alert.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum AlertSeverity {
    Info,
    #[default]
    Warning,
    Critical,
}

/// The settings of an alert rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AlertRuleSpec {
    pub condition: AlertCondition,
    /// Milliseconds for which the condition must hold before the alert fires.
    #[serde(default)]
    pub for_ms: u64,
    #[serde(default)]
    pub severity: AlertSeverity,
    /// One line that describes the problem in notifications.
    pub summary: String,
    /// Whether the rule is not evaluated. Disabling a rule resolves its alerts.
    #[serde(default)]
    pub disabled: bool,
}

/// A problem that a rule has detected. `rule` and `labels` identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Alert {
    pub rule: Name,
    pub severity: AlertSeverity,
    pub labels: BTreeMap<String, String>,
    /// The rule's summary, with the value at the time when the alert fired.
    pub summary: String,
    pub started_at: UtcTime,
    /// When the alert was resolved; `null` while it fires.
    pub ended_at: Option<UtcTime>,
}

impl Alert {
    /// Returns the labels together with `alertname`, which is the rule's name, and `severity`.
    pub fn all_labels(&self) -> SeriesLabels {
        let mut labels = self.labels.clone();
        labels.insert("alertname".to_owned(), self.rule.to_string());
        labels.insert("severity".to_owned(), self.severity.to_string());
        labels
    }

    /// Formats the labels for people, as in `host=h1 pool=fast`.
    pub fn subject(&self) -> String {
        let has_vm_name = self.labels.contains_key("vm");
        let labels = self.labels.iter().filter(|(key, _)| !has_vm_name || *key != "vm_id");
        let pairs: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        if pairs.is_empty() { "the cluster".to_owned() } else { pairs.join(" ") }
    }
}

/// A firing alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AlertView {
    #[serde(flatten)]
    pub alert: Alert,
    /// Whether an active silence matches the alert.
    pub silenced: bool,
}

/// A period in which matching alerts are not sent to receivers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SilenceSpec {
    /// An alert is silenced if it satisfies all matchers.
    pub matchers: Vec<LabelMatcher>,
    /// Start of the period, in RFC 3339 format and UTC.
    #[schema(value_type = String)]
    pub starts_at: UtcTime,
    /// End of the period, in RFC 3339 format and UTC.
    #[schema(value_type = String)]
    pub ends_at: UtcTime,
    /// Repeats the period at this interval in days, as a maintenance window.
    pub repeat_days: Option<u16>,
    #[serde(default)]
    pub comment: String,
}

impl SilenceSpec {
    /// Returns the milliseconds between the starts of two maintenance windows.
    pub fn repeat_ms(&self) -> Option<u64> {
        self.repeat_days.map(|days| u64::from(days) * 24 * 3_600_000)
    }

    /// Whether `at` is within the period or one of its repetitions.
    pub fn is_active(&self, at: Timestamp) -> bool {
        let Some(elapsed) = at.0.checked_sub(self.starts_at.0.0) else { return false };
        let offset = self.repeat_ms().and_then(|ms| elapsed.checked_rem(ms)).unwrap_or(elapsed);
        offset < (self.ends_at.0 - self.starts_at.0).0
    }
}

/// The service to which a receiver's notifications are sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "type", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ReceiverTarget {
    /// A Slack-compatible webhook. Exactly one of `url` and `url_secret` must be set.
    Webhook {
        url: Option<String>,
        /// Secret in the project `default` that holds the URL.
        url_secret: Option<Name>,
    },
    /// A Prometheus Alertmanager, given by its base URL.
    Alertmanager { url: String },
    /// A mail server, given by an `smtp` or `smtps` URL.
    Smtp { url: String, user: Option<String>, from: String, to: Vec<String> },
}

/// The settings of a destination for alerts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReceiverSpec {
    pub target: ReceiverTarget,
    /// Secret in the project `default` with the signing key, bearer token or SMTP password.
    pub secret: Option<Name>,
    /// The receiver gets the alerts that satisfy all matchers.
    #[serde(default)]
    pub matchers: Vec<LabelMatcher>,
}

impl ReceiverSpec {
    /// Returns the names of the secrets that the receiver uses.
    pub fn secrets(&self) -> impl Iterator<Item = &Name> {
        let url = match &self.target {
            ReceiverTarget::Webhook { url_secret, .. } => url_secret.as_ref(),
            ReceiverTarget::Alertmanager { .. } | ReceiverTarget::Smtp { .. } => None,
        };
        self.secret.iter().chain(url)
    }
}
