//! Tests of scheduling.

mod capacity;
mod cloud;
mod dedicated;
mod forecast;
mod groups;
mod placement;
mod preemption;
mod rebalance;
mod rules;
mod usage;
