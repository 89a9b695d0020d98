//! Lifecycle of a member: bootstrap, run, removal, recovery and restore.

pub mod bootstrap;
pub mod formation;
pub mod recover;
pub mod recover_admin;
pub mod removal;
pub mod restore;
pub mod run;
