//! Managed networks and security groups.

pub(super) mod managed;
pub(super) mod security_group;
mod settings;
mod view;
