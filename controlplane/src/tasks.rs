//! The leader's background tasks, and their runner.
//!
//! They are separate from the leader's event loop, so that slow work delays no lease or failover.

pub mod alert;
pub mod forecast;
pub mod group;
pub mod maintenance;
pub mod rebalance;
pub mod resync;
pub mod schedule;
pub mod upgrade;
