//! Logins, projects, roles, audit records, secrets and certificates.

pub mod access;
pub mod api_token;
pub mod audit;
pub mod ca;
pub mod login;
pub mod oidc;
pub mod project;
pub mod secret;
