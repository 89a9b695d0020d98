//! Integration tests of the replicated state machine and its controllers.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod apply;
mod disks;
mod drain;
mod fixture;
mod fleet;
mod golden;
mod invariants;
mod lease;
mod leases;
mod lost;
mod membership;
mod migration;
mod replicas;
mod restoration;
mod upgrade;
