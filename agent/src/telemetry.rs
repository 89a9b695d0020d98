//! Collects host and VM metrics and sends samples to the control plane.

pub(crate) mod collect;
pub(crate) mod sender;
mod spool;
