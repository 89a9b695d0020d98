//! Requests and responses for API tokens, the long-lived credentials of scripts.

use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::{Millis, Name, ObjectId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::user::redacted_debug;

/// Request body of `POST /api-tokens`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateApiToken {
    /// Name of the token, unique per user.
    pub name: Name,
    /// The user that the token authenticates; by default the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Name>,
    #[serde(default)]
    pub scope: TokenScope,
    /// Lifetime in milliseconds, from one second to ten years. By default the token never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<Millis>,
}

/// An API token without its secret, as listed by `GET /api-tokens`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ApiTokenView {
    pub id: ObjectId,
    pub name: Name,
    pub user: Name,
    pub scope: TokenScope,
    pub created_at: UtcTime,
    pub expires_at: Option<UtcTime>,
}

/// Response to `POST /api-tokens`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ApiTokenCreated {
    #[serde(flatten)]
    pub view: ApiTokenView,
    /// Token for the `Authorization: Bearer` header, returned only once.
    pub token: String,
}

redacted_debug!(ApiTokenCreated);
