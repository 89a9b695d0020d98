//! Which certificates of hosts are valid, and what a host has had access to.

use std::collections::BTreeMap;

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::storage::replica::{DesiredReplica, ReplicationSide};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{HostId, Timestamp};

use super::State;
use crate::resources::ResourceId;
use crate::resources::host::{Host, HostKey};
use crate::resources::vm::Vm;

/// Later than any enrolment, so that no certificate is valid.
const NO_ENROLMENT: Timestamp = Timestamp(u64::MAX);

impl State {
    /// The oldest enrolment from which certificates of `host` are valid. `None` if all are.
    pub fn oldest_enrolment(&self, host: HostId) -> Option<Timestamp> {
        let is_revoked = self.host(host).is_some_and(Host::is_revoked);
        is_revoked.then_some(NO_ENROLMENT).or(self.rejoined.get(&host).copied())
    }

    /// The [`Self::oldest_enrolment`] of each host that has one.
    pub fn oldest_enrolments(&self) -> impl Iterator<Item = (HostId, Timestamp)> {
        let revoked = self.hosts_with(&HostKey::Revoked).map(|host| host.meta.id);
        let hosts = revoked.filter(|id| !self.rejoined.contains_key(id));
        let hosts = hosts.chain(self.rejoined.keys().copied());
        hosts.filter_map(|id| Some((id, self.oldest_enrolment(id)?)))
    }

    /// The [`Self::oldest_enrolment`] of the hosts at the other end of a host's migrations and replicas.
    pub(super) fn partner_enrolments(
        &self,
        vms: &[DesiredVm],
        replicas: &[DesiredReplica],
    ) -> BTreeMap<HostId, Timestamp> {
        let of_migrations = vms.iter().filter_map(|vm| match &vm.migration_role {
            MigrationRole::Source(target)
            | MigrationRole::Cancelling(target)
            | MigrationRole::HandedOver(target) => Some(target.to),
            MigrationRole::Destination { from, .. } => Some(*from),
            MigrationRole::Resident | MigrationRole::Received => None,
        });
        let of_replicas = replicas.iter().filter_map(|replica| match replica.side {
            ReplicationSide::Sender { to, .. } => Some(to),
            ReplicationSide::Receiver { from } => from,
            _ => None,
        });
        let partners = of_migrations.chain(of_replicas);
        partners.filter_map(|id| Some((id, self.oldest_enrolment(id)?))).collect()
    }

    /// The other hosts that take part in a migration or a replication with `host`. May repeat hosts.
    pub(crate) fn partners_of(&self, host: HostId) -> impl Iterator<Item = HostId> {
        let vms = self.vms_on(host).chain(self.replicas_on(host));
        let hosts =
            vms.flat_map(|vm| vm.hosts().chain(vm.status.replicas.iter().map(|it| it.host)));
        hosts.filter(move |other| *other != host)
    }

    /// Lists the resources whose data or credentials `host` may hold at `now`. Scans all VMs.
    pub(crate) fn exposed_to(&self, host: &Host, now: Timestamp) -> Vec<ResourceId> {
        let id = host.meta.id;
        // Its keys are rotated, but not the credentials of a store, or the key of release 0.2.0.
        let repositories = self.repositories().filter(|it| {
            it.serves(host) && !(it.spec.is_scoped && self.host_access(it, host).via_member)
        });
        let pools = host.status.pools.keys().filter_map(|name| self.pool(name));
        let peers = host.status.site.iter().flat_map(|site| &site.peers);
        let site = host.site_name().to_owned();
        // The agent's configuration can hold the token, and its page sees the credentials in use.
        let credentials = self.resources.site_credentials.with_key(&site);
        let tokens = self.tokens().filter(|token| {
            (token.spec.role, token.spec.host) == (JoinRole::Host, None)
                && token.spec.site.as_ref().is_none_or(|it| it.as_str() == site)
                && token.status.used > 0
                && token.uses_left() > 0
                && !token.is_expired(now)
        });
        let sources =
            self.resources.import_sources.iter().filter(|it| it.spec.site.as_str() == site);
        let has_held = |vm: &&Vm| {
            vm.status.has_been_on(id)
                || vm.status.replicas.on(id).is_some()
                || host.has_leftover(vm.meta.id)
        };
        (repositories.map(|it| ResourceId::Repository(it.meta.id)))
            .chain(pools.filter(|it| it.is_shared()).map(|it| ResourceId::Pool(it.meta.id)))
            .chain(peers.filter(|it| it.bmc.is_some()).map(|it| ResourceId::Host(it.id)))
            .chain(self.credentials_of(host).map(|it| ResourceId::Secret(it.meta.id)))
            .chain(sources.filter_map(|it| self.source_secret(it)).map(ResourceId::Secret))
            .chain(credentials.map(|it| ResourceId::SiteCredential(it.meta.id)))
            .chain(tokens.map(|it| ResourceId::Token(it.meta.id)))
            .chain(self.vms().filter(has_held).map(|it| ResourceId::Vm(it.meta.id)))
            .collect()
    }
}
