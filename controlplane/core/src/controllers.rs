//! Controllers that run on the leader. Each compares the state with its observations and returns
//! commands.

pub mod autopilot;
pub mod fleet;
pub mod lease;
pub mod liveness;
pub mod membership;
mod replica;
pub mod upgrade;
