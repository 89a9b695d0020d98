//! Types and encodings shared by members, agents and clients.
//!
//! This crate contains only plain values: ids, units and messages. It does no I/O and uses no clock
//! or random numbers. Untrusted bytes become these types through one fallible constructor each, and
//! every list, name and frame has a bound in [`limits`].

pub mod backup;
pub mod blueprint;
pub mod bounds;
pub mod capacity;
pub mod cluster;
pub mod encoding;
pub mod federation;
pub mod group;
pub mod host;
pub mod identity;
pub mod import;
pub mod limits;
pub mod metrics;
pub mod migration;
pub mod network;
#[cfg(feature = "planted")]
pub mod planted;
pub mod power;
pub mod schedule;
pub mod scheduling;
pub mod site;
pub mod storage;
pub mod types;
pub mod version;
pub mod vm;
pub mod wire;

pub use types::address::DialAddress;
pub use types::bound::Bounded;
pub use types::digest::Digest;
pub use types::id::{
    ClusterId, Generation, HostId, ImageId, LogIndex, MemberId, ObjectId, OperationId, RequestId,
    Term, TokenId, UserId, VmId, VolumeId,
};
pub use types::local_name::LocalName;
pub use types::name::{Labels, Name};
pub use types::reference::{HostRef, VmRef};
pub use types::spec_error::SpecError;
pub use types::time::UtcTime;
pub use types::unit::{Bitrate, ByteCount, Millis, Timestamp, VcpuCount};
