//! The host daemon: keeps this host's VMs as the control plane wants them.
//!
//! | module | noun |
//! |---|---|
//! | [`config`] | `agent.toml` |
//! | [`join`] | how a machine becomes a host |
//! | [`runtime`] | the event loop, which owns the core and hands out its actions |
//! | [`journal`] | desired set and restart counts, on disk |
//! | [`hypervisor`] | what runs VMs: libvirt, or a simulation |
//! | [`pool`] | the threads that wait for it |
//! | [`ballast`] | room for the journal on a full disk |
//! | [`guard`] | what ends protected guests when the agent cannot |
//! | [`lease_file`] | what agent and guard know together |
//! | [`images`] | files of images, by digest |
//! | [`copier`] | copies of disks as they are at one moment |
//! | [`disk_capacity`] | what VMs' disks can have of the host |
//! | [`vm_files`] | what a VM has on disk |
//! | [`volumes`] | disks that no VM has |
//! | [`replicas`] | copies of disks on other hosts |
//! | [`seals`] | the cluster's signature under what is in the journal |
//! | [`seed`] | what a guest is told at its first boot |
//! | [`uplink`] | links to the members |
//! | [`inquiry`] | what members ask |
//! | [`local`] | the door for whoever is on the host itself |
//! | [`members`] | where the members are |
//! | [`metrics`] | what the host does |
//! | [`migration`] | VMs on their way between hosts |
//! | [`mounts`] | whether the file systems are there that disks are on |
//! | [`tunnel`] | a local socket that somebody else uses |
//!
//! What to do is decided in `novacron-agent-core`, which does no I/O; this crate does the I/O and
//! decides nothing.

pub mod config;
pub mod control;
pub mod disk;
pub mod fencing;
pub mod files;
pub mod hypervisor;
pub mod journal;
mod migration;
mod replication;
pub mod runtime;
pub mod storage;
pub mod telemetry;

#[cfg(test)]
mod testing;
