//! Routes of the scheduler.

pub(super) mod capacity;
pub(super) mod forecast;
pub(super) mod group;
pub(super) mod policy;
pub(super) mod rebalance;
