//! API types for logging in through an OpenID Connect (OIDC) provider.

use serde::{Deserialize, Serialize};

use super::login::TokenPair;

/// The login methods that a member offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LoginMethods {
    /// Whether local users can log in with a password.
    pub password: bool,
    /// Whether an OIDC provider is configured.
    pub oidc: bool,
    /// Whether an LDAP directory is configured.
    #[serde(default)]
    pub ldap: bool,
}

/// A device login (RFC 8628) that waits for the user's approval.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DeviceLogin {
    /// Secret with which the client polls any member for the result.
    pub ticket: String,
    /// Code that the user enters or confirms at the provider.
    pub user_code: String,
    /// URL of the provider's page on which the user approves the login.
    pub verification_url: String,
    /// Seconds until the ticket expires.
    pub expires_in_s: u64,
    /// Minimum number of seconds between polls.
    pub interval_s: u64,
}

/// Request for the result of a device login.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DevicePoll {
    /// The ticket returned when the login began.
    #[schema(max_length = 8192)]
    pub ticket: String,
}

/// Progress of a device login.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "status", rename_all = "kebab-case")]
pub enum DeviceLoginStatus {
    /// The user has not decided yet.
    Pending,
    /// The user has not decided yet, and the client must add 5 s to its polling interval.
    SlowDown,
    /// The user is logged in.
    Complete { tokens: TokenPair },
}
