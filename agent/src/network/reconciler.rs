//! Decides which network configuration is in effect, and rolls back changes that cut the host off.
//!
//! Ports, peers, forwards and firewall rules take effect at once. A new network or a change of its
//! link settings can affect the host's own traffic, so it is first applied as a trial, one network
//! at a time. Unless the agent confirms that it still reaches the control plane, the previous
//! settings return. Trials are not saved, so a restart also rolls them back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::ObjectId;
use novacron_protocol::limits::NETWORK_ERROR_LEN_MAX;
use novacron_protocol::network::wireguard::WireGuardKey;
use novacron_protocol::network::{DesiredNetwork, DesiredSubnet, NetworkHealth, NetworkLink};
use serde::{Deserialize, Serialize};

use super::backend::{NetworkBackend, NetworkFault, NetworkFaults};
use super::config::NetworkConfig;

/// Time in which a trial must be confirmed. It is short enough for the host to keep its lease.
pub const TRIAL_TIMEOUT: Duration = Duration::from_secs(5);
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
/// First and longest delay before a failed trial is repeated. The cause may have been an unrelated
/// outage.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(86_400));
const ROLLED_BACK: &str = "the change was rolled back, because the host could not reach the \
    control plane after it; check the uplink and the subnets";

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
    rejected: BTreeMap<ObjectId, RejectedChange>,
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
    network: ObjectId,
    settings: LinkSettings,
    deadline: Duration,
}

#[derive(Debug)]
struct RejectedChange {
    settings: LinkSettings,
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
        self.trial.take_if(|trial| settings.get(&trial.network) != Some(&trial.settings));
        self.desired = config;
        self.apply();
    }

    /// Applies the next waiting change as a trial. `clock` is read again after the change, so that
    /// a slow host still has [`TRIAL_TIMEOUT`] to confirm.
    pub fn begin_trial(&mut self, clock: impl Fn() -> Duration) {
        let now = clock();
        let Some(network) = self.next_change(now) else { return };
        let (id, settings) = (network.id, LinkSettings::of(network));
        if let Err(error) = self.backend.check(network) {
            return self.reject(now, id, settings, error.to_string(), REPAIR_INTERVAL);
        }
        self.trial = Some(Trial { network: id, settings, deadline: now });
        self.apply();
        if let Some(NetworkFault::Unusable(reason)) = self.faults.get(&id).cloned() {
            // Only a trial that cuts the host off needs a growing delay.
            self.rejected.remove(&id);
            self.roll_back(now, reason);
        } else if let Some(trial) = &mut self.trial {
            trial.deadline = clock() + TRIAL_TIMEOUT;
        }
    }

    /// Keeps the change that is on trial, if any.
    pub fn confirm(&mut self) {
        if let Some(Trial { network, settings, .. }) = self.trial.take() {
            self.rejected.remove(&network);
            self.confirmed.insert(network, settings);
        }
    }

    /// Undoes the change that is on trial, if any.
    pub fn abort_trial(&mut self, now: Duration) {
        self.roll_back(now, ROLLED_BACK.to_owned());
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
        let mut status = ServiceStatus { needs_trial, wireguard_key, ..ServiceStatus::default() };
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
        let mut config = self.desired.clone();
        config.networks.retain_mut(|network| {
            let tried = trial.filter(|it| it.network == network.id).map(|it| &it.settings);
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

    fn next_change(&self, now: Duration) -> Option<&DesiredNetwork> {
        self.desired.networks.iter().find(|network| {
            self.trial.is_none()
                && self.confirmed.get(&network.id) != Some(&LinkSettings::of(network))
                && self.rejected.get(&network.id).is_none_or(|change| change.retry_at <= now)
        })
    }

    fn roll_back(&mut self, now: Duration, reason: String) {
        let Some(Trial { network, settings, .. }) = self.trial.take() else { return };
        self.apply();
        let doubled = self.rejected.get(&network).map_or(Duration::ZERO, |it| it.delay * 2);
        self.reject(now, network, settings, reason, doubled.clamp(RETRY_DELAYS.0, RETRY_DELAYS.1));
    }

    fn reject(
        &mut self,
        now: Duration,
        network: ObjectId,
        settings: LinkSettings,
        reason: String,
        delay: Duration,
    ) {
        let change = RejectedChange { settings, reason, delay, retry_at: now + delay };
        self.rejected.insert(network, change);
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::network::NetworkPort;
    use novacron_protocol::network::wireguard::{DesiredTunnel, TunnelPeer, WireGuardKey};

    use super::*;
    use crate::network::command::NetworkError;
    use crate::network::config::LocalPort;
    use crate::testing::vm_id;

    /// Records the VLANs that are set up. VLAN 99 does not fit the host.
    #[derive(Default)]
    struct RecordingBackend(Vec<NetworkLink>);

    impl NetworkBackend for RecordingBackend {
        fn check(&self, network: &DesiredNetwork) -> Result<(), NetworkError> {
            match network.link == vlan(99) {
                true => Err(NetworkError::Invalid("in use".to_owned())),
                false => Ok(()),
            }
        }

        fn apply(&mut self, config: &NetworkConfig) -> NetworkFaults {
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
        assert_eq!(host.status(now), ServiceStatus { usable, errors, ..ServiceStatus::default() });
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
