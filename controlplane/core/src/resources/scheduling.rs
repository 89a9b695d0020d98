//! The resources that configure scheduling.

pub mod group;
pub mod policy;
pub mod rebalance;
pub mod reserve;
pub mod usage;
