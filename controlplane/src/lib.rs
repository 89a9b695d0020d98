//! A control-plane member: Raft, storage, sessions with agents and members, the admin API.
//!
//! ```text
//!  agents, members ==QUIC== sessions -- leader loops --.
//!                                                      v
//!  clients ==HTTPS== api --> cluster (handle) --> raft driver --> log, snapshots (files)
//!                                  ^-- State, published after every apply --'
//! ```

pub mod admission;
pub mod api;
pub mod audit;
pub mod backup;
mod batcher;
pub mod blobs;
pub mod bootstrap;
pub mod cluster;
pub mod config;
mod files;
pub mod forward;
pub mod leader;
pub mod member;
pub mod mesh;
pub mod peers;
pub mod raft;
pub mod recall;
pub mod recover;
pub mod removal;
pub mod restore;
pub mod sessions;
pub mod site_days;
pub mod snapshot_travel;
pub mod telemetry;
mod threads;
pub mod throttled_watch;

pub use novacron_daemon::clock;
