//! Checks that a host can connect a VM to its managed networks.
//!
//! A cloud host always passes, because a VM that is placed there gives up its ports.

use std::collections::BTreeSet;

use novacron_protocol::limits::{DESIRED_BYTES_MAX, HOSTS_PER_NETWORK_MAX};
use novacron_protocol::network::NetworkHealth;
use novacron_protocol::{ByteCount, Name};

use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

/// A reason why a host cannot connect a VM to a managed network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetworkMismatch {
    #[error("it runs no network service, which network {0} needs")]
    NoService(Name),
    #[error("it does not have network {0}")]
    Missing(Name),
    #[error("it cannot set up network {network}: {error}")]
    Failed { network: Name, error: String },
    #[error("network {0} has reached the limit of {HOSTS_PER_NETWORK_MAX} hosts with VMs")]
    HostLimit(Name),
    #[error("its desired-state message has no room for the VM and its networks")]
    DesiredSetFull,
}

/// Returns the first network of `vm` that `host` has not reported as ready.
pub(super) fn unready(vm: &Vm, host: &Host) -> Option<NetworkMismatch> {
    if host.cloud().is_some() {
        return None;
    }
    vm.status.ports.iter().find_map(|port| {
        let name = || port.network_name.clone();
        match host.network_health(port.network) {
            Some(NetworkHealth::Ready | NetworkHealth::ForwardFailed(_)) => None,
            Some(NetworkHealth::Failed(error)) => {
                Some(NetworkMismatch::Failed { network: name(), error: error.clone() })
            }
            None if host.network_report().is_none() => Some(NetworkMismatch::NoService(name())),
            None => Some(NetworkMismatch::Missing(name())),
        }
    })
}

/// Checks the selectors and limits of networks. `used` is the size of the other VMs in the desired
/// set of `host`.
pub(super) fn excess(
    state: &State,
    vm: &Vm,
    host: &Host,
    used: ByteCount,
) -> Option<NetworkMismatch> {
    if state.resources.networks.is_empty() || host.cloud().is_some() {
        return None;
    }
    let (id, mut bytes) = (host.meta.id, state.network_bytes(host.meta.id));
    let networks = BTreeSet::from_iter(vm.status.ports.iter().map(|port| port.network));
    for network in networks.into_iter().filter_map(|network| state.network(network)) {
        // A host that is no longer selected keeps the network only for its present VMs.
        if !network.selects(host) && vm.status.host != Some(id) && unready(vm, host).is_none() {
            return Some(NetworkMismatch::Missing(network.meta.name.clone()));
        }
        if state.has_ports_on(id, network.meta.id) {
            continue;
        }
        let hosts = state.hosts_using(network.meta.id);
        if network.spec.link.spans_hosts() && hosts.count() >= HOSTS_PER_NETWORK_MAX {
            return Some(NetworkMismatch::HostLimit(network.meta.name.clone()));
        }
        bytes += network.reserved_bytes();
    }
    let is_full =
        bytes > ByteCount::ZERO && used + vm.status.entry_bytes + bytes > DESIRED_BYTES_MAX;
    is_full.then_some(NetworkMismatch::DesiredSetFull)
}
