//! Rules for logins, projects, access control, auditing, secrets and certificates.

mod access;
mod api_token;
mod audit;
mod login;
mod pki;
mod project;
mod quota;
mod secret;
