//! Raft consensus for a control-plane member: networking, storage and the apply loop around
//! raft-rs.
//!
//! The [`Driver`] takes proposals and peer messages from a [`Handle`], writes entries and votes to
//! the write-ahead log (WAL), sends messages through [`Outbound`], and publishes the state after
//! each applied batch. A message that acknowledges an entry or a vote is sent only after the fsync.
//!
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
pub use driver::{Driver, DriverError, DriverOptions, Outbound, ApplyObserver};
pub use handle::{RaftHandle, LogCopy, SnapshotRejection};
pub use metrics::{Distribution, Durations, RaftMetrics};
pub use pair::Pair;
pub use proposals::{ProposeRejection, ReadRejection};
pub use segments::{LogSizes, SECTOR_BYTES, SegmentStore};
pub use store::{
    HardState, LoadedLog, LogStore, SnapshotStore, StoreError, StoredSnapshot, replay_entry,
};
