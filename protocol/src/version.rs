//! Protocol version negotiation.
//!
//! The ALPN name selects a wire format during the TLS handshake; different names are incompatible.
//! Within one format, versions add messages and fields. The first message of a session offers a
//! range of versions, and the response selects one.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// ALPN name for regular sessions, in which both peers have a cluster certificate.
pub const ALPN_SESSION: &[u8] = b"novacron/1";
/// ALPN name used by a joining node, which has a token but no certificate yet.
pub const ALPN_JOIN: &[u8] = b"novacron-join/1";
/// ALPN name for sessions between nodes of two peered clusters.
pub const ALPN_FOREIGN: &[u8] = b"novacron-federation/1";

/// One version of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Encode, Decode, Serialize, Deserialize, derive_more::Display)]
#[display("v{_0}")]
pub struct Version(pub u16);

impl Version {
    /// The protocol version of the first release.
    pub const FIRST: Self = Self(1);
    /// The version that added peering between clusters.
    pub const FEDERATION: Self = Self(2);
}

impl Default for Version {
    fn default() -> Self {
        Self::FIRST
    }
}

/// An inclusive range of protocol versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, derive_more::Display)]
#[display("{oldest} to {newest}")]
pub struct VersionRange {
    pub oldest: Version,
    pub newest: Version,
}

/// The protocol versions that this build supports.
pub const SUPPORTED: VersionRange =
    VersionRange { oldest: Version::FIRST, newest: Version::FEDERATION };

/// Two peers have no version in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "no common protocol version: this node supports {ours}, the peer {theirs}; upgrade the \
     older one"
)]
pub struct NoCommonVersion {
    pub ours: VersionRange,
    pub theirs: VersionRange,
}

impl VersionRange {
    /// Returns the newest version in both ranges.
    ///
    /// # Errors
    /// [`NoCommonVersion`] if the ranges do not overlap.
    pub fn negotiate(self, theirs: Self) -> Result<Version, NoCommonVersion> {
        let newest = self.newest.min(theirs.newest);
        let oldest = self.oldest.max(theirs.oldest);
        if oldest <= newest { Ok(newest) } else { Err(NoCommonVersion { ours: self, theirs }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(oldest: u16, newest: u16) -> VersionRange {
        VersionRange { oldest: Version(oldest), newest: Version(newest) }
    }

    #[test]
    fn negotiation_selects_the_newest_common_version() {
        assert_eq!(range(1, 2).negotiate(range(2, 3)), Ok(Version(2)));
        assert_eq!(range(1, 1).negotiate(range(1, 2)), Ok(Version(1)));
        let error = range(1, 1).negotiate(range(2, 3)).unwrap_err();
        assert!(error.to_string().contains("v2 to v3"), "{error}");
        assert!(range(5, 4).negotiate(range(1, 9)).is_err(), "an inverted range is empty");
    }
}
