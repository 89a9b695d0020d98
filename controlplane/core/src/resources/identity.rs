//! Stored objects for logins, projects, access control and secrets.

pub mod access;
