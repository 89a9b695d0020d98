//! Controllers that run on the Raft leader. Each compares the replicated state with its
//! observations of hosts or members, and returns commands to propose.

pub mod alert;
pub mod autopilot;
pub mod blueprint;
pub mod ca_rotation;
pub mod cluster_move;
pub mod fleet;
pub mod group;
mod liveness;
pub mod locked_keys;
pub mod membership;
mod placement;
pub mod power_saving;
mod preemption;
pub mod rebalance;
mod replica;
pub mod schedule;
pub mod site;
pub mod upgrade;
pub mod what_if;
