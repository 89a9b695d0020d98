//! Self-fencing: stops lease-protected VMs before another host may start them.

pub mod daemon;
pub mod lease_file;
