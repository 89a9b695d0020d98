//! Backups and restores of this host's VMs.

mod attempt;
pub(crate) mod files;
mod job_log;
mod outbox;
pub(crate) mod restore;
pub(crate) mod runner;
pub(crate) mod search;
pub(crate) mod server;
