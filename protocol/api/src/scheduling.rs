//! Placement policies, capacity, costs, forecasts and rebalancing.

pub mod capacity;
pub mod cost;
pub mod forecast;
pub mod policy;
pub mod rebalance;
