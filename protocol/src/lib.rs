//! Types and encodings shared by members, agents and clients.
//!
//! This crate contains only plain values: ids, units and messages. It does no I/O and uses no clock
//! or random numbers. Untrusted bytes become these types through one fallible constructor each, and
//! every list, name and frame has a bound in [`limits`].

pub mod api;
pub mod codec;
pub mod digest;
pub mod domain;
pub mod frame;
pub mod host;
pub mod id;
pub mod image;
pub mod join_token;
pub mod lease;
pub mod limits;
pub mod migration;
pub mod name;
#[cfg(feature = "planted")]
pub mod planted;
pub mod record;
pub mod replica;
pub mod unit;
pub mod version;
pub mod vm;
pub mod volume;
pub mod wire;

pub use digest::Digest;
pub use id::{
    ClusterId, Generation, HostId, ImageId, LogIndex, MemberId, OperationId, RequestId, Term,
    TokenId, UserId, VmId, VolumeId,
};
pub use name::{Labels, Name};
pub use unit::{Bitrate, ByteCount, Millis, Timestamp, VcpuCount};
