//! Types for projects, access control, auditing, secrets and certificates.

pub mod access;
pub mod audit;
pub mod pki;
pub mod project;
pub mod secret;
