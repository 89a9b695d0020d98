//! Join tokens.

use novacron_protocol::limits::TOKENS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::wire::claim::HostClaim;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{Digest, HostId, Labels, MemberId, Name, Timestamp, TokenId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// A token that admits hosts or members to the cluster.
pub type Token = Object<TokenSpec>;

/// A join token's hashed secret and the limits on its use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSpec {
    pub role: JoinRole,
    /// BLAKE3 hash of the token's secret.
    pub secret: Digest,
    pub expires_at: Timestamp,
    /// Maximum number of nodes that may join with this token.
    pub uses: u32,
    /// The existing member to replace when a new member joins with this token.
    pub replaces: Option<MemberId>,
    /// If set, the token lets this already registered host join again, instead of admitting a new
    /// host.
    pub host: Option<HostId>,
    /// The site of the hosts that join with this token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Name>,
    /// The labels of those hosts. If empty, a host that rejoins keeps its own.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub host_labels: Labels,
    /// The projects of those hosts. If empty, a host that rejoins keeps its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<Name>,
    /// If set, nobody knows the secret, and the members redeem the token for this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<HostClaim>,
}

impl TokenSpec {
    /// A token for `uses` new nodes, which assigns them nothing.
    pub fn new(role: JoinRole, secret: Digest, expires_at: Timestamp, uses: u32) -> Self {
        let (host_labels, projects) = (Labels::default(), Vec::new());
        Self {
            role,
            secret,
            expires_at,
            uses,
            replaces: None,
            host: None,
            site: None,
            host_labels,
            projects,
            claim: None,
        }
    }
}

/// Tracks how often a join token has been used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenStatus {
    /// Number of nodes that have joined with this token.
    pub used: u32,
}

impl Spec for TokenSpec {
    type Id = TokenId;
    type Status = TokenStatus;
    type Key = ();
    const NOUN: &str = "token";
    const LIMIT: usize = TOKENS_MAX;
    const SINCE: Version = Version::FIRST;
    const IS_NAMED: bool = false;
}

impl Token {
    pub fn is_expired(&self, now: Timestamp) -> bool {
        now >= self.spec.expires_at
    }

    pub fn is_usable(&self, now: Timestamp) -> bool {
        self.uses_left() > 0 && !self.is_expired(now)
    }

    pub fn uses_left(&self) -> u32 {
        self.spec.uses.saturating_sub(self.status.used)
    }
}
