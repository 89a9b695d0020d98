//! Imports of VMs from other hypervisors, straight to the hosts that will run them.

pub mod batch;
pub mod job;
pub mod source;
