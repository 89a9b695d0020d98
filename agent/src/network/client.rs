//! The agent's side of the network service: sends it the desired configuration, confirms its
//! trials, and tells whether a VM's networks are ready.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use novacron_protocol::network::{DesiredNetwork, NetworkHealth, NetworkReport};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::CallRequest;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVersion};
use novacron_protocol::{MemberId, VmId};
use novacron_transport::Links;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::config::NetworkConfig;
use super::reconciler::{INTERFACE_TRIAL_TIMEOUT, ServiceStatus, TRIAL_TIMEOUT, shortened};
use super::service::{self, ServiceRequest};
use crate::hypervisor::{HypervisorError, HypervisorResult};
use crate::watched;

const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Whether a VM's networks and firewall rules are in place.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NetworkReadiness {
    Ready,
    Pending,
    Failed(String),
}

/// The event loop's handle to the task that talks to the network service.
#[derive(Debug)]
pub(crate) struct NetworkClient {
    is_enabled: bool,
    desired_tx: watch::Sender<VersionedConfig>,
    /// `None` if the service has never run on this host.
    applied_rx: watch::Receiver<Option<AppliedConfig>>,
    synced: DesiredVersion,
}

/// A configuration, and the version of the desired set that last changed it.
type VersionedConfig = (DesiredVersion, Arc<NetworkConfig>);

#[derive(Debug, PartialEq, Eq)]
struct AppliedConfig {
    version: DesiredVersion,
    /// The service's response, or why there was none.
    status: Result<ServiceStatus, String>,
}

impl NetworkClient {
    /// Creates a client for which every VM is ready, as suits hypervisors that run no guests.
    pub(crate) fn disabled() -> Self {
        let (desired_tx, applied_rx) = (watch::Sender::default(), watch::channel(None).1);
        Self { is_enabled: false, desired_tx, applied_rx, synced: DesiredVersion::default() }
    }

    /// Starts talking to the service in `data_dir`.
    pub(crate) fn enable(&mut self, data_dir: &Path, links: Arc<Links>) {
        let socket = data_dir.join(service::DIR).join(service::SOCKET);
        let initial = AppliedConfig { version: self.synced, status: Ok(Default::default()) };
        let (applied_tx, applied_rx) = watch::channel(socket.exists().then_some(initial));
        (self.is_enabled, self.applied_rx) = (true, applied_rx);
        tokio::spawn(run(socket, links, self.desired_tx.subscribe(), applied_tx));
    }

    /// Passes the journaled desired set on to the service.
    pub(crate) fn sync(&mut self, set: &DesiredSet) {
        let previous = std::mem::replace(&mut self.synced, set.version());
        if !self.is_enabled || previous == set.version() {
            return;
        }
        let config = NetworkConfig::of(set);
        if previous == DesiredVersion::default() || *self.desired_tx.borrow().1 != config {
            self.desired_tx.send_replace((set.version(), Arc::new(config)));
        }
    }

    /// Completes when [`Self::report`] may have changed.
    pub(crate) async fn changed(&mut self) {
        if self.applied_rx.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the report for the control plane, or `None` if this host has no network service.
    pub(crate) fn report(&self, has_default_bridge: bool) -> Option<Box<NetworkReport>> {
        let (applied, desired) = (self.applied_rx.borrow(), self.desired_tx.borrow());
        let status = &applied.as_ref()?.status;
        let health = |network: &DesiredNetwork| match status {
            Err(error) => Some(NetworkHealth::Failed(shortened(error))),
            Ok(status) => status.health(network.id),
        };
        let networks = desired.1.networks.iter().filter_map(|it| Some((it.id, health(it)?)));
        Some(Box::new(NetworkReport {
            endpoint: None,
            has_default_bridge,
            wireguard_key: status.as_ref().ok().and_then(|it| it.wireguard_key),
            networks: networks.collect(),
            interfaces: status.as_ref().ok().and_then(|it| it.interfaces.clone().map(Box::new)),
        }))
    }

    pub(crate) fn readiness(&self, vm: VmId) -> NetworkReadiness {
        readiness(&self.desired_tx.borrow(), self.applied_rx.borrow().as_ref(), vm)
    }

    /// Waits at most `limit` until the networks and rules that `vm` now has are in place.
    pub(crate) fn ready(
        &self,
        vm: VmId,
        limit: Duration,
    ) -> impl Future<Output = HypervisorResult<()>> + use<> {
        let (desired, mut applied_rx) = (self.desired_tx.borrow().clone(), self.applied_rx.clone());
        async move {
            let mut state = NetworkReadiness::Pending;
            let settled = applied_rx.wait_for(|applied| {
                state = readiness(&desired, applied.as_ref(), vm);
                // Waiting out a failure too lets the service recover from a restart.
                state == NetworkReadiness::Ready
            });
            drop(timeout(limit, settled).await);
            match state {
                NetworkReadiness::Ready => Ok(()),
                NetworkReadiness::Pending => {
                    Err(HypervisorError::Busy("the VM's networks are not set up yet".to_owned()))
                }
                // This needs an operator, so the request that waits for the VM must end.
                NetworkReadiness::Failed(reason) => Err(HypervisorError::Refused(reason)),
            }
        }
    }
}

fn readiness(
    (version, config): &VersionedConfig,
    applied: Option<&AppliedConfig>,
    vm: VmId,
) -> NetworkReadiness {
    for id in config.ports.iter().filter(|local| local.vm == vm).map(|local| local.port.network) {
        let error = match applied {
            None => Some("the host has no network service; start novacron-network"),
            Some(applied) if applied.version < *version => None,
            Some(AppliedConfig { status: Err(error), .. }) => Some(error.as_str()),
            Some(AppliedConfig { status: Ok(it), .. }) if it.usable.contains(&id) => continue,
            Some(AppliedConfig { status: Ok(it), .. }) => {
                // The cause names the host's interfaces and routes, which projects must not see.
                it.errors.get(&id).map(|_| "`novacron network show` gives the cause")
            }
        };
        let Some(error) = error else { return NetworkReadiness::Pending };
        let network = config.networks.iter().find(|network| network.id == id);
        let name = network.map_or_else(|| id.to_string(), |network| network.name.to_string());
        return NetworkReadiness::Failed(format!("cannot set up network {name}: {error}"));
    }
    NetworkReadiness::Ready
}

async fn run(
    socket: PathBuf,
    links: Arc<Links>,
    mut desired_rx: watch::Receiver<VersionedConfig>,
    applied_tx: watch::Sender<Option<AppliedConfig>>,
) {
    loop {
        if applied_tx.borrow().is_some() || socket.exists() {
            let (version, config) = desired_rx.borrow_and_update().clone();
            // An agent that has lost its journal must not remove the networks of running VMs.
            let status = if version == DesiredVersion::default() {
                Ok(ServiceStatus::default())
            } else {
                let request = ServiceRequest::SetDesired(Box::new(Arc::unwrap_or_clone(config)));
                service::call(&socket, &request).await
            };
            let needs_trial = status.as_ref().is_ok_and(|status| status.needs_trial);
            let is_for_interfaces = status.as_ref().is_ok_and(|it| it.is_for_interfaces);
            let status = status
                .map_err(|error| format!("the service novacron-network is unreachable: {error}"));
            watched::publish(&applied_tx, Some(AppliedConfig { version, status }));
            if needs_trial
                && matches!(Box::pin(run_trial(&socket, &links, is_for_interfaces)).await, Ok(true))
            {
                continue;
            }
        }
        if let Ok(Err(_)) = timeout(POLL_INTERVAL, desired_rx.changed()).await {
            return;
        }
    }
}

/// Has the service try one change, and confirms it if every member that responded before still
/// does. Returns false, without a trial, if no member responds.
async fn run_trial(socket: &Path, links: &Links, is_for_interfaces: bool) -> io::Result<bool> {
    let before = responsive(links).await;
    // A member on this host answers whatever becomes of the NICs.
    let is_elsewhere =
        |it: &MemberId| links.session(*it).is_some_and(|it| !is_local(it.remote_addr()));
    let are_all_here = links.members().len() == 1
        || links.addresses().iter().all(|it| it.literal().is_some_and(is_local));
    if before.is_empty() || (is_for_interfaces && !are_all_here && !before.iter().any(is_elsewhere))
    {
        return Ok(false);
    }
    let status = service::call(socket, &ServiceRequest::BeginTrial).await?;
    if status.is_for_interfaces && !is_for_interfaces && !status.needs_trial {
        // The interfaces became due meanwhile. Their trial expires, and is repeated.
        return Ok(false);
    }
    let deadline = Instant::now() + INTERFACE_TRIAL_TIMEOUT;
    while !responsive(links).await.is_superset(&before) {
        // A NIC takes a while to get its link back, and sessions may end meanwhile.
        if !is_for_interfaces || Instant::now() >= deadline {
            return Ok(true);
        }
        sleep(Duration::from_millis(500)).await;
    }
    service::call(socket, &ServiceRequest::Confirm).await?;
    Ok(true)
}

fn is_local(address: SocketAddr) -> bool {
    UdpSocket::bind((address.ip().to_canonical(), 0)).is_ok()
}

/// Returns the members with which a round trip succeeds.
async fn responsive(links: &Links) -> BTreeSet<MemberId> {
    let probes = links.sessions().into_iter().map(|(member, session)| async move {
        // Any member answers this request from its own state.
        let request = CallRequest::ExistingVms { vms: Vec::new() };
        let call = timeout(TRIAL_TIMEOUT, session.call(TrafficClass::Command, &request));
        let is_answered = matches!(call.await, Ok(Ok(_)));
        is_answered.then_some(member)
    });
    join_all(probes).await.into_iter().flatten().collect()
}
