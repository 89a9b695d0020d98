//! Cluster-wide commands: initialisation, audit records and certificate revocation.

mod drill;
mod join;
mod recovery;
mod recovery_mode;
mod restore;
mod time;
mod upgrade;

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ClusterId, Name, Timestamp};

use super::CERTIFICATE_TTL_MAX;
use crate::apply::transaction::Transaction;
use crate::command::{NewMember, NewUser};
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::event::EventKind;
use crate::state::ClusterIdentity;

pub use restore::RestoreParams;

impl Transaction<'_> {
    pub(crate) fn initialise(
        &mut self,
        cluster: ClusterId,
        name: &Name,
        member: &NewMember,
        admin: &NewUser,
    ) -> ApplyResult {
        self.cluster =
            Some(ClusterIdentity { id: cluster, name: name.clone(), created_at: self.clock });
        self.create_default_project();
        self.set_only_member(member);
        let message = format!("cluster {name} initialised with member {}", self.last_member);
        self.emit(EventKind::ClusterInitialised, None, message);
        self.replace_admin(admin)
    }

    /// Revokes all certificates of a host or control-plane member.
    ///
    /// A host stays on the revocation list until its certificates have expired. A member stays on
    /// the list forever, because it has the CA's private key and could issue itself new
    /// certificates.
    pub(crate) fn revoke(&mut self, peer: Peer) {
        let now = self.clock;
        let is_needed = |(peer, at): &(Peer, Timestamp)| {
            matches!(peer, Peer::Member(_)) || now - *at < CERTIFICATE_TTL_MAX
        };
        self.revoked = self.revoked.update(peer, now).into_iter().filter(is_needed).collect();
    }

    pub(crate) fn record_backup(&mut self) -> Outcome {
        let message = "backup taken; it contains the private key of the cluster CA";
        self.emit(EventKind::ClusterBackedUp, None, message);
        Outcome::Done
    }

    pub(crate) fn record_rejection(&mut self, request: &str, reason: &str) -> Outcome {
        self.emit(EventKind::AccessRefused, None, format!("{request} refused: {reason}"));
        Outcome::Done
    }
}
