//! The network backend for Linux bridges, built on iproute2, nftables, dnsmasq and WireGuard.

mod checks;
mod dnsmasq;
mod interfaces;
mod iproute;
mod links;
mod nat;
pub(crate) mod self_test;
mod wireguard;

use std::path::Path;

use novacron_protocol::network::interface::HostInterface;
use novacron_protocol::network::wireguard::WireGuardKey;
use novacron_protocol::network::{DesiredForward, DesiredNetwork};

use super::backend::{InterfaceSurvey, NetworkBackend, NetworkFault, NetworkFaults};
use super::command::NetworkError;
use super::config::{LocalPort, NetworkConfig, bridge_name};
use super::firewall::{Firewall, FirewallError, GuestPort};
use dnsmasq::DhcpServers;
pub(super) use interfaces::existing_interfaces;
use iproute::KernelState;
use wireguard::Tunnels;

/// Sets up networks in the network namespace of the calling thread.
#[derive(Debug)]
pub struct LinuxBackend {
    firewall: Firewall,
    servers: DhcpServers,
    tunnels: Tunnels,
    /// The UDP forwards with which the tracked flows agree.
    udp_forwards: Vec<DesiredForward>,
    /// The input and result of the last complete [`Self::set_up`].
    applied: Option<(Vec<DesiredNetwork>, Vec<LocalPort>, NetworkFaults)>,
    /// The interfaces of the last [`Self::set_up`], and its result for them.
    interfaces: (Option<Vec<HostInterface>>, InterfaceSurvey),
}

impl LinuxBackend {
    /// Creates a backend that keeps the files of dnsmasq and the WireGuard key in `dir`.
    pub fn new(dir: &Path) -> Self {
        Self {
            firewall: Firewall::default(),
            servers: DhcpServers::new(dir),
            tunnels: Tunnels::new(dir),
            udp_forwards: Vec::new(),
            applied: None,
            interfaces: Default::default(),
        }
    }

    fn filter(&mut self, config: &NetworkConfig) -> Result<(), FirewallError> {
        let ports =
            config.ports.iter().map(|LocalPort { vm, project, port, allow_spoofing, .. }| {
                GuestPort { vm: *vm, project, port, allow_spoofing: *allow_spoofing }
            });
        self.firewall.apply(&config.networks, &ports.collect::<Vec<_>>(), &config.firewall)
    }

    /// Applies everything except the firewall, whose result is `filtered`.
    fn finish(
        &mut self,
        config: &NetworkConfig,
        filtered: Result<(), FirewallError>,
    ) -> NetworkFaults {
        self.applied = None;
        match self.set_up(config, filtered.map_err(|it| NetworkError::Invalid(it.to_string()))) {
            Ok(faults) => {
                self.applied =
                    Some((config.networks.clone(), config.ports.clone(), faults.clone()));
                faults
            }
            Err(error) => {
                let fault = NetworkFault::Unusable(error.to_string());
                config.networks.iter().map(|network| (network.id, fault.clone())).collect()
            }
        }
    }

    fn set_up(
        &mut self,
        config: &NetworkConfig,
        filtered: Result<(), NetworkError>,
    ) -> Result<NetworkFaults, NetworkError> {
        let mut kernel = KernelState::read()?;
        let wanted = config.interfaces.as_deref().unwrap_or_default();
        self.interfaces = (config.interfaces.clone(), interfaces::set_up(&mut kernel, wanted));
        if links::remove_stale(&kernel, config)? {
            kernel = KernelState::read()?;
        }
        self.tunnels.retain(config);
        let mut faults = NetworkFaults::new();
        let rules = filtered.and(nat::load(config, &mut faults));
        for network in &config.networks {
            let is_new = kernel.link(&bridge_name(network.number)).is_none();
            // Create no network without its rules, but let existing ones roll back.
            if is_new && rules.is_err() {
                continue;
            }
            let done = links::set_up_bridge(&kernel, config, network).and_then(|is_changed| {
                let served = self.servers.ensure(config, network, is_changed);
                let tunnel = self.tunnels.set_up(&kernel, network);
                tunnel.and_then(|()| links::set_up_uplink(&kernel, network)).and(served)
            });
            let fault = match (done, checks::check(&kernel, network)) {
                (Ok(()), Ok(())) => match self.tunnels.silent_peer(network) {
                    Some(problem) if !faults.contains_key(&network.id) => {
                        NetworkFault::Forward(problem)
                    }
                    _ => continue,
                },
                (Ok(()), Err(error)) => NetworkFault::Degraded(error.to_string()),
                (Err(_), Err(error)) | (Err(error), Ok(())) => {
                    NetworkFault::Unusable(error.to_string())
                }
            };
            faults.insert(network.id, fault);
        }
        if rules.is_ok()
            && let Err(error) = nat::redirect_flows(&kernel, config, &mut self.udp_forwards)
        {
            let fault =
                NetworkFault::Forward(format!("UDP flows keep their old destination: {error}"));
            for network in config.networks.iter().filter(|network| network.link.has_nat()) {
                faults.entry(network.id).or_insert_with(|| fault.clone());
            }
        }
        self.servers.remove_stale(config)?;
        rules.map(|()| faults)
    }
}

impl NetworkBackend for LinuxBackend {
    fn check(&self, network: &DesiredNetwork) -> Result<(), NetworkError> {
        checks::check(&KernelState::read()?, network)
    }

    fn check_interfaces(&self, interfaces: &[HostInterface]) -> Result<(), NetworkError> {
        interfaces::check(&KernelState::read()?, interfaces)
    }

    fn interfaces(&self) -> InterfaceSurvey {
        self.interfaces.1.clone()
    }

    fn wireguard_key(&self) -> Option<WireGuardKey> {
        self.tunnels.public_key()
    }

    fn apply(&mut self, config: &NetworkConfig) -> NetworkFaults {
        let filtered = self.filter(config);
        match &self.applied {
            Some((networks, ports, faults))
                if filtered.is_ok()
                    && *networks == config.networks
                    && *ports == config.ports
                    && self.interfaces.0 == config.interfaces =>
            {
                faults.clone()
            }
            _ => self.finish(config, filtered),
        }
    }

    fn repair(&mut self, config: &NetworkConfig) -> NetworkFaults {
        let filtered = self.filter(config).and(self.firewall.repair().map(drop));
        self.finish(config, filtered)
    }
}
