//! API tokens: named, long-lived credentials.

use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::limits::{API_TOKENS_PER_USER_MAX, USERS_MAX};
use novacron_protocol::version::Version;
use novacron_protocol::{Digest, Name, ObjectId, Timestamp, UserId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// A stored API token.
pub type ApiToken = Object<ApiTokenSpec>;

/// The user, secret and restrictions of an API token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiTokenSpec {
    pub user: UserId,
    /// Name of the token, unique per user.
    pub name: Name,
    /// BLAKE3 hash of the token's secret, which has 256 random bits.
    pub secret: Digest,
    pub scope: TokenScope,
    pub expires_at: Option<Timestamp>,
}

impl ApiTokenSpec {
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

impl Spec for ApiTokenSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = UserId;
    const NOUN: &str = "API token";
    const LIMIT: usize = USERS_MAX * API_TOKENS_PER_USER_MAX;
    const SINCE: Version = Version::FIRST;
    const IS_NAMED: bool = false;

    fn keys(token: &ApiToken) -> Vec<UserId> {
        vec![token.spec.user]
    }
}
