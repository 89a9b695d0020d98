//! Tells the hosts of a network about changes to its ports on other hosts.
//!
//! Only hosts with VMs on a network that spans hosts need this, and only when a name, an address or
//! the set of VXLAN endpoints changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use novacron_protocol::network::NetworkPort;
use novacron_protocol::{HostId, ObjectId, VmId};

use crate::apply::transaction::Transaction;
use crate::outcome::Rejection;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::network::managed::{Network, PublishedVm};
use crate::resources::vm::Vm;

impl Transaction<'_> {
    /// Fails if an edit takes an address from a VM whose host cannot be told, and would go on
    /// serving the address after another VM has got it.
    pub(crate) fn check_released_addresses(&self, vm: &Vm, edited: &Vm) -> Result<(), Rejection> {
        let Some(host) = self.host_of(vm).filter(|host| !host.is_connected()) else {
            return Ok(());
        };
        let is_kept = |address| edited.status.ports.iter().any(|it| it.addresses.contains(address));
        match vm.status.ports.iter().flat_map(|port| &port.addresses).find(|it| !is_kept(it)) {
            Some(address) => {
                Err(conflict!("cannot release {address} of {vm}: {host} is not connected")
                    .on("networks"))
            }
            None => Ok(()),
        }
    }

    /// Runs after each accepted command.
    pub(crate) fn publish_ports(&mut self) {
        if self.resources.networks.is_empty() {
            return;
        }
        let vms = BTreeSet::from_iter(self.changed.iter().filter_map(|id| match id {
            ResourceId::Vm(id) => Some(*id),
            _ => None,
        }));
        let (mut affected, mut with_new_ports) = (BTreeSet::new(), BTreeSet::new());
        for id in vms {
            let (old, new) = (self.network_ledger.vms.get(&id).cloned(), self.published_vm(id));
            if old == new {
                continue;
            }
            let networks = old.iter().chain(&new).flat_map(|it| &it.ports).map(|it| it.network);
            affected.extend(networks.clone());
            let both = old.as_ref().zip(new.as_ref());
            if both.is_none_or(|(old, new)| old.name != new.name || old.ports != new.ports) {
                with_new_ports.extend(networks);
            }
            match new {
                Some(new) => self.network_ledger.vms.insert(id, new),
                None => self.network_ledger.vms.remove(&id),
            };
        }
        affected.into_iter().for_each(|network| self.publish_peers(network));
        self.follow_mesh_hosts();
        let hosts = BTreeSet::from_iter(with_new_ports.iter().flat_map(|it| self.hosts_using(*it)));
        self.resend_desired(hosts);
    }

    fn published_vm(&self, id: VmId) -> Option<Arc<PublishedVm>> {
        let vm = self.vm(id)?;
        let spans_hosts = |port: &&NetworkPort| {
            self.network(port.network).is_some_and(|it| it.spec.link.spans_hosts())
        };
        let ports = Vec::from_iter(vm.status.ports.iter().filter(spans_hosts).cloned());
        (!ports.is_empty()).then(|| {
            Arc::new(PublishedVm { name: vm.meta.name.clone(), ports, hosts: vm.hosts().collect() })
        })
    }

    /// Updates the VXLAN endpoints of network `id`, and tells its hosts if they have changed.
    pub(crate) fn publish_peers(&mut self, id: ObjectId) {
        self.publish_mesh(id);
        let is_plain = |it: &Network| it.spec.link.is_overlay() && it.spec.encryption.is_none();
        if !self.network(id).is_some_and(is_plain) {
            self.network_ledger.peers.remove(&id);
            return;
        }
        let hosts = Vec::from_iter(self.hosts_using(id));
        let peers = Vec::from_iter(hosts.iter().filter_map(|it| self.host(*it)?.vxlan_endpoint()));
        if self.network_ledger.peers.get(&id) != Some(&peers) {
            self.network_ledger.peers.insert(id, peers);
            self.resend_desired(hosts);
        }
    }

    /// Gives `hosts` a new desired set. Unlike `touch_host`, causes no review of N+1 capacity.
    pub(crate) fn resend_desired(&mut self, hosts: impl IntoIterator<Item = HostId>) {
        let index = self.applied;
        for host in hosts {
            self.resources.hosts.modify(host, index, |_, it| it.generation = it.generation.next());
        }
    }

    /// Emits an event for each address of VM `id` that another VM also has.
    pub(crate) fn report_address_conflicts(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let mut messages = Vec::new();
        for port in &vm.status.ports {
            let shared =
                port.addresses.iter().filter(|it| self.holders(port.network, **it).count() > 1);
            messages.extend(shared.map(|it| format!("{vm} shares address {it} with another VM")));
        }
        for message in messages {
            self.record_difference(&message);
            self.emit(EventKind::VmAddressConflict, ResourceId::Vm(id), message);
        }
    }
}
