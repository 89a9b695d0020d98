//! Queries on managed networks: their hosts, their status, and their part of a desired set.

use std::collections::BTreeSet;
use std::net::IpAddr;

use novacron_protocol::network::status::{NetworkFailure, NetworkStatus, PortView};
use novacron_protocol::network::wireguard::OverlayHub;
use novacron_protocol::network::{
    DesiredForward, DesiredNetwork, NetworkHealth, NetworkPort, PortForward, RemotePort,
};
use novacron_protocol::site::SITE_LABEL;
use novacron_protocol::{ByteCount, HostId, Name, ObjectId, VmId};
use uuid::Uuid;

use crate::resources::host::Host;
use crate::resources::network::managed::Network;
use crate::resources::vm::migration::Phase;
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;

/// Number of failed hosts, and of warnings, that the status of a network lists.
const FAILURES_SHOWN: usize = 20;
const ID_BOUNDS: [Uuid; 2] = [Uuid::nil(), Uuid::max()];

impl State {
    pub fn networks(&self) -> impl Iterator<Item = &Network> {
        self.resources.networks.iter()
    }

    pub fn network(&self, id: ObjectId) -> Option<&Network> {
        self.resources.networks.get(id)
    }

    /// The VMs with a port on `network` and an id above `after`, in id order.
    pub fn vms_on_network(
        &self,
        network: ObjectId,
        after: Option<VmId>,
    ) -> impl Iterator<Item = &Vm> {
        let vms = &self.resources.vms;
        vms.select(vms.ids_with_key(&VmKey::Network(network)), after)
    }

    /// The hosts that have, are receiving or may take over a VM with a port on `network`, in id order.
    pub(crate) fn hosts_using(&self, network: ObjectId) -> impl Iterator<Item = HostId> {
        let [first, last] = ID_BOUNDS.map(|id| VmKey::NetworkHost(network, HostId::from_uuid(id)));
        self.resources.vms.keys_in(first..=last).filter_map(|key| match key {
            VmKey::NetworkHost(_, host) => Some(*host),
            _ => None,
        })
    }

    /// Whether a VM of `host` is on a network that is newer than the backup which the cluster was restored from.
    pub(crate) fn uses_unknown_network(&self, host: HostId) -> bool {
        let [first, last] = ID_BOUNDS.map(|id| VmKey::HostNetwork(host, ObjectId::from_uuid(id)));
        let mut keys = self.resources.vms.keys_in(first..=last);
        keys.any(|key| matches!(key, VmKey::HostNetwork(_, id) if self.network(*id).is_none()))
    }

    /// The hosts that `host` must remove by itself from the tunnels of such networks.
    pub(crate) fn revoked_hosts_for(&self, host: HostId) -> Vec<Name> {
        let hosts = self.uses_unknown_network(host).then(|| self.hosts()).into_iter().flatten();
        hosts.filter(|it| it.is_revoked()).map(|it| it.meta.name.clone()).collect()
    }

    /// The networks on which the VMs of `host` have ports, in id order.
    pub(crate) fn networks_used_on(&self, host: HostId) -> impl Iterator<Item = &Network> {
        let [first, last] = ID_BOUNDS.map(|id| VmKey::HostNetwork(host, ObjectId::from_uuid(id)));
        self.resources.vms.keys_in(first..=last).filter_map(|key| match key {
            VmKey::HostNetwork(_, network) => self.network(*network),
            _ => None,
        })
    }

    pub(crate) fn has_ports_on(&self, host: HostId, network: ObjectId) -> bool {
        self.resources.vms.with_key(&VmKey::NetworkHost(network, host)).next().is_some()
    }

    /// Returns the part of the desired set of `host` that is reserved for the networks of its VMs.
    pub(crate) fn network_bytes(&self, host: HostId) -> ByteCount {
        ByteCount(self.networks_used_on(host).map(|network| network.reserved_bytes().0).sum())
    }

    /// Whether `host` must set up `network`. It keeps a network for as long as its VMs use it.
    pub(crate) fn gets_network(&self, host: &Host, network: &Network) -> bool {
        (host.network_report().is_some() && network.selects(host))
            || self.has_ports_on(host.meta.id, network.meta.id)
    }

    pub(crate) fn desired_networks(&self, host: &Host) -> Vec<DesiredNetwork> {
        let networks = self.networks().filter(|network| self.gets_network(host, network));
        let standby = self.sent_standby_vms(host.meta.id);
        networks.map(|network| self.desired_network(host, network, &standby)).collect()
    }

    fn desired_network(&self, host: &Host, network: &Network, standby: &[&Vm]) -> DesiredNetwork {
        let (id, spec) = (network.meta.id, &network.spec);
        // The host that cleans up after a migration no longer has the VM's ports.
        let is_local = |vm: &&Vm| {
            let migration = vm.status.migration.as_ref().filter(|it| it.phase != Phase::Cleanup);
            [vm.status.host, migration.map(|it| it.peer)].contains(&Some(host.meta.id))
        };
        let (mut remote_ports, mut peers, mut forwards) = (Vec::new(), Vec::new(), Vec::new());
        if spec.link.spans_hosts() && self.has_ports_on(host.meta.id, id) {
            for vm in self.vms_on_network(id, None).filter(|vm| !is_local(vm)) {
                remote_ports.extend(vm.ports_on(id).map(|port| RemotePort {
                    vm: vm.meta.name.clone(),
                    project: vm.meta.project.clone(),
                    mac: port.mac,
                    addresses: port.addresses.clone(),
                }));
            }
            peers = self.network_ledger.peers.get(&id).cloned().unwrap_or_default();
            peers.retain(|peer| Some(*peer) != host.vxlan_endpoint());
        }
        let tunnel = spec.encryption.as_ref().map(|encryption| {
            let mesh = self.network_ledger.meshes.get(&id).cloned().unwrap_or_default();
            peers = mesh.vxlan_peers(encryption, host.meta.id);
            mesh.tunnel(encryption, host.meta.id)
        });
        for forward in &spec.forwards {
            let PortForward { protocol, host_port, port, .. } = *forward;
            let vm = self.resources.vms.by_name(forward.project.as_str(), &forward.vm);
            // The agent forwards to a standby VM only once it has taken the VM over.
            let is_served =
                |vm: &&Vm| is_local(vm) || standby.iter().any(|it| it.meta.id == vm.meta.id);
            let Some((vm, nic)) =
                vm.filter(is_served).and_then(|vm| Some((vm, vm.ports_on(id).next()?)))
            else {
                continue;
            };
            for &address in &nic.addresses {
                let mut forward =
                    DesiredForward { protocol, host_port, address, port, snat: false };
                // A security group must see the real client, unless it lets in any.
                forward.snat =
                    self.has_earlier_route(vm, nic, address) && self.admits_anyone(vm, &forward);
                forwards.push(forward);
            }
        }
        DesiredNetwork {
            id,
            number: network.status.number,
            name: network.meta.name.clone(),
            link: spec.link.clone(),
            mtu: spec.effective_mtu(),
            subnets: network.desired_subnets(),
            dhcp: spec.serves_dhcp(),
            dns_servers: spec.dns_servers.clone(),
            domain: spec.effective_domain(),
            remote_ports,
            peers,
            tunnel,
            forwards,
        }
    }

    /// Returns the hubs of `network` in the order of its spec, as far as they exist and it selects them.
    pub(crate) fn overlay_hubs<'a>(
        &'a self,
        network: &'a Network,
    ) -> impl Iterator<Item = &'a Host> {
        let hubs = network.spec.encryption.iter().flat_map(|it| &it.hubs);
        hubs.filter_map(|hub| self.host_by_name(&hub.host)).filter(|host| network.selects(host))
    }

    /// Describes what keeps an overlay from connecting its hosts securely.
    fn overlay_warnings(&self, network: &Network) -> Vec<String> {
        let (id, mut warnings) = (network.meta.id, Vec::new());
        let users = || self.hosts_using(id).filter_map(|it| self.host(it));
        let Some((spec, mesh)) =
            network.spec.encryption.as_ref().zip(self.network_ledger.meshes.get(&id))
        else {
            let sites = BTreeSet::from_iter(users().map(|it| it.meta.labels.value(SITE_LABEL)));
            let is_exposed = network.spec.link.is_overlay() && sites.len() > 1;
            return Vec::from_iter(
                is_exposed.then(|| "the traffic between sites is not encrypted".to_owned()),
            );
        };
        for OverlayHub { host, .. } in &spec.hubs {
            match self.overlay_hubs(network).find(|it| it.meta.name == *host) {
                None => warnings.push(format!("hub {host} is no host of this network")),
                Some(hub) if hub.is_connected() => {}
                Some(_) => warnings.push(format!("hub {host} is not connected")),
            }
        }
        let missing =
            users().filter(|host| !host.is_revoked() && mesh.node(host.meta.id).is_none());
        warnings.extend(missing.map(|host| {
            format!("host {} is cut off: it has no WireGuard key of its own", host.meta.name)
        }));
        warnings
    }

    /// Whether a NIC before `port` may give the guest its default route for the family of `address`.
    fn has_earlier_route(&self, vm: &Vm, port: &NetworkPort, address: IpAddr) -> bool {
        vm.spec.networks.iter().filter(|nic| nic.slot < Some(port.slot)).any(|nic| {
            let managed = vm.status.ports.iter().find(|other| Some(other.slot) == nic.slot);
            managed.and_then(|other| self.network(other.network)).is_none_or(
                |Network { spec, .. }| {
                    let mut gateways =
                        spec.subnets.iter().filter_map(|subnet| spec.gateway(subnet));
                    spec.subnets.is_empty() || gateways.any(|it| it.is_ipv4() == address.is_ipv4())
                },
            )
        })
    }

    /// Summarises the use and health of `network`. Visits every host of its site, or of all.
    pub fn network_status(&self, network: &Network) -> NetworkStatus {
        let id = network.meta.id;
        let mut status = NetworkStatus {
            number: network.status.number,
            vms: self.resources.vms.ids_with_key(&VmKey::Network(id)).len() as u64,
            subnets: network.spec.subnets.iter().map(|it| self.subnet_usage(network, it)).collect(),
            warnings: self.overlay_warnings(network),
            ..NetworkStatus::default()
        };
        let hosts = match network.spec.host_selector.value(SITE_LABEL) {
            Some(site) => {
                let own = self.host_ids_in_site(site).into_iter();
                let ids = BTreeSet::from_iter(own.chain(self.hosts_using(id)));
                Vec::from_iter(ids.into_iter().filter_map(|id| self.host(id)))
            }
            None => Vec::from_iter(self.hosts()),
        };
        for host in hosts.iter().filter(|it| it.is_connected() && self.gets_network(it, network)) {
            match host.network_health(id) {
                None => status.hosts_pending += 1,
                Some(NetworkHealth::Ready) => status.hosts_ready += 1,
                Some(NetworkHealth::ForwardFailed(error)) => {
                    status.hosts_ready += 1;
                    status.warnings.push(format!("host {}: {error}", host.meta.name));
                }
                Some(NetworkHealth::Failed(error)) => {
                    status.hosts_failed += 1;
                    if status.failures.len() < FAILURES_SHOWN {
                        let (host, error) = (host.meta.name.clone(), error.clone());
                        status.failures.push(NetworkFailure { host, error });
                    }
                }
            }
        }
        let selector = &network.spec.host_selector;
        if !selector.is_empty() && !hosts.iter().any(|host| network.selects(host)) {
            status.warnings.insert(0, format!("no host has the labels {selector}"));
        }
        for PortForward { protocol, host_port, project, vm, .. } in &network.spec.forwards {
            let cause = match self.resources.vms.by_name(project.as_str(), vm) {
                None => "does not exist",
                Some(vm) if vm.ports_on(id).next().is_none() => "has no NIC on this network",
                Some(_) => continue,
            };
            status.warnings.push(format!(
                "{protocol} port {host_port} is not forwarded: VM {project}/{vm} {cause}"
            ));
        }
        status.warnings.truncate(FAILURES_SHOWN);
        status
    }

    /// Describes the ports of `vm` for the API.
    pub fn port_views(&self, vm: &Vm) -> Vec<PortView> {
        let (name, project) = (&vm.meta.name, &vm.meta.project);
        let view = |port: &NetworkPort| PortView {
            slot: port.slot,
            network: port.network_name.clone(),
            mac: port.mac,
            addresses: port.addresses.clone(),
            dns_name: (self.network(port.network).filter(|it| it.spec.serves_dhcp()))
                .map(|it| format!("{name}.{project}.{}", it.spec.effective_domain())),
        };
        vm.status.ports.iter().map(view).collect()
    }
}
