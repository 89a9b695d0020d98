//! Raft consensus for a control-plane member: networking, storage and the apply loop around
//! raft-rs.
//!
//! The [`Driver`] takes proposals and peer messages from a [`RaftHandle`], writes entries and votes
//! to the write-ahead log (WAL), sends messages through [`Outbound`], and publishes the state after
//! each applied batch. A message that acknowledges an entry or a vote is sent only after the fsync.
//!
//! Only this module and its children name raft-rs types.

mod convert;
mod deliveries;
pub mod digests;
mod driver;
mod handle;
mod membership;
mod metrics;
pub mod net;
mod proposals;
mod status;
mod store;
mod validation;
mod wal;

pub use deliveries::SnapshotDelivery;
#[cfg(test)]
pub(crate) use deliveries::to as snapshot_to;
pub use driver::{ApplyObserver, Driver, DriverError, DriverOptions, Outbound};
pub use handle::{LogCopy, RaftHandle, SnapshotRejection};
pub use membership::MembershipChange;
pub use metrics::{DurationHistogram, RaftMetrics};
pub use proposals::{ProposeRejection, ReadRejection};
pub use status::{RaftStatus, WriteResult};
pub use store::{
    HardState, LoadedLog, LogStore, SnapshotStore, StoreError, StoredSnapshot, replay_entry,
};
pub use wal::disk::{Disk, DiskFile};
pub use wal::{LogSizes, SECTOR_BYTES, SegmentStore};
