//! Queries on peer clusters and on what they may do.

use novacron_protocol::identity::access::{AccessKind, TokenScope, Verb};
use novacron_protocol::wire::federation::ForwardedUser;
use novacron_protocol::{ClusterId, Digest, Name, UserId};

use super::State;
use super::credentials::CredentialError;
use crate::resources::federation::peer::PeerCluster;
use crate::resources::identity::access::{Credential, Permissions, Principal};
use crate::store::DEFAULT_PROJECT;

impl State {
    pub fn peer_cluster(&self, id: ClusterId) -> Option<&PeerCluster> {
        self.resources.peer_clusters.get(id)
    }

    pub fn peer_cluster_named(&self, name: &Name) -> Option<&PeerCluster> {
        self.resources.peer_clusters.by_name(DEFAULT_PROJECT, name)
    }

    /// All peers, in id order.
    pub fn peer_clusters(&self) -> impl Iterator<Item = &PeerCluster> {
        self.resources.peer_clusters.iter()
    }

    /// Returns what the peer `cluster` may do in `project`: nothing if it is unknown, or the
    /// project is not granted to it.
    pub fn peer_permissions(&self, cluster: ClusterId, project: &Name) -> Permissions {
        let peer = self.peer_cluster(cluster).filter(|peer| peer.grants(project));
        let granted = peer.and_then(|peer| self.granted_by(&peer.spec.role, Some(project)));
        granted.unwrap_or_default().for_peers()
    }

    /// Whether the peer `cluster` has a permission in `project`.
    pub fn peer_allows(
        &self,
        cluster: ClusterId,
        verb: Verb,
        kind: AccessKind,
        project: &Name,
    ) -> bool {
        self.peer_permissions(cluster, project).contains(verb, kind)
    }

    /// Returns the identity of a user for whom the peer `cluster` forwards a request. It has only
    /// the permissions that both clusters allow, and only in the user's project.
    ///
    /// # Errors
    /// [`CredentialError::Unknown`] if `cluster` is not a peer.
    pub fn forwarded_principal(
        &self,
        cluster: ClusterId,
        user: &ForwardedUser,
    ) -> Result<Principal, CredentialError> {
        // The id is derived, so that a peer cannot pose as a local user or as another peer's.
        // It includes the project, so that an idempotency key cannot replay another project's result.
        let project = user.project.as_str().as_bytes();
        let digest = Digest::of(&[&cluster.as_bytes()[..], user.id.as_bytes(), project].concat());
        let bytes = *digest.0.first_chunk().expect("a digest is longer than a UUID");
        Ok(Principal {
            user: UserId::from_uuid(uuid::Builder::from_custom_bytes(bytes).into_uuid()),
            name: user.name.clone(),
            scope: TokenScope { project: Some(user.project.clone()), role: None },
            delegated: Permissions::of(&user.permissions),
            ..self.peer_principal(cluster)?
        })
    }

    /// Returns the identity of a peer that acts for no user. It has no permissions.
    pub(super) fn peer_principal(&self, cluster: ClusterId) -> Result<Principal, CredentialError> {
        let peer = self.peer_cluster(cluster).ok_or(CredentialError::Unknown)?;
        Ok(Principal {
            user: UserId::from_uuid(uuid::Uuid::nil()),
            name: peer.meta.name.clone(),
            groups: Vec::new(),
            scope: TokenScope::default(),
            credential: Credential::Peer(cluster),
            expires_at: None,
            token_expires_at: None,
            delegated: Permissions::NONE,
        })
    }
}
