//! Operations: long-running requests with a deadline.

use novacron_protocol::{OperationId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// Upper bound applied to `wait_ms` of `GET /operations/{id}`. It is below the 60 s idle timeout of
/// many proxies.
pub const WAIT_MS_MAX: u64 = 30_000;

/// A long-running request and its status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OperationView {
    #[serde(flatten)]
    pub meta: ResourceMeta<OperationId>,
    /// Operation kind, such as `create-vm`, `take-snapshot` or `import-image`.
    pub kind: String,
    pub subject: SubjectView,
    /// Initiator of the operation.
    pub actor: String,
    pub status: OperationStatus,
    /// Why the operation failed, was cancelled or is still waiting. If the operation is done, a
    /// warning, such as that the guest had to be forced off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Time at which the operation fails if it is still running.
    pub deadline: UtcTime,
    pub finished_at: Option<UtcTime>,
}

/// Reference to an operation by id and kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OperationRef {
    pub id: OperationId,
    pub kind: String,
}

/// The object that an operation acts on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubjectView {
    /// Object kind: `vm`, `image` or `host`.
    pub kind: String,
    pub id: String,
    /// Object name; `null` once the object is deleted.
    pub name: Option<String>,
}

/// Status of an operation, in lifecycle order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum OperationStatus {
    Running,
    Done,
    Failed,
    Cancelled,
}
