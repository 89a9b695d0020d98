//! Specs and API types of scheduling.

pub mod group;
pub mod forecast;
pub mod dedicated;
pub mod capacity;
pub mod cost;
pub mod host_group;
pub mod policy;
pub mod rules;
pub mod rebalance;
