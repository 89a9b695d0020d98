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

mod arrivals;
pub(crate) mod cards;
mod departures;
mod keepsakes;
mod outlook;
pub(crate) mod places;
mod replies;
mod room;
mod survey;
mod way;

use std::sync::Arc;

use crate::hypervisor::migrations::MigrationDriver;
use crate::hypervisor::{Hypervisor, HypervisorError};
use crate::pool::{self, CALL_TIMEOUT, BlockingWorkers};

pub(crate) use arrivals::{MigrationDestination, MigrationQuery};
pub(crate) use departures::MigrationSource;
pub(crate) use keepsakes::{CacheEntry, MigrationCache, CacheWriter, supplement};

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
    pool::apart(move || migrations_of(&*hypervisor).and_then(call)).await?
}

fn migrations_of(hypervisor: &dyn Hypervisor) -> Result<&dyn MigrationDriver, HypervisorError> {
    let rejection = || HypervisorError::Refused("this hypervisor does not migrate".to_owned());
    hypervisor.migrations().ok_or_else(rejection)
}
