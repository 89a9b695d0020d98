//! Host commands: inventory, connectivity, cordoning and removal.

use novacron_protocol::host::{Connectivity, HostInventory};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{HostId, TokenId};

use super::ApplyContext;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::host::Host;
use crate::state::State;

impl State {
    pub(super) fn set_inventory(&mut self, id: HostId, inventory: &HostInventory) -> ApplyResult {
        let applied = self.applied;
        let host = self.host_mut(id)?;
        if host.inventory.as_ref() != Some(inventory) {
            host.inventory = Some(inventory.clone());
            host.deleted.retain(|id| inventory.volume(*id).is_some());
            host.changed = applied;
        }
        Ok(Outcome::Host(id))
    }

    /// Records host connectivity. Unknown or unchanged hosts are skipped, because the report may be
    /// stale.
    pub(super) fn set_connectivity(
        &mut self,
        context: &mut ApplyContext,
        hosts: &[(HostId, Connectivity)],
    ) -> ApplyResult {
        #[cfg(feature = "planted")]
        let hosts = &in_hash_order(hosts);
        let (applied, clock) = (self.applied, self.clock);
        for (id, connectivity) in hosts {
            let Some(host) = self.hosts.get_mut(id) else { continue };
            if host.connectivity == *connectivity {
                continue;
            }
            host.connectivity = *connectivity;
            host.connectivity_since = clock;
            host.given_up = false;
            host.changed = applied;
            let kind = match connectivity {
                Connectivity::Connected => EventKind::HostConnected,
                _ => EventKind::HostDisconnected,
            };
            let message = format!("host {} is {connectivity}", host.name);
            self.emit(context, kind, EventObject::Host(*id), message);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn cordon(
        &mut self,
        context: &mut ApplyContext,
        id: HostId,
        reason: &str,
    ) -> ApplyResult {
        let applied = self.applied;
        let host = self.host_mut(id)?;
        if host.cordon.as_deref() == Some(reason) {
            return Ok(Outcome::Host(id));
        }
        host.cordon = Some(reason.to_owned());
        host.changed = applied;
        let message = format!("host {} cordoned: {reason}", host.name);
        self.emit(context, EventKind::HostCordoned, EventObject::Host(id), message);
        Ok(Outcome::Host(id))
    }

    pub(super) fn uncordon(&mut self, context: &mut ApplyContext, id: HostId) -> ApplyResult {
        let applied = self.applied;
        self.host_mut(id)?;
        self.cancel_drain(context, id, "the host was uncordoned".to_owned());
        let host = self.host_mut(id)?;
        if host.cordon.take().is_some() {
            host.changed = applied;
            let message = format!("host {} uncordoned", host.name);
            self.emit(context, EventKind::HostUncordoned, EventObject::Host(id), message);
        }
        Ok(Outcome::Host(id))
    }

    pub(super) fn remove_host(&mut self, context: &mut ApplyContext, id: HostId) -> ApplyResult {
        let placed = self.vms_on(id).count();
        let only_here = self.replicas_on(id).find(|vm| self.is_only_in_replica(vm, id));
        let only_here = only_here.map(|vm| vm.name.clone());
        let host = self.host_mut(id)?;
        if placed > 0 {
            let hint = match host.connectivity {
                Connectivity::Connected => String::new(),
                other => format!(
                    "; its agent is {other} and must confirm the deletion. Use --lost if the \
                     host is permanently lost"
                ),
            };
            let message =
                format!("{placed} VM(s) are placed on host {}; delete them first{hint}", host.name);
            return Err(Rejection::conflict(message));
        }
        if let Some(volumes) = host.describe_volumes() {
            let message = format!(
                "cannot remove host {}: it has {volumes}; delete them first, or use --lost if \
                 the host is permanently lost",
                host.name
            );
            return Err(Rejection::conflict(message));
        }
        if let Some(vm) = only_here {
            let message = format!(
                "cannot remove host {}: it holds the only replica of VM {vm}, whose host is \
                 unreachable. Use --lost if the host is permanently lost",
                host.name
            );
            return Err(Rejection::conflict(message));
        }
        self.purge_host(context, id);
        Ok(Outcome::Host(id))
    }

    /// Deletes a host that has no VMs and revokes its certificates.
    pub(super) fn purge_host(&mut self, context: &mut ApplyContext, id: HostId) {
        self.cancel_drain(context, id, "the host was removed".to_owned());
        self.remove_replicas_on(id);
        let Some(host) = self.hosts.remove(&id) else { return };
        let name = host.name.clone();
        self.index.hosts_by_name.remove(&name);
        self.index.vms_by_host.remove(&id);
        self.revoke(Peer::Host(id));
        self.rejoined.remove(&id);
        self.forget_returns(id);
        let message = format!("host {name} removed and its certificates revoked");
        self.emit(context, EventKind::HostRemoved, EventObject::Host(id), message);
    }

    /// Deletes the rejoin tokens of a host.
    fn forget_returns(&mut self, id: HostId) {
        let its = self.returns.iter().filter(|(_, host)| **host == id);
        let its: Vec<TokenId> = its.map(|(token, _)| *token).collect();
        for token in its {
            self.returns.remove(&token);
            self.tokens.remove(&token);
        }
    }

    pub(super) fn host_mut(&mut self, id: HostId) -> Result<&mut Host, Rejection> {
        self.hosts.get_mut(&id).ok_or_else(|| Rejection::not_found(format!("host {id}")))
    }
}

#[cfg(feature = "planted")]
fn in_hash_order(hosts: &[(HostId, Connectivity)]) -> Vec<(HostId, Connectivity)> {
    use novacron_protocol::planted::{self, InjectedBug};
    let shuffled = std::collections::HashMap::<_, _>::from_iter(hosts.iter().copied());
    if planted::is_injected(InjectedBug::HashOrder) {
        shuffled.into_iter().collect()
    } else {
        hosts.to_vec()
    }
}
