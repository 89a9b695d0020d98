//! Managed networks and security groups.

mod addresses;
mod managed;
mod security_group;
