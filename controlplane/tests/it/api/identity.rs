//! Tests of logins, projects, access control, auditing, secrets and certificates.

mod matrix;
mod requests;
mod access;
mod limits;
mod audit;
mod project;
mod secret;
mod login;
mod oidc;
