//! A control-plane member: Raft, storage, sessions with agents and members, the admin API.
//!
//! ```text
//!  agents, members ==QUIC== sessions -- leader loops --.
//!                                                      v
//!  clients ==HTTPS== api --> cluster (handle) --> raft driver --> log, snapshots (files)
//!                                  ^-- State, published after every apply --'
//! ```

pub mod api;
pub mod backup;
pub mod blobs;
pub mod cluster;
pub mod config;
pub mod leader;
pub mod node;
pub mod peers;
pub mod raft;
pub mod rpc;
pub mod telemetry;
mod threads;

pub use novacron_daemon::clock;
