//! Commands for the resources that configure scheduling.

mod accounting;
mod group;
mod policy;
mod preemption;
mod rebalance;
mod rules;
