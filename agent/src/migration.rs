//! Live migration of VMs between hosts.
//!
//! ```text
//!   source host                                          destination host
//!   MigrationSource ──prepare, hand over───────────────> MigrationDestination ──> event loop
//!   libvirtd ──control──┐                              ┌──> gateway ──> libvirtd
//!   QEMU ─────memory────┼──> channels of one session ──┼──> QEMU
//!   QEMU ─────disks─────┘                              └──> QEMU
//! ```
//! The two agents connect directly, with mutual TLS. A destination accepts a VM only from the source
//! that its VM assignments name. The source keeps the VM's pages in its [`MigrationCache`], which
//! speeds up a migration back.

mod cache;
mod destination;
mod estimate;
mod file_gate;
mod gateway;
mod probe;
mod snapshots;
mod socket_dir;
mod source;
mod source_tunnel;
pub(crate) mod tunnel;

pub(crate) use cache::MigrationCache;
pub(crate) use destination::{
    MigrationDestination, MigrationQuery, MigrationRequest, SourceAttempt,
};
pub(crate) use source::MigrationSource;
