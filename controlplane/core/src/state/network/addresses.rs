//! Chooses the networks and addresses of a VM's NICs.
//!
//! Addresses are stored only in the VMs that have them and found through an index, so deleting a VM
//! frees its addresses. Raft applies commands one at a time, so no two VMs get the same one.

use std::iter::successors;
use std::net::IpAddr;

use novacron_protocol::ObjectId;
use novacron_protocol::limits::PORTS_PER_NETWORK_MAX;
use novacron_protocol::network::address::offset;
use novacron_protocol::network::status::SubnetUsage;
use novacron_protocol::network::{AddressRange, AddressReservation, NetworkPort, Subnet};
use novacron_protocol::vm::{Nic, VmSpec};

use crate::rejection::{Rejection, RejectionCode};
use crate::resources::network::managed::{Network, default_network};
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;
use crate::store::DEFAULT_PROJECT;

/// The first bytes of the MAC addresses of the bridges that hosts create.
const BRIDGE_MAC_PREFIX: [u8; 3] = [0x02, 0x4e, 0x43];

impl State {
    /// Returns the ports for the normalized spec of `vm`. `old` is the VM before an edit; its NICs
    /// keep their addresses unless they request others.
    pub(crate) fn plan_ports(
        &self,
        vm: &Vm,
        old: Option<&Vm>,
    ) -> Result<Vec<NetworkPort>, Rejection> {
        if self.is_on_cloud_host(vm) {
            return Ok(Vec::new());
        }
        let mut planner = PortPlanner { state: self, vm, old, ports: Vec::new() };
        for (at, nic) in vm.spec.networks.iter().enumerate() {
            let port = planner.plan(at, nic).map_err(|mut rejection| {
                let field = rejection.field.take().unwrap_or_else(|| "network".to_owned());
                rejection.on(&format!("networks/{at}/{field}"))
            })?;
            planner.ports.extend(port);
        }
        Ok(planner.ports)
    }

    /// Whether `new` adds a chosen MAC address to a bridge or VLAN network. It could be that of a
    /// machine outside the cluster, such as the router.
    pub fn adds_external_mac(&self, old: Option<&VmSpec>, new: &VmSpec) -> bool {
        new.networks.iter().filter(|nic| nic.mac.is_some() && !nic.is_unmanaged()).any(|nic| {
            let name = nic.network.clone().unwrap_or_else(default_network);
            let network = self.resources.networks.by_name(DEFAULT_PROJECT, &name);
            let mut old_nics = old.iter().flat_map(|old| &old.networks);
            network.is_some_and(|it| it.spec.link.is_physical())
                && !old_nics.any(|old| old.mac == nic.mac && old.has_same_network(nic))
        })
    }

    /// The VMs that have `address`. There can be two only after a control-plane restore.
    pub(crate) fn holders(&self, network: ObjectId, address: IpAddr) -> impl Iterator<Item = &Vm> {
        self.resources.vms.with_key(&VmKey::Address(network, address))
    }

    /// The assigned addresses of `network` within `range`, in ascending order.
    fn assigned(
        &self,
        network: ObjectId,
        range: AddressRange,
    ) -> impl DoubleEndedIterator<Item = IpAddr> {
        let keys = VmKey::Address(network, range.first)..=VmKey::Address(network, range.last);
        self.resources.vms.keys_in(keys).filter_map(|key| match key {
            VmKey::Address(_, address) => Some(*address),
            _ => None,
        })
    }

    /// The addresses within `range` that no VM has, in ascending order.
    fn unassigned(&self, network: ObjectId, range: AddressRange) -> impl Iterator<Item = IpAddr> {
        let mut assigned = self.assigned(network, range).peekable();
        successors(Some(range.first), move |it| (*it < range.last).then(|| offset(*it, 1)))
            .filter(move |address| assigned.next_if_eq(address).is_none())
    }

    pub(super) fn subnet_usage(&self, network: &Network, subnet: &Subnet) -> SubnetUsage {
        let sizes = network.spec.assignable(subnet).into_iter().map(AddressRange::count);
        SubnetUsage {
            cidr: subnet.cidr,
            assigned: self.assigned(network.meta.id, subnet.cidr.usable()).count() as u64,
            size: sizes.fold(0, u64::saturating_add).try_into().unwrap_or(u32::MAX),
        }
    }
}

/// Plans the ports of one VM. Its errors never name a VM, which may belong to another project.
struct PortPlanner<'a> {
    state: &'a State,
    vm: &'a Vm,
    old: Option<&'a Vm>,
    /// The ports planned so far.
    ports: Vec<NetworkPort>,
}

impl PortPlanner<'_> {
    fn plan(&self, at: usize, nic: &Nic) -> Result<Option<NetworkPort>, Rejection> {
        let Some(slot) = nic.slot.filter(|_| !nic.is_unmanaged()) else { return Ok(None) };
        let mac = nic.mac_address(self.vm.meta.id, at);
        if mac.octets().starts_with(&BRIDGE_MAC_PREFIX) {
            return Err(Rejection::invalid("mac", format!("{mac} is reserved for hosts")));
        }
        if self.ports.iter().any(|port| port.mac == mac) {
            return Err(Rejection::invalid("mac", "another NIC already uses this MAC address"));
        }
        let name = nic.network.clone().unwrap_or_else(default_network);
        let mut old_ports = self.old.iter().flat_map(|old| &old.status.ports);
        let kept = old_ports.find(|port| port.slot == slot && port.network_name == name);
        let is_enough = |it: &&NetworkPort| nic.addresses.iter().all(|a| it.addresses.contains(a));
        if let Some(port) = kept.filter(is_enough) {
            return Ok(Some(NetworkPort { mac, ..port.clone() }));
        }
        let network = self.state.resources.networks.by_name(DEFAULT_PROJECT, &name);
        // A NIC that is older than the default network stays on its host's default bridge.
        let mut old_nics = self.old.iter().flat_map(|old| &old.spec.networks);
        let is_older = old_nics.any(|old| old.slot == nic.slot && old.has_same_network(nic));
        if nic.network.is_none() && nic.addresses.is_empty() && (network.is_none() || is_older) {
            return Ok(None);
        }
        let project = &self.vm.meta.project;
        let network = network.filter(|it| it.spec.allows(project)).ok_or_else(|| {
            Rejection::invalid("network", format!("project {project} has no network {name}"))
        })?;
        if kept.is_none() {
            self.check_port_count(network)?;
        }
        let addresses = self.addresses(network, nic, kept.map_or(&[], |port| &port.addresses))?;
        Ok(Some(network.port(slot, mac, addresses)))
    }

    fn check_port_count(&self, network: &Network) -> Result<(), Rejection> {
        let id = network.meta.id;
        let vms = self.state.resources.vms.with_key(&VmKey::Network(id));
        let ports = vms.flat_map(|vm| &vm.status.ports).chain(&self.ports);
        if network.spec.link.spans_hosts()
            && ports.filter(|port| port.network == id).count() >= PORTS_PER_NETWORK_MAX
        {
            let message =
                format!("{network} has reached the limit of {PORTS_PER_NETWORK_MAX} NICs");
            return Err(Rejection::new(RejectionCode::LimitReached, message));
        }
        Ok(())
    }

    /// Returns one address per subnet, IPv4 first. `kept` are the NIC's present addresses.
    fn addresses(
        &self,
        network: &Network,
        nic: &Nic,
        kept: &[IpAddr],
    ) -> Result<Vec<IpAddr>, Rejection> {
        for address in nic.addresses.iter().filter(|address| !kept.contains(address)) {
            self.check_request(network, *address)?;
        }
        let mut addresses = Vec::new();
        for subnet in &network.spec.subnets {
            let known = nic.addresses.iter().chain(kept).find(|it| subnet.cidr.contains(**it));
            let Some(address) = known.copied().or_else(|| self.choose(network, subnet)) else {
                return Err(conflict!(
                    "{network} has no free address in {}; delete a VM or use another network",
                    subnet.cidr
                ));
            };
            addresses.push(address);
        }
        addresses.sort_unstable();
        Ok(addresses)
    }

    fn check_request(&self, network: &Network, address: IpAddr) -> Result<(), Rejection> {
        let spec = &network.spec;
        if !spec.subnets.iter().flat_map(|it| spec.assignable(it)).any(|it| it.contains(address)) {
            let message = format!("{address} is not an address that {network} gives to VMs");
            return Err(Rejection::invalid("addresses", message));
        }
        let mut reservations = spec.subnets.iter().flat_map(|subnet| &subnet.reservations);
        if reservations.any(|it| it.address == address && !self.owns(it)) {
            return Err(conflict!("{address} is reserved for another VM").on("addresses"));
        }
        match self.is_free(network, address) {
            true => Ok(()),
            false => Err(conflict!("{address} is in use on {network}").on("addresses")),
        }
    }

    /// Chooses the VM's reserved address, or else the one after the highest assigned address. Gaps
    /// are filled last, because finding one takes a scan.
    fn choose(&self, network: &Network, subnet: &Subnet) -> Option<IpAddr> {
        let (id, ranges) = (network.meta.id, network.spec.assignable(subnet));
        let is_reserved = |it: &IpAddr| subnet.reservations.iter().any(|r| r.address == *it);
        let is_requested =
            |it: &IpAddr| self.vm.spec.networks.iter().any(|nic| nic.addresses.contains(it));
        let highest = self.state.assigned(id, subnet.cidr.usable()).rfind(|it| !is_reserved(it));
        let highest = highest.unwrap_or(subnet.cidr.network());
        let above = (ranges.iter().filter(|range| range.last > highest))
            .map(|range| AddressRange { first: range.first.max(highest), ..*range });
        let unassigned =
            above.chain(ranges.iter().copied()).flat_map(|range| self.state.unassigned(id, range));
        let own = subnet.reservations.iter().filter(|it| self.owns(it)).map(|it| it.address);
        own.chain(unassigned.filter(|address| !is_reserved(address)))
            .find(|address| self.is_free(network, *address) && !is_requested(address))
    }

    fn owns(&self, reservation: &AddressReservation) -> bool {
        reservation.project == self.vm.meta.project && reservation.vm == self.vm.meta.name
    }

    fn is_free(&self, network: &Network, address: IpAddr) -> bool {
        // A VM may take back an address that it only holds for its standby host.
        let is_own_former = |holder: &Vm| {
            holder.meta.id == self.vm.meta.id
                && !holder.status.ports.iter().any(|port| port.addresses.contains(&address))
        };
        self.state.holders(network.meta.id, address).all(is_own_former)
            && !self.ports.iter().any(|port| port.addresses.contains(&address))
    }
}
