//! Peer clusters: the exchange that creates them, and their API types.

use std::collections::BTreeSet;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::encoding::codec;
use crate::identity::pki::TrustBundle;
use crate::identity::secret::Secret;
use crate::{ClusterId, DialAddress, Digest, Name, TokenId};

/// The role of a peer unless another is chosen.
pub const DEFAULT_PEER_ROLE: &str = "operator";

/// The value of the `cluster` parameter that asks for global placement. No peer has this name.
pub const AUTO_CLUSTER: &str = "auto";

/// What another cluster needs to reach and authenticate a cluster. It contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct PeerContact {
    pub trust: TrustBundle,
    /// QUIC addresses of the members.
    pub addresses: Vec<DialAddress>,
}

impl PeerContact {
    /// Returns a hash of the content, to detect an outdated copy.
    pub fn digest(&self) -> Digest {
        Digest::of(&codec::encode(self).unwrap_or_default())
    }
}

/// A cluster's request to become a peer. Repeating an accepted request has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PeeringRequest {
    pub token: TokenId,
    pub secret: Secret,
    /// The requesting cluster.
    pub cluster: ClusterId,
    pub contact: PeerContact,
}

/// What a peer may do in this cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PeerGrant {
    /// The projects in which the peer may act. With none, it may do nothing.
    #[schema(max_items = 256)]
    pub projects: BTreeSet<Name>,
    /// The role that the peer and its users cannot exceed in those projects.
    #[serde(default = "default_role")]
    pub role: Name,
    /// Whether the peer may migrate VMs here. Its hosts then talk to libvirt on this cluster's
    /// hosts, so allow it only for a peer that you would trust with root on them.
    #[serde(default)]
    pub accept_migrations: bool,
}

/// Returns the role of a peer unless another is chosen.
pub fn default_role() -> Name {
    DEFAULT_PEER_ROLE.parse().expect("the constant is a valid name")
}
