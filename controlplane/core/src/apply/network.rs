//! Managed networks and security groups.

mod managed;
mod mesh;
mod ports;
mod security_group;
