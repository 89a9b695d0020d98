//! Raft, as a member runs it: raft-rs decides, we carry, keep and apply.
//!
//! ```text
//!  Cluster handle --Input--> driver thread --Message--> Outbound (sessions)
//!                               |  ^
//!             entries, votes -> log store (segments), synced before any message that promises them
//!                               |
//!                               '--> State, published after each batch of entries
//! ```
//! Only this module and its children name raft-rs types.

mod configuration;
mod convert;
mod deliveries;
mod disk;
mod driver;
mod handle;
mod incoming;
mod log_writer;
mod logger;
mod mark;
mod memory;
mod metrics;
mod pace;
mod pair;
mod proposals;
mod segments;
mod store;

pub use configuration::MembershipChange;
pub use deliveries::SnapshotDelivery;
#[cfg(test)]
pub(crate) use deliveries::to as snapshot_to;
pub use disk::{Disk, DiskFile};
pub use driver::{Driver, DriverError, DriverOptions, Outbound, Witness};
pub use handle::{Handle, LogCopy, SnapshotRefusal};
pub use metrics::{Distribution, Durations, RaftMetrics};
pub use pair::Pair;
pub use proposals::{ProposeRefusal, ReadRefusal};
pub use segments::{LogSizes, SECTOR_BYTES, SegmentStore};
pub use store::{
    HardState, Loaded, LogStore, SnapshotStore, StoreError, StoredSnapshot, replay_entry,
};
