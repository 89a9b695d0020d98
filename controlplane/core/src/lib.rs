//! The control plane's state machine, scheduler and controllers, without I/O.
//!
//! [`State`] consists of persistent maps. Cloning it is O(1), so API reads, planning and snapshots
//! use a clone while [`State::apply`] continues. `apply` is deterministic: the proposing member
//! puts the time into the command, and this crate uses no clock, randomness or hash order.
//!
//! ```text
//! Envelope --apply--> State --controllers (leader only)--> Commands --Raft--> Envelope ...
//!                       '--desired_set(host)--> agent --report--> controllers
//! ```
//!
//! Each layer depends only on earlier ones: [`store`], [`resources`], [`audit`], [`command`],
//! [`state`], [`constraints`], [`conditions`], [`apply`], [`forecast`], [`scheduler`],
//! [`controllers`] and [`conversion`].

#[macro_use]
mod rejection;

pub mod apply;
pub mod audit;
pub mod command;
pub mod conditions;
pub mod constraints;
pub mod controllers;
pub mod conversion;
pub mod forecast;
pub mod outcome;
pub mod resources;
pub mod scheduler;
pub mod state;
pub mod store;

pub use command::{Actor, Command, Envelope};
pub use outcome::{Outcome, Rejection, RejectionCode};
pub use state::State;
