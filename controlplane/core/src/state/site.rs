//! Sites: groups of hosts that share a fast network and copy images from each other.

use std::net::SocketAddr;

use novacron_protocol::cluster::upgrade::UpgradeNodeId;
use novacron_protocol::limits::SITE_PEERS_MAX;
use novacron_protocol::{HostId, ImageId};

use super::State;
use crate::resources::host::Host;
use crate::resources::vm::Vm;

impl State {
    /// Lists the hosts of `site` from the label index.
    pub fn site_hosts(&self, site: &str) -> impl Iterator<Item = HostId> {
        self.resources.hosts.ids_with_label("site", site).into_iter()
    }

    /// Lists the other connected hosts in the site of `host` that have a VM with `image`. Hosts
    /// with older VMs come first, because they are the most likely to have the whole image.
    /// For the package of an upgrade, lists the site's hosts that need the same package.
    pub fn site_peers(&self, host: HostId, image: ImageId) -> Vec<(HostId, SocketAddr)> {
        let Some(site) = self.host(host).and_then(Host::site) else { return Vec::new() };
        if let Some(upgrade) = self.open_upgrade()
            && let Some(index) =
                upgrade.request.packages.iter().position(|it| it.image == Some(image))
        {
            let nodes = upgrade.nodes.iter().filter(|node| {
                node.package == Some(index as u32) && node.site.as_deref() == Some(site)
            });
            let peers = nodes.filter_map(|node| match node.id {
                UpgradeNodeId::Host(id) if id != host => {
                    Some((id, self.host(id).filter(|peer| peer.is_connected())?.address()?))
                }
                _ => None,
            });
            return peers.take(SITE_PEERS_MAX).collect();
        }
        let uses_image = |vm: &&Vm| {
            vm.spec.image == Some(image) || vm.spec.cdroms.iter().any(|it| it.image == Some(image))
        };
        let mut peers: Vec<_> = self
            .hosts()
            .filter(|peer| peer.meta.id != host && peer.is_connected() && peer.site() == Some(site))
            .filter_map(|peer| {
                let vms = self.vms_on(peer.meta.id).filter(uses_image);
                Some((vms.map(|vm| vm.meta.created_at).min()?, peer.meta.id, peer.address()?))
            })
            .collect();
        peers.sort_unstable();
        peers.into_iter().take(SITE_PEERS_MAX).map(|(_, id, address)| (id, address)).collect()
    }
}

impl Host {
    /// Returns the host's site, which is its label `site`.
    pub fn site(&self) -> Option<&str> {
        self.meta.labels.value("site")
    }

    /// Returns the host's rack within its site, which is its label `rack`.
    pub fn rack(&self) -> Option<&str> {
        self.meta.labels.value("rack")
    }
}
