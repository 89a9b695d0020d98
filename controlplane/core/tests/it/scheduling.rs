//! Tests of scheduling.

mod preemption;
mod usage;
mod capacity;
mod dedicated;
mod groups;
mod forecast;
mod rules;
mod rebalance;
mod placement;
