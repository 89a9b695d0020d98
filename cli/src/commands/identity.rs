//! Commands for logins, projects, access control, auditing, secrets and certificates.

pub(crate) mod access;
pub(crate) mod api_token;
pub(crate) mod audit;
pub(crate) mod auth;
pub(crate) mod context;
pub(crate) mod dashboard;
pub(crate) mod key;
pub(crate) mod login;
pub(crate) mod project;
pub(crate) mod secret;
pub(crate) mod token;
pub(crate) mod user;
