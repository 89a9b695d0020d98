//! A control-plane member: Raft, storage, sessions with agents and members, the admin API.
//!
//! ```text
//!  agents, members ==QUIC== sessions -- leader loops --.
//!                                                      v
//!  clients ==HTTPS== api --> cluster (handle) --> raft driver --> log, snapshots (files)
//!                                  ^-- State, published after every apply --'
//! ```

pub mod api;
pub mod audit;
pub mod backup;
pub mod blobs;
mod blueprints;
pub mod cluster;
pub mod config;
pub mod federation;
pub mod leader;
mod manifests;
pub mod node;
pub mod outbound;
pub mod peers;
pub mod pki;
pub mod raft;
mod random;
mod retention_clock;
pub mod rpc;
pub mod secrets;
pub mod site_queues;
pub mod tasks;
pub mod telemetry;
mod threads;
pub mod tls;
pub mod waiting;

pub use novacron_daemon::clock;
