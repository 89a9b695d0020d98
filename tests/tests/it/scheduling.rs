//! End-to-end tests of scheduling.

mod dedicated;
mod forecast;
mod groups;
mod planning;
mod rebalance;
mod rules;
