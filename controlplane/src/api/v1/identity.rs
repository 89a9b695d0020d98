//! Handlers for logins, projects, access control, auditing, secrets and certificates.

pub(super) mod access;
pub(super) mod audit;
pub(super) mod oidc;
pub(super) mod pki;
pub(super) mod project;
pub(super) mod api_token;
pub(super) mod login;
mod owner;
pub(super) mod user;
pub(super) mod key;
pub(super) mod secret;
