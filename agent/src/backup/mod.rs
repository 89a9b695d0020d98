//! Backups and restores of this host's VMs.

pub(crate) mod restore;
mod attempt;
mod job_log;
mod outbox;
pub(crate) mod runner;
