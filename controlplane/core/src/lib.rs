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
pub mod command;
pub mod controllers;
pub mod outcome;
pub mod resources;
pub mod scheduler;
pub mod state;
mod store;

pub use command::{Actor, Command, Envelope};
pub use outcome::{Outcome, Rejection, RejectionCode};
pub use state::State;
