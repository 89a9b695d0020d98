//! Commands of the scheduler.

pub(crate) mod cloud;
pub(crate) mod forecast;
pub(crate) mod policy;
pub(crate) mod rebalance;
pub(crate) mod rules;
