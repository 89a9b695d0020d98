//! Peer clusters and the tokens that admit them.

use std::collections::BTreeSet;

use novacron_protocol::federation::peer::{PeerContact, PeerGrant};
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::limits::PEERS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::{ClusterId, DialAddress, Digest, Name, Timestamp, TokenId};
use serde::{Deserialize, Serialize};

use crate::resources::actor::Actor;
use crate::store::{Object, Spec};

/// Another cluster that this one trusts. Its id is that cluster's id, and its name is local.
pub type PeerCluster = Object<PeerClusterSpec>;

/// What a peer may do in this cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerClusterSpec {
    pub projects: BTreeSet<Name>,
    /// The role that the peer and its users cannot exceed in `projects`.
    pub role: Name,
    /// Whether the peer may migrate VMs here, which gives its hosts access to libvirt.
    pub accept_migrations: bool,
}

/// How to reach and authenticate a peer. The peer announces changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerClusterStatus {
    /// Set when the peer is stored.
    pub trust: Option<TrustBundle>,
    /// QUIC addresses of the peer's members.
    pub addresses: Vec<DialAddress>,
    /// Hash of the secret of the token that the peer redeemed, to recognise a retry.
    pub token: Option<Digest>,
}

impl Spec for PeerClusterSpec {
    type Id = ClusterId;
    type Status = PeerClusterStatus;
    type Key = ();
    const NOUN: &str = "peer";
    const LIMIT: usize = PEERS_MAX;
    const SINCE: Version = Version::FEDERATION;
}

impl PeerCluster {
    /// Whether the peer may act in `project`.
    pub fn grants(&self, project: &Name) -> bool {
        self.spec.projects.contains(project)
    }

    pub fn trust(&self) -> Option<&TrustBundle> {
        self.status.trust.as_ref()
    }

    pub fn contact(&self) -> Option<PeerContact> {
        Some(PeerContact { trust: self.trust()?.clone(), addresses: self.status.addresses.clone() })
    }

    /// The actor of commands that the peer itself causes.
    pub fn actor(&self) -> Actor {
        Actor::PeerCluster { name: self.meta.name.clone(), user: None }
    }
}

impl From<PeerGrant> for PeerClusterSpec {
    fn from(PeerGrant { projects, role, accept_migrations }: PeerGrant) -> Self {
        Self { projects, role, accept_migrations }
    }
}

impl From<PeerClusterSpec> for PeerGrant {
    fn from(PeerClusterSpec { projects, role, accept_migrations }: PeerClusterSpec) -> Self {
        Self { projects, role, accept_migrations }
    }
}

/// An unused token with which one cluster becomes a peer, under the token's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerTokenSpec {
    pub grant: PeerClusterSpec,
    /// BLAKE3 hash of the token's secret.
    pub secret: Digest,
    pub expires_at: Timestamp,
}

impl Spec for PeerTokenSpec {
    type Id = TokenId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "peer token";
    const LIMIT: usize = PEERS_MAX;
    const SINCE: Version = Version::FEDERATION;
}
