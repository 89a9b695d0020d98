//! The pure part of the control plane.
//!
//! [`State`] is a plain value of persistent maps: a clone is O(1), so API reads, planning and
//! snapshots work on a clone while [`State::apply`] goes on. `apply` is deterministic: time is
//! stamped into the command by the member that proposed it, and nothing here reads a clock, draws
//! a random number, depends on hash order or does I/O.
//!
//! ```text
//! Envelope --apply--> State --place/fleet (leader only)--> Commands --Raft--> Envelope ...
//!                       |--desired_set(host)--> agent --Report--> fleet
//! ```

pub mod apply;
pub mod autopilot;
pub mod command;
pub mod drain;
pub mod event;
pub mod failover;
pub mod fleet;
pub mod ha;
pub mod host;
pub mod image;
pub mod lease;
pub mod liveness;
pub mod member;
pub mod membership;
pub mod migration;
pub mod operation;
pub mod outcome;
pub mod placement;
mod queue;
pub mod replica;
pub mod request;
pub mod restoration;
pub mod selection;
pub mod snapshot;
pub mod state;
mod table;
pub mod token;
pub mod upgrade;
pub mod user;
pub mod verb;
pub mod vm;

pub use command::{Actor, Command, Envelope};
pub use outcome::{Outcome, Rejection, RejectionCode};
pub use state::State;
