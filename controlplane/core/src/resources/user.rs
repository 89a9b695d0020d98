//! Users of the API and their roles.

use novacron_protocol::limits::USERS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::{Digest, UserId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// An API user.
pub type User = Object<UserSpec>;

/// A user's role and credential.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSpec {
    pub role: Role,
    /// BLAKE3 hash of the bearer token's secret, which has 256 random bits.
    pub secret: Digest,
}

impl Spec for UserSpec {
    type Id = UserId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "user";
    const LIMIT: usize = USERS_MAX;
    const SINCE: Version = Version::FIRST;
}

/// A user's permissions. Each role includes the previous one.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[strum(serialize_all = "kebab-case")]
pub enum Role {
    /// May read all data except secrets.
    Viewer,
    /// Has a viewer's permissions, and may also manage VMs and images and cordon hosts.
    Operator,
    /// Has an operator's permissions, and may also remove hosts and manage users, join tokens and
    /// control-plane members.
    Admin,
}
