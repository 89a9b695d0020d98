//! End-to-end tests on real processes, libvirt and QEMU.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod chaos;
mod cloud_init;
mod comeback;
mod cutoff;
mod drain;
mod failover;
mod full;
mod hardware;
mod laboratory;
mod lifecycle;
mod migration;
mod offline;
mod replicas;
mod restoration;
mod states;
mod verbs;
mod vlan;
mod watchdog;
