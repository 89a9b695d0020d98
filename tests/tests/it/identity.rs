//! End-to-end tests of logins, projects, auditing, secrets and certificates.

mod claims;
mod cli_login;
mod host_authority;
mod keys;
mod login;
mod pki;
mod quotas;
mod secret;
mod support_bundle;
