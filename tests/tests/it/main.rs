//! End-to-end tests on real processes, libvirt and QEMU.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod apply;
mod backups;
mod bmc;
mod chaos;
mod clocks;
mod drain;
mod failover;
mod federation;
mod guests;
mod hardware;
mod identity;
mod lab;
mod lifecycle;
mod migration;
mod namespace;
mod networks;
mod scheduling;
mod sites;
mod states;
mod storage;
mod telemetry;
mod uplinks;
mod vm_operations;
mod watchdog;

#[path = "../../../packaging/tests/example_configs.rs"]
mod example_configs;
#[path = "../../../packaging/tests/installer_disks.rs"]
mod installer_disks;
