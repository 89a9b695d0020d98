//! The session handshake: the first frame in each direction.
//!
//! The first two fields of [`Hello`] never change, so a peer of any version can learn why it was
//! rejected.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::version::{Version, VersionRange};
use crate::{ClusterId, HostId, MemberId};

/// The node identity in a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Encode, Decode, Serialize, Deserialize, derive_more::Display)]
pub enum Peer {
    #[display("member {_0}")]
    Member(MemberId),
    #[display("host {_0}")]
    Host(HostId),
}

/// The first message of a session, sent by the connecting side.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Hello {
    pub versions: VersionRange,
    pub cluster: ClusterId,
    /// Software name and version for display, such as `novacron-agent 0.1.0`.
    pub software: String,
}

/// The accepting side's response to a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum HelloResponse {
    Welcome { version: Version, software: String },
    Rejected(HelloRejection),
}

/// Presents a renewed certificate on an open session, as one frame on its own stream. The session
/// then lasts until the new certificate expires.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct CertificateUpdate {
    /// The new certificate (DER), which must have the same identity as the old one.
    pub certificate: Vec<u8>,
    /// Signature made with the new certificate's private key. The signed data is keying material
    /// exported from this TLS session. The update therefore cannot be replayed on another session
    /// or in the opposite direction.
    pub signature: Vec<u8>,
}

/// Why a session was rejected; also used as the QUIC close reason.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum HelloRejection {
    #[error("no common protocol version: peer supports {0}; upgrade the older side")]
    Version(VersionRange),
    #[error("peer belongs to another cluster ({0})")]
    WrongCluster(ClusterId),
    #[error("this identity was revoked; join again with a new token")]
    Revoked,
}
