//! Join tokens.

use novacron_protocol::wire::claim::HostClaim;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{HostId, Labels, MemberId, Millis, Name, TokenId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// Request body of `POST /tokens`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    pub role: JoinRole,
    /// Lifetime of the token in milliseconds, 1 s to 30 days.
    #[serde(default = "default_ttl")]
    pub ttl_ms: Millis,
    /// Number of nodes that may join with the token, 1 to 10,000.
    #[serde(default = "default_uses")]
    pub uses: u32,
    /// Makes this a single-use rejoin token for an existing host. The host keeps its id and gets a
    /// new certificate; its earlier certificates are revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostId>,
    /// The control-plane member to replace. If set, the join token can be used only once. The old
    /// member is removed permanently once the new member has caught up with the Raft log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<MemberId>,
    /// The site of the hosts that join with the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Name>,
    /// The labels of the hosts that join with the token, other than `site`.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub host_labels: Labels,
    /// The only projects whose VMs those hosts may run or replicate; empty for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<Name>,
}

impl CreateToken {
    /// A request for a token for one new node, which assigns it nothing.
    pub fn new(role: JoinRole, ttl_ms: Millis) -> Self {
        let (host_labels, projects) = (Labels::default(), Vec::new());
        Self {
            role,
            ttl_ms,
            uses: 1,
            host: None,
            replaces: None,
            site: None,
            host_labels,
            projects,
        }
    }
}

/// Minimum lifetime of a join token.
pub const TOKEN_TTL_MIN: Millis = Millis(1_000);
/// Maximum lifetime of a join token, which limits the risk from forgotten tokens.
pub const TOKEN_TTL_MAX: Millis = Millis(30 * 24 * 3_600 * 1_000);
/// Maximum number of uses of a join token. It equals the maximum number of hosts in a cluster.
pub const TOKEN_USES_MAX: u32 = 10_000;

const fn default_ttl() -> Millis {
    Millis(3_600 * 1_000)
}

const fn default_uses() -> u32 {
    1
}

/// Response to `POST /tokens`, the only response that contains the token's secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TokenCreated {
    pub token: TokenView,
    /// The token string to pass to the `join` command.
    pub text: String,
}

/// A join token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TokenView {
    #[serde(flatten)]
    pub meta: ResourceMeta<TokenId>,
    pub role: JoinRole,
    pub expires_at: UtcTime,
    pub uses_left: u32,
    /// The existing host that may rejoin with this token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostId>,
    /// The member that the joining member replaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<MemberId>,
    /// The site of the hosts that join with the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Name>,
    /// The labels of the hosts that join with the token, other than `site`.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub host_labels: Labels,
    /// The only projects whose VMs those hosts may run or replicate; empty for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<Name>,
    /// Set if the token has no secret, and admits only this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<HostClaim>,
    /// Whether the token can still be used.
    pub valid: bool,
}
