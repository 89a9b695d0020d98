//! A member's copy of the audit log: storage, replication, search and forwarding to syslog.
//!
//! [`novacron_controlplane_core::audit`] describes how records get here.

mod archive;
mod maintain;
mod reader;
mod syslog;
#[cfg(test)]
mod tests;

pub use self::archive::{AuditArchive, AuditError};
pub use self::maintain::AuditMaintenance;
pub(crate) use self::reader::AuditReader;
pub use self::syslog::forward_to_syslog;
