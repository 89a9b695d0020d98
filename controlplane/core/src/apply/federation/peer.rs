//! Rules for peer tokens, and for adding, changing and removing peers.

use novacron_protocol::federation::peer::{AUTO_CLUSTER, PeerContact};
use novacron_protocol::limits::{PEER_PROJECTS_MAX, PEERS_MAX};
use novacron_protocol::{ClusterId, Digest, Name, Timestamp};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::{PeerCommand, PeerRedemption};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::EventKind;
use crate::resources::federation::peer::{
    PeerCluster, PeerClusterSpec, PeerClusterStatus, PeerTokenSpec,
};
use crate::resources::{ResourceId, ResourceKind};
use crate::state::State;
use crate::store::{Manifest, Object};

impl Lifecycle for PeerClusterSpec {
    fn create(_: &mut Transaction<'_>, _: &Manifest<Self>) -> ApplyResult {
        Err(Rejection::unsupported("a peer can only be added with a peer token"))
    }

    fn update(tx: &mut Transaction<'_>, old: &PeerCluster, new: &Manifest<Self>) -> ApplyResult {
        tx.check_grant(&new.spec)?;
        Ok(tx.replace(old, new, format!("{old} updated: {}", describe(&new.spec))))
    }

    fn delete(tx: &mut Transaction<'_>, peer: &PeerCluster) -> ApplyResult {
        tx.remove_peer(peer, false)
    }
}

impl Lifecycle for PeerTokenSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.check_peer_name(&new.name)?;
        tx.check_grant(&new.spec.grant)?;
        // An expired token stays until it is in the way, so that its holder gets a precise error.
        let (now, is_full) = (tx.clock, tx.resources.peer_tokens.len() >= PEERS_MAX);
        tx.resources
            .peer_tokens
            .remove_where(|it| it.spec.expires_at <= now && (is_full || it.meta.name == new.name));
        tx.create(new, format!("peer token {} created: {}", new.name, describe(&new.spec.grant)))
    }

    fn update(tx: &mut Transaction<'_>, old: &Object<Self>, new: &Manifest<Self>) -> ApplyResult {
        tx.relabel(old, new)
    }
}

impl State {
    /// Checks a peer token at time `now`. Returns the peer to add, or `None` if the same request
    /// has added it already.
    ///
    /// # Errors
    /// If the token is unknown, used or expired, or the cluster cannot become a peer.
    pub fn check_peer_redemption(
        &self,
        redemption: &PeerRedemption,
        now: Timestamp,
    ) -> Result<Option<Manifest<PeerClusterSpec>>, Rejection> {
        let PeerRedemption { token, secret, cluster, contact } = redemption;
        let is_retry = self.peer_cluster(*cluster).is_some_and(|peer| {
            peer.status.token.is_some_and(|it| it.matches(secret))
                && peer.trust() == Some(&contact.trust)
        });
        if is_retry {
            return Ok(None);
        }
        let token = self.resources.peer_tokens.get(*token);
        let Some(token) = token.filter(|it| it.spec.secret.matches(secret)) else {
            let message = "the peer token is unknown, revoked or already used";
            return Err(Rejection::new(RejectionCode::TokenUnknown, message));
        };
        if token.spec.expires_at <= now {
            return Err(Rejection::new(RejectionCode::TokenExpired, "the peer token has expired"));
        }
        let manifest = Manifest {
            labels: token.meta.labels.clone(),
            ..Manifest::new(*cluster, token.meta.name.clone(), token.spec.grant.clone())
        };
        self.check_new_peer(&manifest)?;
        Ok(Some(manifest))
    }

    /// Checks that a cluster can become a peer with this name and grant.
    ///
    /// # Errors
    /// If it is this cluster or a peer, the name is taken, or a project or the role is missing.
    pub fn check_new_peer(&self, new: &Manifest<PeerClusterSpec>) -> Result<(), Rejection> {
        if self.cluster().is_some_and(|own| own.id == new.id) {
            return Err(conflict!("a cluster cannot be its own peer"));
        }
        if let Some(peer) = self.peer_cluster(new.id) {
            return Err(conflict!("cluster {} is already {peer}; remove that first", new.id));
        }
        self.check_peer_name(&new.name)?;
        // The API authorizes a peer's requests on a plan by this name.
        let mut plans = self.recovery_plans().filter(|plan| plan.spec.peer == new.name);
        if plans.any(|plan| plan.status.cluster != new.id) {
            return Err(conflict!(
                "a recovery plan uses the name {} for a different cluster; delete the plan first",
                new.name
            ));
        }
        self.check_grant(&new.spec)?;
        self.resources.peer_clusters.check_new(new)
    }

    /// The `cluster` parameter of the API takes a peer's name, this cluster's name or `auto`.
    fn check_peer_name(&self, name: &Name) -> Result<(), Rejection> {
        let problem = if name.as_str() == AUTO_CLUSTER {
            "is reserved"
        } else if self.cluster().is_some_and(|own| own.name == *name) {
            "is the name of this cluster"
        } else if self.peer_cluster_named(name).is_some() {
            "is the name of a peer"
        } else {
            return Ok(());
        };
        Err(Rejection::new(RejectionCode::NameTaken, format!("{name} {problem}")).on("name"))
    }

    fn check_grant(&self, grant: &PeerClusterSpec) -> Result<(), Rejection> {
        if grant.projects.len() > PEER_PROJECTS_MAX {
            let message = format!("a peer can have at most {PEER_PROJECTS_MAX} projects");
            return Err(Rejection::invalid("projects", message));
        }
        if let Some(name) = grant.projects.iter().find(|it| self.project(it.as_str()).is_none()) {
            return Err(Rejection::not_found(format!("project {name}")).on("projects"));
        }
        match self.role_permissions(&grant.role) {
            Some(_) => Ok(()),
            None => Err(Rejection::not_found(format!("role {}", grant.role)).on("role")),
        }
    }
}

impl Transaction<'_> {
    pub(super) fn execute_peer(&mut self, command: &PeerCommand) -> ApplyResult {
        match command {
            PeerCommand::Redeem(redemption) => {
                let Some(new) = self.check_peer_redemption(redemption, self.clock)? else {
                    return Ok(Outcome::Stored(ResourceId::Peer(redemption.cluster)));
                };
                let outcome = self.add_peer(&new, &redemption.contact, Some(redemption.secret))?;
                self.resources.peer_tokens.remove(redemption.token);
                Ok(outcome)
            }
            PeerCommand::Add { manifest, contact } => {
                self.check_new_peer(manifest)?;
                self.add_peer(manifest, contact, None)
            }
            PeerCommand::Refresh { peer, contact } => self.refresh_peer(*peer, contact),
            PeerCommand::Remove { peer, force, expected } => {
                let peer =
                    self.resources.peer_clusters.require_unchanged(*peer, *expected)?.clone();
                self.remove_peer(&peer, *force)
            }
        }
    }

    fn add_peer(
        &mut self,
        new: &Manifest<PeerClusterSpec>,
        contact: &PeerContact,
        token: Option<Digest>,
    ) -> ApplyResult {
        let message =
            format!("cluster {} is now peer {}: {}", new.id, new.name, describe(&new.spec));
        let outcome = self.create(new, message)?;
        let PeerContact { trust, addresses } = contact.clone();
        let status = PeerClusterStatus { trust: Some(trust), addresses, token };
        self.modify::<PeerClusterSpec, _>(new.id, |_, stored| *stored = status);
        self.touch_foreign_hosts(new.id);
        self.rename_plan_peer(new.id, &new.name);
        Ok(outcome)
    }

    fn refresh_peer(&mut self, id: ClusterId, contact: &PeerContact) -> ApplyResult {
        let peer = self.resources.peer_clusters.require(id)?;
        if peer.contact().as_ref() == Some(contact) {
            return Ok(Outcome::Done);
        }
        // An older bundle would bring back a retired CA. Only a restore may cancel a rotation, and
        // only before the new CA issues certificates.
        if peer.trust().is_some_and(|it| contact.trust.epoch < it.clone().without_pending().epoch) {
            return Err(conflict!("cannot update {peer}: its CA certificates are outdated"));
        }
        let message = format!("{peer} announced new CA certificates or member addresses");
        self.modify::<PeerClusterSpec, _>(id, |_, status| {
            status.trust = Some(contact.trust.clone());
            status.addresses.clone_from(&contact.addresses);
        });
        self.touch_foreign_hosts(id);
        self.emit(EventKind::Updated(ResourceKind::Peer), ResourceId::Peer(id), message);
        Ok(Outcome::Done)
    }

    fn remove_peer(&mut self, peer: &PeerCluster, force: bool) -> ApplyResult {
        let dependents = self.peer_dependents(peer.meta.id);
        if !force && !dependents.is_empty() {
            let dependents = dependents.join(", ");
            return Err(conflict!("cannot remove {peer} without force: it has {dependents}"));
        }
        // Objects that end with the peering are removed here.
        self.cancel_moves_with(peer.meta.id);
        Ok(self.delete(peer))
    }

    /// Describes the unfinished work with a peer, as phrases that follow "it has".
    fn peer_dependents(&self, peer: ClusterId) -> Vec<String> {
        let mut dependents = Vec::new();
        let plans = self.recovery_plans().filter(|plan| plan.status.cluster == peer).count();
        dependents.extend((plans > 0).then(|| format!("{plans} recovery plan(s)")));
        let moves = self.cluster_moves().filter(|(_, moving)| moving.cluster == peer).count();
        dependents.extend((moves > 0).then(|| format!("{moves} migration(s) in progress")));
        dependents
    }
}

fn describe(grant: &PeerClusterSpec) -> String {
    let projects: Vec<&str> = grant.projects.iter().map(Name::as_str).collect();
    let access = match projects.as_slice() {
        [] => "no projects".to_owned(),
        [project] => format!("role {} in project {project}", grant.role),
        all if all.len() <= 8 => format!("role {} in projects {}", grant.role, all.join(", ")),
        all => format!("role {} in {} projects", grant.role, all.len()),
    };
    if grant.accept_migrations { format!("{access}; migrations are accepted") } else { access }
}
