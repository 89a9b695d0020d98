//! Handlers for logins, projects, access control, auditing, secrets and certificates.

pub(super) mod access;
