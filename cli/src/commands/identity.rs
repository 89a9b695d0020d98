//! Commands for logins, projects, access control, auditing, secrets and certificates.

pub(crate) mod access;
