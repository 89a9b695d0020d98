//! Queries and checks of the audit log.

use novacron_protocol::identity::audit::{AuditRecord, ChainLink};
use serde::{Deserialize, Serialize};

/// A page of audit records, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AuditPage {
    pub items: Vec<AuditRecord>,
    /// Value of the `before` parameter for the next page; `null` once the search is complete.
    pub next_before: Option<u64>,
}

/// The result of verifying a copy of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AuditVerification {
    /// The position before the oldest record.
    pub anchor: ChainLink,
    /// The position of the newest record.
    pub head: ChainLink,
    /// The first defect found; `null` if the copy is intact.
    pub problem: Option<String>,
}
