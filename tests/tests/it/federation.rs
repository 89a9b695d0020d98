//! Two peered clusters with real members, agents and guests.

mod cloud;
mod faults;
mod migration;
mod placement;
mod recovery;
