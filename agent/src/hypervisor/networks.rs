//! The bridges and networks of this host, which placement checks NICs against.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::Labels;
use novacron_protocol::host::{NETWORKS_LABEL, bridge_label, network_label};
use novacron_protocol::vm::LocalName;

/// All bridges and all networks of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetworks {
    pub bridges: BTreeSet<LocalName>,
    /// Names of libvirt networks.
    pub networks: BTreeSet<LocalName>,
}

impl HostNetworks {
    /// `labels`, and one for each of these. Without any where they are more than labels may be: then
    /// nothing is known of them.
    pub fn add_to(&self, labels: Labels) -> Labels {
        let mut all: BTreeMap<String, String> = labels.clone().into();
        let bridges = self.bridges.iter().map(bridge_label);
        let networks = self.networks.iter().map(network_label);
        for label in bridges.chain(networks).chain([NETWORKS_LABEL.to_owned()]) {
            all.entry(label).or_default();
        }
        Labels::parse(all).unwrap_or(labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: impl IntoIterator<Item = String>) -> BTreeSet<LocalName> {
        names.into_iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn a_host_names_all_its_networks_or_none() {
        let own = Labels::parse(BTreeMap::from([("zone".to_owned(), "a".to_owned())])).unwrap();
        let few = HostNetworks {
            bridges: names(["br0".to_owned()]),
            networks: names(["default".to_owned()]),
        };
        let labels = few.add_to(own.clone()).to_string();
        assert_eq!(labels, "bridge/br0=,network/default=,networks/known=,zone=a");
        let many = HostNetworks { bridges: names((0..100).map(|id| format!("br{id}"))), ..few };
        assert_eq!(many.add_to(own.clone()), own);
    }
}
