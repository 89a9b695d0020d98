//! Managed networks and security groups.

pub mod managed;
pub(crate) mod mesh;
pub mod security_group;
