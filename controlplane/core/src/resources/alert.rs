//! Alert rules, silences and receivers, and the replicated state of alerts and their delivery.

pub(crate) mod defaults;

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use novacron_protocol::metrics::alert::Alert;
use novacron_protocol::metrics::query::SeriesLabels;
use novacron_protocol::version::Version;
use novacron_protocol::{LogIndex, Name, ObjectId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

pub use novacron_protocol::metrics::alert::{AlertRuleSpec, ReceiverSpec, SilenceSpec};

/// Maximum number of firing alerts of one rule, and thus of alerts in one notification.
pub const RULE_ALERTS_MAX: usize = 100;
/// Maximum number of alerts in the queued notifications of one receiver.
pub const OUTBOX_ALERTS_MAX: usize = 1_000;

/// Returns the labels of the alert that stands for those beyond [`RULE_ALERTS_MAX`].
pub(crate) fn overflow_labels() -> SeriesLabels {
    SeriesLabels::from([("alert_overflow".to_owned(), "true".to_owned())])
}

/// A built-in or stored alert rule.
pub type AlertRule = Object<AlertRuleSpec>;

impl Spec for AlertRuleSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "alert rule";
    const LIMIT: usize = 200;
    const SINCE: Version = Version::FIRST;
}

impl Spec for SilenceSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "silence";
    const LIMIT: usize = 1_000;
    const SINCE: Version = Version::FIRST;
}

impl Spec for ReceiverSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "receiver";
    const LIMIT: usize = 32;
    const SINCE: Version = Version::FIRST;
}

/// Firing alerts and undelivered notifications. They are not the status of rules and receivers,
/// because each alert would then change those objects' ETags.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AlertState {
    /// Alerts by rule and labels. A rule without alerts has no entry.
    pub(crate) firing: OrdMap<Name, BTreeMap<SeriesLabels, FiringAlert>>,
    pub(crate) outboxes: OrdMap<ObjectId, AlertOutbox>,
}

/// An alert that has not been resolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FiringAlert {
    pub alert: Alert,
    /// The receivers for which the alert was queued. Exactly these get its resolution.
    pub notified: BTreeSet<ObjectId>,
}

/// Identifies and orders the notifications of one receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NotificationId {
    /// The log entry that queued the notification. Unlike a counter, the index does not repeat
    /// after a restore from a backup.
    pub index: LogIndex,
    /// Whether the notification holds firing alerts instead of resolved ones.
    pub firing: bool,
}

/// The delivery queue of one receiver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertOutbox {
    pub pending: OrdMap<NotificationId, Vec<Alert>>,
    /// Number of notifications that the receiver refused or that overflowed the queue.
    pub dropped: u64,
    /// Why deliveries fail; `None` after a successful one.
    pub error: Option<String>,
}
