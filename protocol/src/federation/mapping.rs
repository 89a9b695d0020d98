//! Maps the networks and storage pools of a VM to those of another cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::types::repr::serde_as_text;
use crate::vm::{Nic, VmSpec};
use crate::{Bounded as _, LocalName, Name};

/// The name under which a NIC that names no network is mapped.
const DEFAULT_NETWORK: &str = "default";

/// Replacements for the networks and pools in a VM's spec. Names without an entry stay the same.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct VmMappings {
    /// Maps a managed network, bridge or libvirt network to one of the same kind. `default` also
    /// stands for a NIC that names none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub networks: BTreeMap<LocalName, LocalName>,
    /// Maps storage pools. `-` stands for a host's default disk location.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub pools: BTreeMap<MappedPool, MappedPool>,
}

/// A storage pool, or `None` for a host's default disk location, which is written as `-`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MappedPool(pub Option<Name>);

impl FromStr for MappedPool {
    type Err = <Name as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        (text != "-").then(|| text.parse()).transpose().map(Self)
    }
}

impl fmt::Display for MappedPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.0.as_ref().map_or("-", Name::as_str))
    }
}

serde_as_text!(MappedPool);

impl VmMappings {
    pub fn is_empty(&self) -> bool {
        self.networks.is_empty() && self.pools.is_empty()
    }

    /// Returns an error message if there are too many entries.
    pub fn error(&self) -> Option<String> {
        self.first_breach().map(|(field, message)| format!("{field} {message}"))
    }

    /// Describes the first entry that has no effect on `spec`, which suggests a typing error.
    pub fn unused(&self, spec: &VmSpec) -> Option<String> {
        for (from, to) in &self.networks {
            let Some(nic) = spec.networks.iter().find(|nic| network_of(nic) == from.as_str())
            else {
                return Some(format!("it has no NIC on network {from}"));
            };
            if !nic.is_unmanaged() && to.as_str().parse::<Name>().is_err() {
                return Some(format!("{to} is not a valid name for a managed network"));
            }
        }
        let unused = self.pools.keys().find(|pool| !uses_pool(spec, pool));
        unused.map(|pool| format!("it has no disk in pool {pool}"))
    }

    /// Names a network or pool of `spec` that would not map back, because it has no entry and another
    /// name maps to it.
    pub fn ambiguous(&self, spec: &VmSpec) -> Option<String> {
        let mut networks = self.networks.values().filter(|to| !self.networks.contains_key(*to));
        let network =
            networks.find(|to| spec.networks.iter().any(|nic| network_of(nic) == to.as_str()));
        let pool =
            self.pools.values().find(|to| !self.pools.contains_key(to) && uses_pool(spec, to));
        network.map(|it| format!("network {it}")).or(pool.map(|it| format!("pool {it}")))
    }

    /// Replaces the networks and pools in `spec`.
    pub fn apply(&self, spec: &mut VmSpec) {
        for nic in &mut spec.networks {
            let entry = self.networks.iter().find(|(from, _)| from.as_str() == network_of(nic));
            let Some((_, to)) = entry else { continue };
            if let Some(name) = nic.bridge.as_mut().or(nic.libvirt_network.as_mut()) {
                name.clone_from(to);
            } else if let Ok(name) = to.as_str().parse() {
                nic.network = Some(name);
            }
        }
        let data = spec.disks.iter_mut().map(|disk| &mut disk.pool);
        for pool in data.chain([&mut spec.root.pool]) {
            if let Some(MappedPool(to)) = self.pools.get(&MappedPool(pool.clone())) {
                pool.clone_from(to);
            }
        }
    }

    /// Returns the mappings for the opposite direction. If several names map to the same one, that
    /// one maps back to the last of them.
    #[must_use]
    pub fn inverted(&self) -> Self {
        Self {
            networks: self.networks.iter().map(|(a, b)| (b.clone(), a.clone())).collect(),
            pools: self.pools.iter().map(|(a, b)| (b.clone(), a.clone())).collect(),
        }
    }
}

fn uses_pool(spec: &VmSpec, pool: &MappedPool) -> bool {
    spec.root.pool == pool.0 || spec.disks.iter().any(|disk| disk.pool == pool.0)
}

fn network_of(nic: &Nic) -> &str {
    let unmanaged = nic.bridge.as_ref().or(nic.libvirt_network.as_ref()).map(LocalName::as_str);
    unmanaged.or(nic.network.as_ref().map(Name::as_str)).unwrap_or(DEFAULT_NETWORK)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn names_are_replaced_once_and_keep_their_kind() {
        let spec = |nics, root, data| -> VmSpec {
            let disks = json!([{"name": "data", "size": 1 << 30, "pool": data}]);
            let fields = json!({
                "cpus": 1, "memory": 1 << 30, "networks": nics, "root": {"pool": root}, "disks": disks,
            });
            from_value(fields).unwrap()
        };
        let nics = json!([{}, {"network": "lan"}, {"bridge": "br0"}, {"network": "other"}]);
        let mut vm = spec(nics, None, Some("fast"));
        let mappings: VmMappings = from_value(json!({
            "networks": {"default": "lan", "lan": "dmz", "br0": "br1"},
            "pools": {"-": "fast", "fast": "-"},
        }))
        .unwrap();
        assert_eq!(mappings.unused(&vm), None);
        mappings.apply(&mut vm);
        let nics = json!([
            {"network": "lan"}, {"network": "dmz"}, {"bridge": "br1"}, {"network": "other"},
        ]);
        assert_eq!(vm, spec(nics, Some("fast"), None));
        assert_eq!(mappings.unused(&vm).unwrap(), "it has no NIC on network br0");
    }
}
