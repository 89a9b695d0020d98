//! The host daemon: keeps this host's VMs in the state that the control plane requests.
//!
//! `novacron-agent-core` makes the decisions, and this crate performs the I/O. Each module depends
//! only on modules below it:
//!
//! | module | subject |
//! |---|---|
//! | [`runtime`] | host checks, startup, the event loop, task execution, the admin socket and the site page |
//! | [`control`] | joining, sessions to the control plane, RPCs and bandwidth caps |
//! | [`host_keys`] | the host's key files, and the TPM that seals them |
//! | [`config`] | `agent.toml` |
//! | `migration` | live migration and its page cache |
//! | `import` | imports from other hypervisors |
//! | [`backup`] | backups and restores |
//! | `replication` | disk replicas on other hosts |
//! | [`telemetry`] | collecting, spooling and sending metrics |
//! | [`fencing`] | the lease file, the fencer and the watchdog |
//! | [`power`] | the BMCs of other hosts, and the site's UPS |
//! | [`journal`] | durable desired state |
//! | [`storage`] | pools, VM files, volumes and the image cache |
//! | [`network`] | the network service and its client |
//! | [`hypervisor`] | the libvirt and simulated drivers |
//! | [`backend`] | storage backends: directories, LVM, ZFS and Ceph |
//! | [`drives`] | the host's drives and their health |
//! | [`disk`], [`files`] | qcow2 and file helpers |
//! | `encryption` | encrypted directories |
//! | [`blocking`], [`allocator`] | threads for blocking work; malloc tuning |

pub mod allocator;
mod arp;
pub mod backend;
pub mod backup;
pub mod blocking;
pub mod config;
pub mod control;
pub mod disk;
pub mod drives;
mod encryption;
pub mod fencing;
pub mod files;
pub mod host_keys;
pub mod hypervisor;
mod import;
pub mod journal;
mod migration;
pub mod network;
pub mod power;
mod replication;
mod route;
pub mod runtime;
mod service;
pub mod storage;
pub mod telemetry;
pub mod transfers;
mod watched;

#[cfg(test)]
mod testing;
