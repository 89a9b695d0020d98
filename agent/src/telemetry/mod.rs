//! Collects host metrics and sends samples to the control plane.

pub mod host;
pub(crate) mod sender;
