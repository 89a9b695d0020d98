//! VMs on their way between hosts.
//!
//! ```text
//!   host that the VM leaves                             host that it comes to
//!   Departures ──Arrive, TakeOver──────────────────────> Arrivals ──> event loop ──> core
//!   libvirtd ──control──┐                              ┌──> libvirtd
//!   QEMU ─────memory────┼──> channels of one session ──┼──> QEMU
//!   QEMU ─────disks─────┘                              └──> QEMU
//! ```
//! The agents talk to each other directly, with the certificates that they have. Who may send what to
//! whom is in the desired sets, so a host takes VMs only from where the control plane sends them.
//!
//! The host that a VM leaves keeps its pages for a while ([`MigrationCache`]): a VM that comes back refers to it.

mod cache;
mod destination;
mod estimate;
pub(crate) mod nic_mapping;
mod probe;
mod replies;
mod socket_dir;
mod source;
mod source_tunnel;
pub(crate) mod tunnel;

use std::sync::Arc;

use crate::hypervisor::migrations::MigrationDriver;
use crate::hypervisor::workers::{self, BlockingWorkers, CALL_TIMEOUT};
use crate::hypervisor::{Hypervisor, HypervisorError};

pub(crate) use cache::{CacheEntry, CacheWriter, MigrationCache, extension};
pub(crate) use destination::{MigrationDestination, MigrationQuery};
pub(crate) use source::MigrationSource;

/// Makes a call that ends soon, or is given up.
async fn ask<T: Send + 'static>(
    pool: &BlockingWorkers,
    call: impl FnOnce(&dyn MigrationDriver) -> Result<T, HypervisorError> + Send + 'static,
) -> Result<T, HypervisorError> {
    pool.ask(CALL_TIMEOUT, move |hypervisor| call(migrations_of(hypervisor)?)).await
}

/// Makes one call in a thread of its own: a migration lasts for hours, and must not hold up the
/// hypervisor's other callers.
async fn ask_for_hours<T: Send + 'static>(
    hypervisor: &Arc<dyn Hypervisor>,
    call: impl FnOnce(&dyn MigrationDriver) -> Result<T, HypervisorError> + Send + 'static,
) -> Result<T, HypervisorError> {
    let hypervisor = Arc::clone(hypervisor);
    workers::apart(move || migrations_of(&*hypervisor).and_then(call)).await?
}

fn migrations_of(hypervisor: &dyn Hypervisor) -> Result<&dyn MigrationDriver, HypervisorError> {
    let rejection = || HypervisorError::Refused("this hypervisor does not migrate".to_owned());
    hypervisor.migrations().ok_or_else(rejection)
}
