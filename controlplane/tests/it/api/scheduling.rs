//! Tests of the scheduling routes.

mod capacity;
mod forecast;
mod groups;
mod rebalance;
mod rules;
mod schedules;
