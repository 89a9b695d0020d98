//! Test harness for the demo and the end-to-end tests.
//!
//! Runs real members, agents, libvirt and QEMU on one machine, each host in its own network and
//! mount namespaces. No product binary links this crate.

pub mod chaos;
pub mod demo;
pub mod lab;
pub mod wait;
