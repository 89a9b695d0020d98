//! Specs and API types of scheduling.

pub mod capacity;
pub mod cloud;
pub mod cost;
pub mod dedicated;
pub mod forecast;
pub mod group;
pub mod host_group;
pub mod policy;
pub mod rebalance;
pub mod rules;
