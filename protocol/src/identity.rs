//! Types for logins, projects, access control, auditing, secrets and certificates.

pub mod access;
