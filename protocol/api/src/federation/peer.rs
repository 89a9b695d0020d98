//! Peer clusters, and the tokens with which they peer.

use std::collections::BTreeSet;

use novacron_protocol::federation::peer::{PeerGrant, default_role};
use novacron_protocol::{ClusterId, Millis, Name, TokenId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// The spec in `POST /peers`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema, derive_more::Debug)]
#[serde(deny_unknown_fields)]
#[debug("AddPeer {{ projects: {projects:?}, .. }}")]
pub struct AddPeer {
    /// A peer token from the other cluster.
    #[schema(max_length = 4096)]
    pub token: String,
    /// The projects of this cluster in which the peer may act.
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

/// A peer cluster, and the responding member's link to it. The id is the peer's cluster id.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PeerView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ClusterId>,
    pub spec: PeerGrant,
    /// QUIC addresses of the peer's members.
    pub addresses: Vec<String>,
    /// Whether the peer answered the latest check.
    pub reachable: bool,
    /// Round-trip time in milliseconds, while the peer is reachable.
    pub rtt_ms: Option<f64>,
    /// When the peer last answered, since the responding member started.
    pub last_seen: Option<UtcTime>,
    /// Why the latest check failed.
    pub error: Option<String>,
}

/// The spec in `POST /peer-tokens`. The token's name becomes the name of the peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreatePeerToken {
    /// The projects of this cluster in which the peer may act.
    #[schema(max_items = 256)]
    pub projects: BTreeSet<Name>,
    /// The role that the peer and its users cannot exceed in those projects.
    #[serde(default = "default_role")]
    pub role: Name,
    /// Whether the peer may migrate VMs here. Its hosts then talk to libvirt on this cluster's
    /// hosts, so allow it only for a peer that you would trust with root on them.
    #[serde(default)]
    pub accept_migrations: bool,
    /// Lifetime of the token in milliseconds, 1 s to 30 days.
    #[serde(default = "default_ttl")]
    pub ttl_ms: Millis,
}

/// An unused peer token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PeerTokenView {
    #[serde(flatten)]
    pub meta: ResourceMeta<TokenId>,
    pub grant: PeerGrant,
    pub expires_at: UtcTime,
}

const fn default_ttl() -> Millis {
    Millis(3_600 * 1_000)
}
