//! Test harness for the demo and the end-to-end tests.
//!
//! Runs a whole fleet, called a *lab*, on one machine. A lab has real control-plane members, host
//! agents, libvirt and QEMU. Each host has its own network and mount namespaces. No production
//! binary links this crate.

pub mod chaos;
pub mod demo;
pub mod lab;
pub mod soak;
pub mod wait;
