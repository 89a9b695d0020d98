//! Managed networks and security groups.

mod managed;
mod ports;
mod security_group;
