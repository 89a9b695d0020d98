//! Rules for logins, projects, access control, auditing, secrets and certificates.

mod access;
