//! Keeps the [`Mesh`] of each encrypted overlay in step with its VMs, its hubs and their hosts.

use std::collections::BTreeSet;
use std::sync::Arc;

use novacron_protocol::network::wireguard::OverlayEncryption;
use novacron_protocol::site::SITE_LABEL;
use novacron_protocol::{HostId, ObjectId};

use crate::apply::transaction::Transaction;
use crate::resources::ResourceId;
use crate::resources::host::Host;
use crate::resources::network::managed::Network;
use crate::resources::network::mesh::{Mesh, MeshNode};

impl Transaction<'_> {
    /// Updates the meshes that the hosts which the command changed are in, or belong in.
    pub(super) fn follow_mesh_hosts(&mut self) {
        let hosts = Vec::from_iter(self.changed.iter().filter_map(|id| match id {
            ResourceId::Host(id) => Some(*id),
            _ => None,
        }));
        let concerns = |id: ObjectId, mesh: &Mesh, host: HostId| {
            let encryption = self.network(id).and_then(|it| it.spec.encryption.as_ref());
            let mut hubs = encryption.into_iter().flat_map(|it| &it.hubs);
            mesh.node(host).is_some()
                || self.has_ports_on(host, id)
                || self.host(host).is_some_and(|host| hubs.any(|it| it.host == host.meta.name))
        };
        let meshes = self.network_ledger.meshes.iter();
        let affected = meshes.filter(|(id, it)| hosts.iter().any(|host| concerns(**id, it, *host)));
        for id in Vec::from_iter(affected.map(|(id, _)| *id)) {
            self.publish_mesh(id);
        }
    }

    /// Updates the mesh of network `id`, and tells its old and new hosts if it has changed.
    pub(super) fn publish_mesh(&mut self, id: ObjectId) {
        let old = self.network_ledger.meshes.get(&id).cloned();
        let new = self.network(id).and_then(|network| {
            let (spec, old) = (network.spec.encryption.as_ref()?, old.clone().unwrap_or_default());
            Some(Arc::new(self.next_mesh(network, spec, &old)))
        });
        if old == new {
            return;
        }
        let nodes = old.iter().chain(&new).flat_map(|mesh| &mesh.nodes);
        self.resend_desired(BTreeSet::from_iter(nodes.map(|node| node.host)));
        match new {
            Some(new) => self.network_ledger.meshes.insert(id, new),
            None => self.network_ledger.meshes.remove(&id),
        };
    }

    fn next_mesh(&self, network: &Network, spec: &OverlayEncryption, old: &Mesh) -> Mesh {
        let hubs = Vec::from_iter(self.overlay_hubs(network));
        let users = BTreeSet::from_iter(self.hosts_using(network.meta.id));
        let ids = users.iter().copied().chain(hubs.iter().map(|host| host.meta.id));
        let mut hosts =
            Vec::from_iter(BTreeSet::from_iter(ids).iter().filter_map(|it| self.host(*it)));
        // While a host's network service restarts, it reports no key, but its tunnels keep working.
        let key = |host: &Host| {
            let reported = host.network_report().and_then(|report| report.wireguard_key);
            reported.or_else(|| Some(old.node(host.meta.id)?.key))
        };
        // Public keys are no secret. A host that reports another's must not displace it.
        hosts.sort_by_key(|host| old.node(host.meta.id).map(|node| node.key) != key(host));
        let taken = BTreeSet::from_iter(old.nodes.iter().map(|node| node.slot));
        let (mut free, mut keys) = ((1..).filter(|slot| !taken.contains(slot)), BTreeSet::new());
        let node = |host: &Host| {
            let (id, name) = (host.meta.id, &host.meta.name);
            let hub = spec.hubs.iter().find(|hub| hub.host == *name && network.selects(host));
            Some(MeshNode {
                host: id,
                name: name.clone(),
                site: host.meta.labels.value(SITE_LABEL).map(str::to_owned),
                key: key(host).filter(|key| keys.insert(*key))?,
                address: host.vxlan_endpoint()?,
                slot: old.node(id).map(|node| node.slot).or_else(|| free.next())?,
                hub_address: hub.map(|hub| hub.address),
                has_ports: users.contains(&id),
            })
        };
        let mut nodes =
            Vec::from_iter(hosts.into_iter().filter(|it| !it.is_revoked()).filter_map(node));
        nodes.sort_by_key(|node| node.slot);
        // A change of hub interrupts the traffic briefly, so the active one stays while it works.
        let usable = hubs.iter().filter(|hub| nodes.iter().any(|node| node.host == hub.meta.id));
        let best =
            usable.min_by_key(|hub| (!hub.is_connected(), Some(hub.meta.id) != old.active_hub));
        Mesh { active_hub: best.map(|hub| hub.meta.id), nodes }
    }
}
