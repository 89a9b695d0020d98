//! Managed networks and security groups.

pub mod managed;
pub mod security_group;
