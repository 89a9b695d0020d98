//! End-to-end tests of logins, projects, auditing, secrets and certificates.

mod pki;
