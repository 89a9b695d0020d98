//! Rules for creating, updating and deleting managed networks.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{self, discriminant};

use novacron_protocol::limits::{DESIRED_BYTES_MAX, VNI_MAX};
use novacron_protocol::network::wireguard::OverlayEncryption;
use novacron_protocol::network::{NetworkHealth, NetworkLink, NetworkPort, NetworkSpec};
use novacron_protocol::{HostId, ObjectId, VmId};
use uuid::Uuid;

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::constraints::site::{differs_in_site, most_beside};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::Host;
use crate::resources::network::managed::{Network, default_network};
use crate::resources::vm::Vm;
use crate::store::Manifest;
use novacron_protocol::limits::MANAGED_NETWORKS_MAX;

const DEFAULT_NETWORK_ID: ObjectId =
    ObjectId::from_uuid(Uuid::from_u128(0x8000_8000_0000_0000_0100));
/// Has an address for the maximum number of VMs.
const DEFAULT_SUBNET: &str = "10.213.0.0/16";

impl Lifecycle for NetworkSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.resources.networks.check_new(new)?;
        tx.check_network(new)?;
        // After a control-plane restore, hosts can report VMs on a network that the backup lacks.
        // A new network with its name takes over their ports.
        let is_orphan = |port: &NetworkPort| port.network_name == new.name;
        let orphans = tx.resources.vms.ids_where(|vm| vm.status.ports.iter().any(is_orphan));
        let vms = || orphans.iter().filter_map(|id| tx.vm(*id));
        check_assigned(new, vms())?;
        let former = vms().flat_map(|vm| &vm.status.ports).find(|port| is_orphan(port));
        let number = tx.network_number(former.map(|port| port.number));
        let outcome = tx.create(new, format!("network {} created", new.name))?;
        tx.modify::<Self, _>(new.id, |_, status| status.number = number);
        tx.network_ledger.last_number = number;
        tx.refresh_ports(new.id, orphans);
        tx.publish_mesh(new.id);
        tx.resend_desired(tx.hosts_getting(new.id));
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &Network, new: &Manifest<Self>) -> ApplyResult {
        tx.check_network(new)?;
        tx.check_network_change(old, &new.spec)?;
        check_assigned(new, tx.vms_on_network(new.id, None))?;
        let mut hosts = tx.hosts_getting(new.id);
        let outcome = tx.replace(old, new, format!("{old} updated"));
        if guest_settings(&old.spec) != guest_settings(&new.spec) {
            let vms = tx.vms_on_network(new.id, None).map(|vm| vm.meta.id).collect();
            tx.refresh_ports(new.id, vms);
        }
        if old.spec.encryption.is_some() || new.spec.encryption.is_some() {
            tx.publish_peers(new.id);
        }
        if old.spec != new.spec {
            hosts.extend(tx.hosts_getting(new.id));
            tx.resend_desired(hosts);
        }
        Ok(outcome)
    }

    fn delete(tx: &mut Transaction<'_>, network: &Network) -> ApplyResult {
        let id = network.meta.id;
        tx.resend_desired(tx.hosts_getting(id));
        tx.network_ledger.peers.remove(&id);
        tx.network_ledger.meshes.remove(&id);
        Ok(tx.delete(network))
    }
}

impl Transaction<'_> {
    /// Checks a spec against the projects and the other networks.
    fn check_network(&self, new: &Manifest<NetworkSpec>) -> Result<(), Rejection> {
        let spec = &new.spec;
        spec.check()
            .map_err(|it| Rejection::invalid(&it.field, format!("{} {}", it.field, it.message)))?;
        for project in &spec.projects {
            self.require_project(project).map_err(|rejection| rejection.on("projects"))?;
        }
        let others = || self.networks().filter(|other| other.meta.id != new.id);
        let count = most_beside(&spec.host_selector, others().map(|it| &it.spec.host_selector));
        check_limit(count, MANAGED_NETWORKS_MAX, "networks that one site can have")?;
        for other in others() {
            let selector = &other.spec.host_selector;
            let differs = |(key, value)| selector.value(key).is_some_and(|it| it != value);
            let is_elsewhere = differs_in_site(selector, &spec.host_selector);
            if is_elsewhere && !self.is_from_0_2 {
                continue;
            }
            // A host routes all its networks in one table.
            for (at, cidr) in spec.subnets.iter().map(|subnet| subnet.cidr).enumerate() {
                if let Some(taken) = other.spec.subnets.iter().find(|it| it.cidr.overlaps(cidr)) {
                    let rejection = conflict!("subnet {cidr} overlaps {} of {other}", taken.cidr);
                    return Err(rejection.on(&format!("subnets/{at}/cidr")));
                }
            }
            if spec.host_selector.iter().any(differs) {
                continue;
            }
            if spec.link.is_physical() && spec.link == other.spec.link {
                return Err(conflict!("{other} already uses {}", spec.link).on("link"));
            }
            let taken = |one: &NetworkSpec, other: &NetworkSpec| {
                one.encryption.as_ref().map(|it| it.port).filter(|it| other.takes_udp_port(*it))
            };
            if let Some(port) = taken(spec, &other.spec).or(taken(&other.spec, spec)) {
                let rejection = conflict!("{other} already uses UDP port {port}; choose another");
                return Err(rejection.on("encryption/port"));
            }
            for (at, forward) in spec.forwards.iter().enumerate() {
                if other.spec.forwards.iter().any(|it| it.conflicts_with(forward)) {
                    let rejection =
                        conflict!("{other} already forwards port {}", forward.host_port);
                    return Err(rejection.on(&format!("forwards/{at}/host_port")));
                }
            }
        }
        Ok(())
    }

    /// Rejects the changes that would disconnect the VMs of the network.
    fn check_network_change(&self, old: &Network, new: &NetworkSpec) -> Result<(), Rejection> {
        let id = old.meta.id;
        let kind = |it: &NetworkSpec| (discriminant(&it.link), it.link.has_nat());
        let prefixes = |spec: &NetworkSpec| {
            BTreeSet::from_iter(spec.subnets.iter().map(|it| (it.cidr, spec.gateway(it))))
        };
        let is_used = self.vms_on_network(id, None).next().is_some();
        let is_placed = self.hosts_using(id).next().is_some();
        let changes = [
            (is_used && kind(&old.spec) != kind(new), "link", "type"),
            (
                is_used && self.is_from_0_2 && prefixes(&old.spec) != prefixes(new),
                "subnets",
                "prefixes or gateways",
            ),
            (is_placed && old.spec.effective_mtu() != new.effective_mtu(), "mtu", "MTU"),
            (is_placed && old.spec.dhcp != new.dhcp, "dhcp", "DHCP setting"),
        ];
        if let Some((_, field, what)) = changes.into_iter().find(|change| change.0) {
            return Err(conflict!("cannot change the {what} of {old} while VMs use it").on(field));
        }
        if is_used {
            self.check_resize(old, new).map_err(|rejection| rejection.on("subnets"))?;
        }
        let known = Vec::from_iter(old.spec.subnets.iter().flat_map(|it| &it.reservations));
        for added in new.subnets.iter().flat_map(|it| &it.reservations) {
            let is_other = |vm: &Vm| vm.meta.project != added.project || vm.meta.name != added.vm;
            if !known.contains(&added) && self.holders(id, added.address).any(is_other) {
                let rejection = conflict!("cannot reserve {}: another VM has it", added.address);
                return Err(rejection.on("subnets"));
            }
        }
        Ok(())
    }

    /// Checks that the subnets of a network with VMs change only in size, and that its hosts have room for that.
    fn check_resize(&self, old: &Network, new: &NetworkSpec) -> Result<(), Rejection> {
        let refuse = |cause: &str| {
            Err(conflict!("cannot change the subnets of {old} while VMs use it: {cause}"))
        };
        if new.subnets.len() != old.spec.subnets.len() {
            return refuse("none can be added or removed");
        }
        for was in &old.spec.subnets {
            let Some(is) = new.subnets.iter().find(|it| it.cidr.overlaps(was.cidr)) else {
                return refuse("a prefix can only grow or shrink");
            };
            let (gateway, server) = (old.spec.gateway(was), old.spec.server(was));
            if new.gateway(is) != gateway {
                let gateway = gateway.map_or("unset".to_owned(), |it| it.to_string());
                return refuse(&format!("`gateway` must stay {gateway}"));
            }
            if new.dhcp && new.server(is) != server {
                return refuse(&format!("`server` must stay {server}"));
            }
        }
        let reserved = Network { spec: new.clone(), ..old.clone() }.reserved_bytes();
        let added = reserved.saturating_sub(old.reserved_bytes());
        let hosts = self.hosts_using(old.meta.id).take_while(|_| added.0 > 0);
        let full = hosts.filter_map(|id| self.host(id)).find(|host| {
            host.status.allocated.desired_set_bytes + self.network_bytes(host.meta.id) + added
                > DESIRED_BYTES_MAX
        });
        full.map_or(Ok(()), |host| refuse(&format!("the desired-state message of {host} is full")))
    }

    /// Returns `former` if no network has it, and otherwise the next unused number.
    fn network_number(&self, former: Option<u32>) -> u32 {
        let mut used = BTreeSet::from_iter(self.networks().map(|it| it.status.number));
        former.filter(|number| !used.contains(number)).unwrap_or_else(|| {
            used.extend(self.vms().flat_map(|vm| &vm.status.ports).map(|port| port.number));
            let mut numbers = (self.network_ledger.last_number + 1..=VNI_MAX).chain(1..=VNI_MAX);
            numbers.find(|it| !used.contains(it)).expect("there are fewer ports than numbers")
        })
    }

    fn hosts_getting(&self, id: ObjectId) -> BTreeSet<HostId> {
        let gets = |host: &&Host| self.network(id).is_some_and(|it| self.gets_network(host, it));
        self.hosts().filter(gets).map(|host| host.meta.id).collect()
    }

    /// Copies the settings of network `id` into the ports of `vms`.
    fn refresh_ports(&mut self, id: ObjectId, vms: Vec<VmId>) {
        let Some(network) = self.network(id).cloned() else { return };
        for id in vms {
            let Some(mut vm) = self.vm(id).cloned() else { continue };
            let before = vm.usage();
            for port in vm.status.ports.iter_mut().filter(|it| it.network_name == network.meta.name)
            {
                *port = network.port(port.slot, port.mac, mem::take(&mut port.addresses));
            }
            let vm = vm.measured();
            for host in vm.hosts() {
                self.release(host, &before);
                self.reserve(host, &vm.usage());
            }
            self.put(vm);
            self.touch(id);
        }
    }

    /// Keeps the overlays of the VMs of `host` from returning to clear text after a restore.
    ///
    /// The hubs are not taken from the host, because a hub can read the traffic that it passes on.
    pub(crate) fn resync_overlays(
        &mut self,
        host: HostId,
        ports: &BTreeMap<ObjectId, u16>,
    ) -> ApplyResult {
        self.check_needs_resync(host)?;
        let restored_from = self.last_restore.map(|restore| restore.from);
        for (&id, &port) in ports {
            let is_plain =
                |it: &&Network| it.spec.encryption.is_none() && self.has_ports_on(host, id);
            let Some(old) = self.network(id).filter(is_plain).cloned() else { continue };
            let mut new = Manifest::from(&old);
            new.spec.mtu = Some(old.spec.effective_mtu());
            new.spec.encryption = Some(OverlayEncryption { port, hubs: Vec::new() });
            // An admin may have turned the encryption off after another host's report.
            let updated = match Some(old.meta.generation) <= restored_from {
                true => NetworkSpec::update(self, &old, &new),
                false => Err(conflict!("it was edited after the restore")),
            };
            let result = match updated {
                Ok(_) => "it stays encrypted, but you must add its hubs again".to_owned(),
                Err(rejection) => format!("it will send clear text, because {rejection}"),
            };
            let name = self.host_name(Some(host));
            let message =
                format!("{old} is encrypted on host {name}, but not in the backup; {result}");
            self.record_difference(&message);
            self.emit(EventKind::HostResynced, ResourceId::Host(host), message);
        }
        Ok(Outcome::Host(host))
    }

    /// Reacts to a new inventory. `old` is the host before the change.
    pub(crate) fn observe_networks(&mut self, old: &Host) {
        let Some(host) = self.host(old.meta.id) else { return };
        let id = host.meta.id;
        let is_reselected =
            self.networks().any(|it| self.gets_network(old, it) != self.gets_network(host, it));
        let has_moved = old.vxlan_endpoint() != host.vxlan_endpoint();
        let wants_default = host.network_report().map(|report| !report.has_default_bridge);
        let events = Vec::from_iter(self.networks().filter_map(|it| health_event(it, old, host)));
        for (kind, network, message) in events {
            self.emit(kind, ResourceId::Network(network), message);
        }
        if is_reselected {
            self.resend_desired([id]);
        }
        if has_moved {
            let used = Vec::from_iter(self.networks_used_on(id).map(|it| it.meta.id));
            used.into_iter().for_each(|network| self.publish_peers(network));
        }
        if let Some(is_wanted) = wants_default
            && !mem::replace(&mut self.network_ledger.has_seen_service, true)
            && is_wanted
        {
            let spec = NetworkSpec::new(NetworkLink::Nat, DEFAULT_SUBNET.parse().ok());
            // This fails if an administrator has already used the name or the subnet.
            let _ = NetworkSpec::create(
                self,
                &Manifest::new(DEFAULT_NETWORK_ID, default_network(), spec),
            );
        }
    }
}

/// The settings that are copied into ports and can change while the network has unplaced VMs.
fn guest_settings(spec: &NetworkSpec) -> (u16, bool) {
    (spec.effective_mtu(), spec.dhcp)
}

/// Checks that `vms` can keep their ports if their network gets the settings in `new`.
fn check_assigned<'a>(
    new: &Manifest<NetworkSpec>,
    vms: impl Iterator<Item = &'a Vm>,
) -> Result<(), Rejection> {
    let Manifest { name, spec, .. } = new;
    let ranges = Vec::from_iter(spec.subnets.iter().flat_map(|subnet| spec.assignable(subnet)));
    for vm in vms {
        if !spec.allows(&vm.meta.project) {
            let rejection = conflict!("project {} has VMs on network {name}", vm.meta.project);
            return Err(rejection.on("projects"));
        }
        let ports = vm.status.ports.iter().filter(|port| port.network_name == *name);
        for address in ports.flat_map(|port| &port.addresses) {
            if !ranges.iter().any(|range| range.contains(*address)) {
                let rejection = conflict!("network {name} must include {address}: a VM has it");
                return Err(rejection.on("subnets"));
            }
        }
    }
    Ok(())
}

fn health_event(
    network: &Network,
    old: &Host,
    new: &Host,
) -> Option<(EventKind, ObjectId, String)> {
    let id = network.meta.id;
    let had_failed = matches!(old.network_health(id), Some(NetworkHealth::Failed(_)));
    match new.network_health(id)? {
        NetworkHealth::Failed(error) if !had_failed => {
            Some((EventKind::NetworkFailed, id, format!("{new} cannot set up {network}: {error}")))
        }
        NetworkHealth::Ready | NetworkHealth::ForwardFailed(_) if had_failed => {
            Some((EventKind::NetworkRecovered, id, format!("{network} is ready on {new}")))
        }
        _ => None,
    }
}
