//! Operations: long-running requests with a deadline.

use novacron_protocol::{OperationId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// Upper bound applied to `wait_ms` of `GET /operations/{id}`. It is below the 60 s idle timeout of
/// many proxies.
pub const WAIT_MS_MAX: u64 = 30_000;

/// A long-running request and its status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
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
    /// What a running operation is doing, in one word, such as `copying`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<String>,
    /// The completed share of a running operation, 0 to 100, if its work can be measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u8>,
    /// When a running operation ends at its pace so far, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub estimated_end: Option<UtcTime>,
    /// What cancelling would do. Absent if the operation cannot be cancelled now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancel: Option<CancelView>,
    /// Time at which the operation fails if it is still running.
    pub deadline: UtcTime,
    pub finished_at: Option<UtcTime>,
}

/// The effect of cancelling an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CancelView {
    /// One or two sentences for a user who is about to cancel.
    pub effect: String,
    /// Whether a VM is deleted that its guest may have written to.
    pub deletes_vm: bool,
}

/// Reference to an operation by id and kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OperationRef {
    pub id: OperationId,
    pub kind: String,
}

/// The object that an operation acts on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SubjectView {
    /// Object kind: `vm`, `image`, `host`, `volume`, `backup`, `repository`, `recovery-plan`,
    /// `drill` or `cluster`.
    pub kind: String,
    pub id: String,
    /// Object name; `null` once the object is deleted.
    pub name: Option<String>,
}

/// Status of an operation, in lifecycle order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum OperationStatus {
    Running,
    Done,
    Failed,
    Cancelled,
}
