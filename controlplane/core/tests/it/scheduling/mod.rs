//! Tests of scheduling.

mod capacity;
mod dedicated;
mod forecast;
mod groups;
mod placement;
mod preemption;
mod rebalance;
mod rules;
mod usage;
