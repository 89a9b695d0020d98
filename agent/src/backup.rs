//! Backups and restores of this host's VMs.

mod attempt;
mod job_log;
mod outbox;
pub(crate) mod restore;
pub(crate) mod runner;
