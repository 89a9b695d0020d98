//! End-to-end tests of scheduling.

mod dedicated;
mod forecast;
mod groups;
mod rebalance;
mod rules;
