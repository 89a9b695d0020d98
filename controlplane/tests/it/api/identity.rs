//! Tests of logins, projects, access control, auditing, secrets and certificates.

mod access;
mod audit;
mod limits;
mod login;
mod matrix;
mod oidc;
mod project;
mod requests;
mod secret;
mod site;
