//! Stored objects for logins, projects, access control and secrets.

pub mod access;
pub mod api_token;
pub mod login;
pub mod pki;
pub mod project;
pub mod secret;
