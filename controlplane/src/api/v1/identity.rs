//! Handlers for logins, projects, access control, auditing, secrets and certificates.

pub(super) mod access;
pub(super) mod api_token;
pub(super) mod audit;
pub(super) mod issuer;
pub(super) mod key;
pub(super) mod ldap;
pub(super) mod login;
pub(super) mod oidc;
mod owner;
pub(super) mod pki;
pub(super) mod project;
pub(super) mod secret;
pub(super) mod user;
