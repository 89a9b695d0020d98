//! Integration tests of the replicated state machine and its controllers.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod apply;
mod disks;
mod drain;
mod federation;
mod fixture;
mod fleet;
mod golden;
mod invariants;
mod membership;
mod migration;
mod reference;
mod replicas;
mod resources;
mod restore;
mod rollouts;
mod scheduling;
mod upgrade;
