//! The devices that control the power of a site.

pub mod bmc;
pub(crate) mod metrics;
pub mod ups;
