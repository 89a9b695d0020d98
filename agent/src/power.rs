//! The devices that control the power of a site.

pub mod bmc;
pub mod ups;
