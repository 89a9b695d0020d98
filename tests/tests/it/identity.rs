//! End-to-end tests of logins, projects, auditing, secrets and certificates.

mod pki;
mod cli_login;
mod secret;
mod login;
