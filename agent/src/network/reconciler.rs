//! Decides which network configuration is in effect, and rolls back changes that cut the host off.
//!
//! Ports, peers, forwards and firewall rules take effect at once. A new network or a change of its
//! link settings can affect the host's own traffic, so it is first applied as a trial, one network
//! at a time, as is a change of the host's bonds, VLANs and bridges.
//! Unless the agent confirms that it still reaches the control plane, the previous
//! settings return. Trials are not saved, so a restart also rolls them back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::ObjectId;
use novacron_protocol::limits::NETWORK_ERROR_LEN_MAX;
use novacron_protocol::network::interface::{HostInterface, InterfaceReport};
use novacron_protocol::network::wireguard::WireGuardKey;
use novacron_protocol::network::{DesiredNetwork, DesiredSubnet, NetworkHealth, NetworkLink};
use serde::{Deserialize, Serialize};

use super::backend::{InterfaceSurvey, NetworkBackend, NetworkFault, NetworkFaults};
use super::config::NetworkConfig;

/// Time in which a trial must be confirmed. It is short enough for the host to keep its lease.
pub const TRIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for the host's interfaces, whose NICs and switch ports may have to negotiate again.
pub const INTERFACE_TRIAL_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
/// First and longest delay before a failed trial is repeated. The cause may have been an unrelated
/// outage.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(86_400));
const ROLLED_BACK: &str = "the change was rolled back, because the host could not reach the \
    control plane after it; check the uplink and the subnets";
const INTERFACES_ROLLED_BACK: &str = "the change was rolled back, because the host could not reach \
    the control plane after it; check the ports, the cables and the switch";
const LEASE_AT_RISK: &str = "the change could interrupt the network and so stop the host's HA VMs; \
    it follows once the host is drained, or after `novacron ha disarm`";

/// The state of the host's networks, as the service reports it to the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// The networks on which VMs may start.
    pub usable: BTreeSet<ObjectId>,
    /// The networks that do not work as specified, with the cause.
    pub errors: BTreeMap<ObjectId, String>,
    /// The networks that lack a port forward or a WireGuard peer, with the cause.
    #[serde(default)]
    pub forward_errors: BTreeMap<ObjectId, String>,
    /// Whether a change is waiting for its trial.
    pub needs_trial: bool,
    #[serde(default)]
    pub wireguard_key: Option<WireGuardKey>,
    #[serde(default)]
    pub interfaces: Option<InterfaceReport>,
    /// Whether the current trial, or else the next one, is for the host's interfaces.
    #[serde(default)]
    pub is_for_interfaces: bool,
}

impl ServiceStatus {
    /// Returns what to report about `network`, or `None` while it is being set up.
    pub(super) fn health(&self, network: ObjectId) -> Option<NetworkHealth> {
        if let Some(error) = self.errors.get(&network) {
            return Some(NetworkHealth::Failed(shortened(error)));
        }
        self.usable.contains(&network).then(|| match self.forward_errors.get(&network) {
            Some(error) => NetworkHealth::ForwardFailed(shortened(error)),
            None => NetworkHealth::Ready,
        })
    }
}

/// Cuts `error` to the length that a report allows.
pub(super) fn shortened(error: &str) -> String {
    let end = (0..=NETWORK_ERROR_LEN_MAX).rfind(|at| error.is_char_boundary(*at));
    error[..end.unwrap_or(0)].to_owned()
}

/// Applies the desired configuration through a backend. All times count from boot.
#[derive(Debug)]
pub struct NetworkReconciler<B> {
    backend: B,
    desired: NetworkConfig,
    confirmed: BTreeMap<ObjectId, LinkSettings>,
    trial: Option<Trial>,
    rejected: BTreeMap<ObjectId, RejectedChange<LinkSettings>>,
    confirmed_interfaces: Vec<HostInterface>,
    rejected_interfaces: Option<RejectedChange<Vec<HostInterface>>>,
    faults: NetworkFaults,
    next_repair: Duration,
}

/// The settings of a network that need a trial.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LinkSettings {
    link: NetworkLink,
    mtu: u16,
    subnets: Vec<DesiredSubnet>,
    dhcp: bool,
}

#[derive(Debug)]
struct Trial {
    change: TrialChange,
    deadline: Duration,
}

#[derive(Debug, Clone)]
enum TrialChange {
    Network(ObjectId, LinkSettings),
    Interfaces(Vec<HostInterface>),
}

#[derive(Debug)]
struct RejectedChange<T> {
    settings: T,
    reason: String,
    delay: Duration,
    retry_at: Duration,
}

impl LinkSettings {
    fn of(network: &DesiredNetwork) -> Self {
        let (link, subnets) = (network.link.clone(), network.subnets.clone());
        Self { link, mtu: network.mtu, subnets, dhcp: network.dhcp }
    }
}

impl<B: NetworkBackend> NetworkReconciler<B> {
    /// Applies `saved`, an earlier result of [`Self::confirmed_config`].
    pub fn start(now: Duration, mut backend: B, saved: NetworkConfig) -> Self {
        Self {
            faults: backend.apply(&saved),
            backend,
            confirmed: saved.networks.iter().map(|it| (it.id, LinkSettings::of(it))).collect(),
            confirmed_interfaces: saved.interfaces.clone().unwrap_or_default(),
            rejected_interfaces: None,
            desired: saved,
            trial: None,
            rejected: BTreeMap::new(),
            next_repair: now + REPAIR_INTERVAL,
        }
    }

    /// Applies the parts of `config` that need no trial.
    pub fn set_desired(&mut self, mut config: NetworkConfig) {
        // A control plane that was restored from a backup may not know a network that VMs use.
        for old in &self.desired.networks {
            let is_listed = config.networks.iter().any(|it| it.id == old.id);
            if !is_listed && config.ports_on(old).next().is_some() {
                config.networks.retain(|it| it.number != old.number);
                let mut kept = old.clone();
                if let Some(tunnel) = &mut kept.tunnel {
                    tunnel.peers.retain(|peer| !config.revoked_hosts.contains(&peer.host));
                }
                config.networks.push(kept);
            }
        }
        if config == self.desired {
            return;
        }
        let settings: BTreeMap<_, _> =
            config.networks.iter().map(|it| (it.id, LinkSettings::of(it))).collect();
        self.confirmed.retain(|id, _| settings.contains_key(id));
        self.rejected.retain(|id, change| settings.get(id) == Some(&change.settings));
        self.rejected_interfaces.take_if(|it| config.interfaces.as_ref() != Some(&it.settings));
        self.trial.take_if(|trial| match &trial.change {
            TrialChange::Network(id, tried) => settings.get(id) != Some(tried),
            TrialChange::Interfaces(tried) => config.interfaces.as_ref() != Some(tried),
        });
        self.desired = config;
        self.apply();
    }

    /// Applies the next waiting change as a trial. `clock` is read again after the change, so that
    /// a slow host still has [`TRIAL_TIMEOUT`] to confirm.
    pub fn begin_trial(&mut self, clock: impl Fn() -> Duration) {
        let now = clock();
        let Some(change) = self.next_change(now) else { return };
        if let Err(reason) = self.check(&change) {
            return self.reject(now, change, reason, REPAIR_INTERVAL);
        }
        self.trial = Some(Trial { change: change.clone(), deadline: now });
        self.apply();
        let (error, timeout) = match &change {
            TrialChange::Network(id, _) => match self.faults.get(id) {
                Some(NetworkFault::Unusable(reason)) => {
                    // Only a trial that cuts the host off needs a growing delay.
                    self.rejected.remove(id);
                    (Some(reason.clone()), TRIAL_TIMEOUT)
                }
                _ => (None, TRIAL_TIMEOUT),
            },
            TrialChange::Interfaces(_) => {
                (self.backend.interfaces().error, INTERFACE_TRIAL_TIMEOUT)
            }
        };
        match error {
            Some(reason) => self.roll_back(now, reason),
            None => self.trial = Some(Trial { change, deadline: clock() + timeout }),
        }
    }

    fn check(&self, change: &TrialChange) -> Result<(), String> {
        let checked = match change {
            TrialChange::Network(id, _) => self
                .desired
                .networks
                .iter()
                .filter(|it| it.id == *id)
                .try_for_each(|it| self.backend.check(it)),
            TrialChange::Interfaces(_) if self.desired.needs_lease => {
                return Err(LEASE_AT_RISK.to_owned());
            }
            TrialChange::Interfaces(interfaces) => self.backend.check_interfaces(interfaces),
        };
        checked.map_err(|error| error.to_string())
    }

    /// Keeps the change that is on trial, if any.
    pub fn confirm(&mut self) {
        match self.trial.take().map(|it| it.change) {
            Some(TrialChange::Network(network, settings)) => {
                self.rejected.remove(&network);
                self.confirmed.insert(network, settings);
            }
            Some(TrialChange::Interfaces(interfaces)) => {
                (self.confirmed_interfaces, self.rejected_interfaces) = (interfaces, None);
            }
            None => {}
        }
    }

    /// Undoes the change that is on trial, if any.
    pub fn abort_trial(&mut self, now: Duration) {
        let reason = if self.is_trying_interfaces() { INTERFACES_ROLLED_BACK } else { ROLLED_BACK };
        self.roll_back(now, reason.to_owned());
    }

    fn is_trying_interfaces(&self) -> bool {
        matches!(self.trial, Some(Trial { change: TrialChange::Interfaces(_), .. }))
    }

    /// Returns when to call [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Duration {
        self.trial.as_ref().map_or(self.next_repair, |trial| trial.deadline)
    }

    /// Rolls back an expired trial, or repairs the networks.
    pub fn handle_timeout(&mut self, now: Duration) {
        if now < self.poll_timeout() {
            return;
        }
        match self.trial {
            Some(_) => self.abort_trial(now),
            None => self.faults = self.backend.repair(&self.confirmed_config()),
        }
        self.next_repair = now + REPAIR_INTERVAL;
    }

    pub fn status(&self, now: Duration) -> ServiceStatus {
        let needs_trial = self.next_change(now).is_some();
        let wireguard_key = self.backend.wireguard_key();
        let mut status = ServiceStatus {
            needs_trial,
            wireguard_key,
            interfaces: Some(self.interface_report()),
            is_for_interfaces: self.is_trying_interfaces()
                || matches!(self.next_change(now), Some(TrialChange::Interfaces(_))),
            ..ServiceStatus::default()
        };
        for network in &self.desired.networks {
            let fault = self.faults.get(&network.id);
            // VMs can use the previous uplink and size of a subnet, but their ports assume the rest.
            let is_resized = |(old, new): (&DesiredSubnet, &DesiredSubnet)| {
                old.cidr.overlaps(new.cidr) && old.gateway == new.gateway
            };
            let fits = |it: &LinkSettings| {
                it.mtu == network.mtu
                    && it.subnets.len() == network.subnets.len()
                    && it.subnets.iter().zip(&network.subnets).all(is_resized)
            };
            if self.confirmed.get(&network.id).is_some_and(fits)
                && !matches!(fault, Some(NetworkFault::Unusable(_)))
            {
                status.usable.insert(network.id);
            }
            let fault = match fault {
                Some(NetworkFault::Unusable(it) | NetworkFault::Degraded(it)) => Some(it),
                Some(NetworkFault::Forward(it)) => {
                    status.forward_errors.insert(network.id, it.clone());
                    None
                }
                None => None,
            };
            if let Some(reason) = self.rejected.get(&network.id).map(|it| &it.reason).or(fault) {
                status.errors.insert(network.id, reason.clone());
            }
        }
        status
    }

    /// Returns the configuration to apply at the next start.
    pub fn confirmed_config(&self) -> NetworkConfig {
        self.config_with(None)
    }

    fn config_with(&self, trial: Option<&Trial>) -> NetworkConfig {
        let (mut config, change) = (self.desired.clone(), trial.map(|it| &it.change));
        config.interfaces = match change {
            Some(TrialChange::Interfaces(tried)) => Some(tried.clone()),
            _ => Some(self.confirmed_interfaces.clone()).filter(|it| !it.is_empty()),
        };
        config.networks.retain_mut(|network| {
            let tried = match change {
                Some(TrialChange::Network(id, settings)) if *id == network.id => Some(settings),
                _ => None,
            };
            let Some(settings) = tried.or(self.confirmed.get(&network.id)) else { return false };
            let LinkSettings { link, mtu, subnets, dhcp } = settings.clone();
            (network.link, network.mtu, network.subnets, network.dhcp) = (link, mtu, subnets, dhcp);
            true
        });
        let ids: BTreeSet<ObjectId> = config.networks.iter().map(|it| it.id).collect();
        config.ports.retain(|local| ids.contains(&local.port.network));
        config
    }

    fn apply(&mut self) {
        self.faults = self.backend.apply(&self.config_with(self.trial.as_ref()));
    }

    /// Interfaces come first, because a network may need them.
    fn next_change(&self, now: Duration) -> Option<TrialChange> {
        let interfaces = self.desired.interfaces.as_ref().filter(|it| {
            **it != self.confirmed_interfaces
                && self.rejected_interfaces.as_ref().is_none_or(|change| change.retry_at <= now)
        });
        let network = self.desired.networks.iter().find(|network| {
            self.confirmed.get(&network.id) != Some(&LinkSettings::of(network))
                && self.rejected.get(&network.id).is_none_or(|change| change.retry_at <= now)
        });
        (interfaces.cloned().map(TrialChange::Interfaces))
            .or(network.map(|it| TrialChange::Network(it.id, LinkSettings::of(it))))
            .filter(|_| self.trial.is_none())
    }

    fn roll_back(&mut self, now: Duration, reason: String) {
        let Some(Trial { change, .. }) = self.trial.take() else { return };
        self.apply();
        let delay = match &change {
            TrialChange::Network(id, _) => self.rejected.get(id).map(|it| it.delay),
            TrialChange::Interfaces(_) => self.rejected_interfaces.as_ref().map(|it| it.delay),
        };
        let doubled = delay.unwrap_or_default() * 2;
        self.reject(now, change, reason, doubled.clamp(RETRY_DELAYS.0, RETRY_DELAYS.1));
    }

    fn reject(&mut self, now: Duration, change: TrialChange, reason: String, delay: Duration) {
        let retry_at = now + delay;
        match change {
            TrialChange::Network(id, settings) => {
                self.rejected.insert(id, RejectedChange { settings, reason, delay, retry_at });
            }
            TrialChange::Interfaces(settings) => {
                self.rejected_interfaces =
                    Some(RejectedChange { settings, reason, delay, retry_at });
            }
        }
    }

    fn interface_report(&self) -> InterfaceReport {
        let InterfaceSurvey { links, error, fault } = self.backend.interfaces();
        let rejected = self.rejected_interfaces.as_ref();
        InterfaceReport {
            links,
            applied: self.confirmed_interfaces.clone(),
            fault: error
                .or(fault)
                .filter(|_| !self.is_trying_interfaces())
                .as_deref()
                .map(shortened),
            rejected: rejected.map(|it| (it.settings.clone(), shortened(&it.reason))),
        }
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::network::NetworkPort;
    use novacron_protocol::network::interface::InterfaceLink;
    use novacron_protocol::network::wireguard::{DesiredTunnel, TunnelPeer, WireGuardKey};

    use super::*;
    use crate::network::command::NetworkError;
    use crate::network::config::LocalPort;
    use crate::testing::vm_id;

    /// Records the VLANs and interfaces that are set up. VLAN 99 does not fit the host.
    #[derive(Default)]
    struct RecordingBackend(Vec<NetworkLink>, Option<Vec<HostInterface>>);

    impl NetworkBackend for RecordingBackend {
        fn check(&self, network: &DesiredNetwork) -> Result<(), NetworkError> {
            match network.link == vlan(99) {
                true => Err(NetworkError::Invalid("in use".to_owned())),
                false => Ok(()),
            }
        }

        fn check_interfaces(&self, _: &[HostInterface]) -> Result<(), NetworkError> {
            Ok(())
        }

        fn interfaces(&self) -> InterfaceSurvey {
            InterfaceSurvey::default()
        }

        fn apply(&mut self, config: &NetworkConfig) -> NetworkFaults {
            self.1.clone_from(&config.interfaces);
            self.0 = config.networks.iter().map(|it| it.link.clone()).collect();
            NetworkFaults::new()
        }

        fn repair(&mut self, config: &NetworkConfig) -> NetworkFaults {
            self.apply(config)
        }
    }

    const START: Duration = Duration::ZERO;

    fn vlan(vlan: u16) -> NetworkLink {
        NetworkLink::Vlan { uplink: "eth0".parse().unwrap(), vlan }
    }

    fn id(number: u32) -> ObjectId {
        ObjectId::from_uuid(uuid::Uuid::from_u128(number.into()))
    }

    fn config(vlans: &[u16]) -> NetworkConfig {
        let networks = vlans.iter().zip(1..).map(|(tag, number)| DesiredNetwork {
            id: id(number),
            number,
            name: "lan".parse().unwrap(),
            link: vlan(*tag),
            mtu: 1500,
            subnets: Vec::new(),
            dhcp: false,
            dns_servers: Vec::new(),
            domain: "internal".parse().unwrap(),
            remote_ports: Vec::new(),
            peers: Vec::new(),
            tunnel: None,
            forwards: Vec::new(),
        });
        NetworkConfig { networks: networks.collect(), ..NetworkConfig::default() }
    }

    fn trying(saved: &[u16], desired: &[u16]) -> NetworkReconciler<RecordingBackend> {
        let mut host = NetworkReconciler::start(START, RecordingBackend::default(), config(saved));
        host.set_desired(config(desired));
        host.begin_trial(|| START);
        host
    }

    #[test]
    fn revoked_host_leaves_the_tunnel_of_a_network_that_a_restore_forgot() {
        let peer = |name: &str| TunnelPeer {
            host: name.parse().unwrap(),
            key: WireGuardKey([1; 32]),
            endpoint: None,
            keep_alive: false,
            addresses: Vec::new(),
        };
        let mut saved = config(&[10]);
        saved.networks[0].tunnel =
            Some(DesiredTunnel { port: 1, address: None, peers: vec![peer("h2"), peer("h3")] });
        let name = saved.networks[0].name.clone();
        let port = NetworkPort {
            slot: 0,
            network: id(1),
            network_name: name.clone(),
            number: 1,
            mtu: 1500,
            mac: "52:54:00:00:00:01".parse().unwrap(),
            addresses: Vec::new(),
            static_config: None,
        };
        saved.ports.push(LocalPort {
            vm: vm_id(1),
            project: name.clone(),
            name,
            allow_spoofing: false,
            port,
        });
        let mut host = NetworkReconciler::start(START, RecordingBackend::default(), saved.clone());
        let revoked_hosts = vec![peer("h2").host];
        host.set_desired(NetworkConfig { networks: Vec::new(), revoked_hosts, ..saved });
        assert_eq!(
            host.confirmed_config().networks[0].tunnel.as_ref().unwrap().peers,
            [peer("h3")]
        );
    }

    #[test]
    fn interfaces_wait_for_leased_vms_and_outlast_a_restore_that_forgot_them() {
        let link = InterfaceLink::Bridge { port: None };
        let name = "br0".parse().unwrap();
        let interfaces = Some(vec![HostInterface { name, link, mtu: None, addresses: Vec::new() }]);
        let with = |needs_lease| NetworkConfig {
            interfaces: interfaces.clone(),
            needs_lease,
            ..config(&[])
        };
        let mut host = trying(&[], &[]);
        host.set_desired(with(true));
        host.begin_trial(|| START);
        let report = host.interface_report();
        assert_eq!(report.state(interfaces.as_deref()).1, Some(LEASE_AT_RISK));
        assert_eq!(host.backend.1, None);

        host.set_desired(with(false));
        host.begin_trial(|| REPAIR_INTERVAL);
        assert_eq!((&host.backend.1, host.confirmed_config().interfaces), (&interfaces, None));
        host.confirm();
        host.set_desired(config(&[10]));
        assert_eq!([&host.backend.1, &host.confirmed_config().interfaces], [&interfaces; 2]);
    }

    #[test]
    fn a_new_network_is_usable_and_saved_only_once_confirmed() {
        let mut host = trying(&[], &[10]);
        assert_eq!(host.backend.0, [vlan(10)]);
        assert_eq!((host.status(START).usable.len(), host.confirmed_config()), (0, config(&[])));
        host.confirm();
        assert_eq!((host.status(START).usable.len(), host.confirmed_config()), (1, config(&[10])));
    }

    #[test]
    fn an_unconfirmed_change_rolls_back_without_blocking_other_networks() {
        let mut host = trying(&[10], &[11, 20]);
        assert_eq!(host.backend.0, [vlan(11)]);
        let now = host.poll_timeout();
        host.handle_timeout(now);
        // A late confirmation has no effect.
        host.confirm();
        host.begin_trial(|| now);
        host.confirm();
        assert_eq!(host.backend.0, [vlan(10), vlan(20)]);
        let errors = [(id(1), ROLLED_BACK.to_owned())].into();
        let usable = [id(1), id(2)].into();
        let interfaces = Some(InterfaceReport::default());
        assert_eq!(
            host.status(now),
            ServiceStatus { usable, errors, interfaces, ..ServiceStatus::default() }
        );
        assert!(host.status(now + RETRY_DELAYS.0).needs_trial);
    }

    #[test]
    fn vms_can_start_while_the_growth_of_their_subnet_is_pending() {
        let with_subnet = |cidr: &str| {
            let (mut config, server) = (config(&[10]), [10, 1, 0, 254].into());
            config.networks[0].subnets =
                vec![DesiredSubnet { cidr: cidr.parse().unwrap(), gateway: None, server }];
            config
        };
        let mut host = NetworkReconciler::start(
            START,
            RecordingBackend::default(),
            with_subnet("10.1.0.0/24"),
        );
        for (cidr, usable) in [("10.1.0.0/22", 1), ("10.2.0.0/24", 0)] {
            host.set_desired(with_subnet(cidr));
            assert_eq!(host.status(START).usable.len(), usable);
        }
    }

    #[test]
    fn a_failed_forward_leaves_the_network_ready() {
        let mut host = trying(&[10], &[10]);
        host.faults.insert(id(1), NetworkFault::Forward("port 22".to_owned()));
        let health = host.status(START).health(id(1));
        assert_eq!(health, Some(NetworkHealth::ForwardFailed("port 22".to_owned())));
        host.faults.insert(id(1), NetworkFault::Degraded("down".to_owned()));
        assert_eq!(
            host.status(START).health(id(1)),
            Some(NetworkHealth::Failed("down".to_owned()))
        );
    }

    #[test]
    fn a_change_that_does_not_fit_is_reported_until_it_is_corrected() {
        let mut host = trying(&[10], &[99]);
        assert_eq!(host.backend.0, [vlan(10)]);
        assert_eq!(host.status(START).errors[&id(1)], "in use");
        host.set_desired(config(&[11]));
        assert!(host.status(START).errors.is_empty() && host.status(START).needs_trial);
    }
}
