//! Alerts, their rules, silences and receivers.

use novacron_protocol::ObjectId;
use novacron_protocol::metrics::alert::{AlertRuleSpec, AlertView, ReceiverSpec, SilenceSpec};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// A built-in or custom alert rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AlertRuleView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: AlertRuleSpec,
    /// Whether this is a predefined rule that has not been replaced.
    pub built_in: bool,
}

/// Response to `GET /alerts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AlertList {
    /// The firing alerts, most severe first.
    pub items: Vec<AlertView>,
}

/// A silence or maintenance window.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SilenceView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: SilenceSpec,
    /// Whether the silence is in effect now.
    pub active: bool,
}

/// A destination for alerts, with the state of its deliveries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReceiverView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: ReceiverSpec,
    /// Number of notifications that await delivery.
    pub pending: u64,
    /// Number of notifications that the receiver refused or that overflowed its queue.
    pub dropped: u64,
    /// Why deliveries fail; `null` after a successful one.
    pub error: Option<String>,
}

/// Response to `POST /receivers/{receiver}/test`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReceiverTestResult {
    /// Why the test alert was not delivered; `null` if it was.
    pub error: Option<String>,
}
