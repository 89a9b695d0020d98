//! Locks a host out of the cluster, and lets it back in.
//!
//! To the leases and the failure detector, a revoked host is one behind a partition. Its VMs
//! therefore fail over by the usual rules, and none runs twice.

use std::collections::BTreeSet;

use novacron_protocol::{HostId, Timestamp};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;

impl Transaction<'_> {
    /// Revokes all certificates of a host, in any state. It keeps its VMs, and can rejoin with a new token.
    pub(crate) fn revoke_host(&mut self, id: HostId) -> ApplyResult {
        if self.require_host(id)?.is_revoked() {
            return Ok(Outcome::Host(id));
        }
        self.resources.tokens.remove_where(|token| token.spec.host == Some(id));
        let (host, now) = (self.require_host(id)?, self.clock);
        // The list is kept, because a failover removes what it is derived from.
        let (exposed, message) = (self.exposed_to(host, now), format!("{host} revoked"));
        self.update_host(id, |status| {
            // Without its key, the host cannot repeat the join that admitted it.
            (status.revoked_at, status.exposed, status.key) = (Some(now), exposed, None);
        });
        self.resend_to_partners(id);
        self.distrust_host(id);
        *self.storage_keys.generations.entry(id).or_default() += 1;
        self.emit(EventKind::HostRevoked, ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// Begins a new enrolment of a host, which ends a revocation and invalidates all earlier certificates.
    pub(crate) fn renew_enrolment(&mut self, id: HostId) {
        let next = self.rejoined.get(&id).map_or(0, |last| last.0) + 1;
        // The time keeps the order across a restore, and the increment if the clock stands or goes back.
        let enrolment = self.clock.max(Timestamp(next));
        // The entry stays until the host is removed, because expired certificates can re-enrol.
        self.rejoined.insert(id, enrolment);
        self.update_host(id, |status| (status.revoked_at, status.exposed) = (None, Vec::new()));
        if !self.is_from_0_2 {
            self.resend_to_partners(id);
        }
    }

    fn resend_to_partners(&mut self, id: HostId) {
        self.resend_desired(BTreeSet::from_iter(self.partners_of(id)));
        self.resend_revoked_hosts();
    }

    /// Call this when the set of revoked hosts changes.
    pub(crate) fn resend_revoked_hosts(&mut self) {
        let hosts = self.hosts().map(|host| host.meta.id);
        self.resend_desired(Vec::from_iter(hosts.filter(|id| self.uses_unknown_network(*id))));
    }
}
