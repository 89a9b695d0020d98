//! Requests and responses for logins, passwords and time-based one-time passwords (TOTP).

use std::net::IpAddr;

use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::{Name, ObjectId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::user::{UserView, redacted_debug};

/// Request body of `POST /auth/login` and `POST /auth/ldap/login`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PasswordLogin {
    /// The name of a local user, or the name under which the directory finds the user.
    #[schema(max_length = 256)]
    pub user: String,
    #[schema(max_length = 256)]
    pub password: String,
    /// The current six-digit code, if the user has enabled TOTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub totp: Option<String>,
    /// Whether to return the tokens as `HttpOnly` cookies instead of in the body.
    #[serde(default)]
    pub cookie: bool,
    /// The `device` value of an earlier login. With it, other clients' failed logins do not
    /// throttle this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
}

/// Request body of `POST /auth/confirm`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmLogin {
    #[schema(max_length = 256)]
    pub password: String,
}

/// Request body of `POST /auth/refresh`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RefreshRequest {
    /// The latest refresh token. If absent, the refresh cookie is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh_token: Option<String>,
}

/// The tokens of a login. Both are absent from a response that sets them as cookies.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TokenPair {
    /// JWT for the `Authorization: Bearer` header.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub access_token: String,
    /// Token that obtains the next pair. Using it twice ends the login.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub refresh_token: String,
    /// Lifetime of the access token in seconds.
    pub expires_in_s: u32,
    /// Value to keep and send with this client's next password login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
}

/// Response to `POST /auth/codes`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LoginCode {
    /// The secret that logs one browser in, at the dashboard's path `/login#code=CODE`.
    pub code: String,
    pub expires_at: UtcTime,
}

/// Request body of `POST /auth/codes/redeem`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RedeemCode {
    pub code: String,
}

/// An active login, as listed by `GET /logins`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LoginView {
    pub id: ObjectId,
    pub user: Name,
    /// IP address from which the user logged in.
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
    pub created_at: UtcTime,
    pub refreshed_at: Option<UtcTime>,
    pub expires_at: UtcTime,
    /// Whether this request was made with this login.
    pub current: bool,
}

/// Response to `GET /auth/whoami`: the caller and their credential.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WhoAmI {
    pub user: UserView,
    /// The user's groups, including those that an OIDC provider or LDAP directory reported.
    pub groups: Vec<String>,
    pub scope: TokenScope,
    /// Id of the login, if the request used an access token.
    pub login: Option<ObjectId>,
    /// Id of the API token, if the request used one.
    pub api_token: Option<ObjectId>,
    /// When the login or API token expires.
    pub expires_at: Option<UtcTime>,
}

/// Request body of `PUT /users/{user}/password`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetPassword {
    #[schema(min_length = 12, max_length = 256)]
    pub password: String,
    /// Required when users replace their own password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 256)]
    pub current_password: Option<String>,
}

/// Response to `POST /users/{user}/totp`: the seed for an authenticator app, returned only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TotpEnrolment {
    /// The seed in base32.
    pub secret: String,
    /// The seed as an `otpauth://` URI, for a QR code.
    pub uri: String,
}

/// Request body of `PUT /users/{user}/totp`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmTotp {
    /// The code that the authenticator app shows now.
    #[schema(pattern = "^[0-9]{6}$")]
    pub code: String,
}

redacted_debug!(ConfirmLogin, LoginCode, RedeemCode);
redacted_debug!(PasswordLogin, RefreshRequest, TokenPair, SetPassword, TotpEnrolment, ConfirmTotp);
