//! Types for logins, projects, access control, auditing, secrets and certificates.

pub mod access;
pub mod api_token;
pub mod audit;
pub mod login;
pub mod oidc;
pub mod pki;
pub mod project;
pub mod secret;
