//! The interface between the network reconciler and the operating system.

use std::collections::BTreeMap;

use novacron_protocol::ObjectId;
use novacron_protocol::network::DesiredNetwork;
use novacron_protocol::network::interface::{HostInterface, ObservedLink};
use novacron_protocol::network::wireguard::WireGuardKey;

use super::command::NetworkError;
use super::config::NetworkConfig;

/// Something that is wrong with one network on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkFault {
    /// VMs must not start on the network.
    Unusable(String),
    /// The network is set up, but no longer fits the host, for example because its uplink is down.
    Degraded(String),
    /// The network works, except for one of its port forwards or WireGuard peers.
    Forward(String),
}

/// The faults of the networks that have one.
pub type NetworkFaults = BTreeMap<ObjectId, NetworkFault>;

/// The host's interfaces after the last change or repair.
#[derive(Debug, Clone, Default)]
pub struct InterfaceSurvey {
    pub links: Vec<ObservedLink>,
    /// Why a bond, VLAN or bridge could not be set up.
    pub error: Option<String>,
    /// What is wrong with one that is set up.
    pub fault: Option<String>,
}

/// Sets up managed networks and the host's interfaces. All methods block.
pub trait NetworkBackend {
    /// Checks that `network` fits this host, without changing anything.
    ///
    /// # Errors
    /// For example, if the uplink is missing or a subnet overlaps a route of the host.
    fn check(&self, network: &DesiredNetwork) -> Result<(), NetworkError>;

    /// Checks that the host can change to `interfaces`, without changing anything.
    ///
    /// # Errors
    /// For example, if a NIC is missing, or guests use a bridge that would be deleted.
    fn check_interfaces(&self, interfaces: &[HostInterface]) -> Result<(), NetworkError>;

    /// Returns the state of the host's interfaces. Does no I/O.
    fn interfaces(&self) -> InterfaceSurvey;

    /// Returns the host's public key, once it has set up an encrypted overlay.
    fn wireguard_key(&self) -> Option<WireGuardKey> {
        None
    }

    /// Sets up the networks and interfaces of `config`, and removes all other managed ones. Idempotent. It may
    /// assume that nothing else has changed the host since the last call.
    fn apply(&mut self, config: &NetworkConfig) -> NetworkFaults;

    /// Like [`Self::apply`], but also undoes what other programs did to the managed networks.
    fn repair(&mut self, config: &NetworkConfig) -> NetworkFaults;
}
