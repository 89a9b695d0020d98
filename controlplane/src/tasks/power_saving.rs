//! Shuts down the empty hosts that are not needed, and switches them on again through their BMCs.

use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::Envelope;
use novacron_controlplane_core::command::HostCommand;
use novacron_controlplane_core::controllers::power_saving::{
    PowerSavingController, PowerStep, is_unneeded,
};
use novacron_controlplane_core::outcome::Rejection;
use novacron_controlplane_core::resources::host::{Host, HostBmc, POWER_SAVING_CORDON};
use novacron_controlplane_core::state::sealed::SealPurpose;
use novacron_daemon::Clock;
use novacron_protocol::HostId;
use novacron_protocol::power::{BmcAccess, BmcPassword, HostPower, PowerAction};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;

use super::{LeaderTask, TaskRuns};
use crate::cluster::{ClusterError, ClusterHandle};
use crate::peers::{PeerError, PeerSessions};
use crate::secrets::{Keyring, KeyringError};

const TICK: Duration = Duration::from_secs(3);

/// The background task that saves power.
#[derive(Debug)]
pub struct PowerSaver {
    pub cluster: ClusterHandle,
    pub peers: PeerSessions,
    pub keyring: Keyring,
    pub clock: Clock,
}

#[derive(Debug, thiserror::Error)]
enum PowerError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Agent(#[from] CallRejection),
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("no other host of its site is connected")]
    NoPeer,
    #[error("its BMC does not say that it is on")]
    NotOn,
}

impl LeaderTask for PowerSaver {
    const NAME: &str = "power-saving";

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut controller = PowerSavingController::default();
        loop {
            let steps = controller.reconcile(&self.cluster.state(), self.clock.timestamp());
            let steps = steps.into_iter().map(|(host, step)| Box::pin(self.take(host, step)));
            runs.record(join_all(steps).await.into_iter().collect::<Result<(), String>>());
            tokio::time::sleep(TICK).await;
        }
    }
}

impl PowerSaver {
    async fn take(&self, host: HostId, step: PowerStep) -> Result<(), String> {
        let (action, result) = match step {
            PowerStep::PowerOff => ("power off", self.power_off(host).await),
            PowerStep::PowerOn => ("power on", self.power_on(host).await),
            PowerStep::Resume => ("uncordon", self.resume(host).await),
        };
        result.map_err(|error| {
            tracing::warn!(%host, %error, "cannot {action} an empty host");
            format!("cannot {action} host {host}: {error}")
        })
    }

    async fn power_off(&self, host: HostId) -> Result<(), PowerError> {
        // Without a working BMC, nothing could switch the host on again.
        self.expect_on(host, None).await?;
        if !self.is_unneeded_and(host, Host::is_schedulable) {
            return Ok(());
        }
        self.propose(HostCommand::Cordon { host, reason: POWER_SAVING_CORDON.to_owned() }).await?;
        // A VM may have been placed there just before the cordon.
        if !self.is_unneeded_and(host, Host::is_saving_power) {
            return self.resume(host).await;
        }
        // Without an answer the host may be going down. If it is not, the controller resumes it later.
        if let CallResponse::Rejected(refusal) = self.call(host, &CallRequest::ShutDownHost).await?
        {
            self.resume(host).await?;
            return Err(refusal.into());
        }
        Ok(())
    }

    async fn power_on(&self, host: HostId) -> Result<(), PowerError> {
        let action = PowerAction::On;
        self.propose(HostCommand::RequestPower { host, action, force: false }).await?;
        self.expect_on(host, Some(action)).await
    }

    /// Uncordons the host, unless an operator has replaced the cordon.
    async fn resume(&self, host: HostId) -> Result<(), PowerError> {
        let is_ours = self.cluster.state().host(host).is_some_and(Host::is_saving_power);
        if is_ours { self.propose(HostCommand::Uncordon { host }).await } else { Ok(()) }
    }

    fn is_unneeded_and(&self, host: HostId, condition: fn(&Host) -> bool) -> bool {
        let state = self.cluster.state();
        state.host(host).is_some_and(|host| condition(host) && is_unneeded(&state, host))
    }

    /// Has a peer apply `action`, if any, through the BMC of `host`, which must then say "on".
    async fn expect_on(&self, host: HostId, action: Option<PowerAction>) -> Result<(), PowerError> {
        let (via, HostBmc { settings, password }) = self.route_to_bmc(host)?;
        let password = BmcPassword(self.keyring.open_text(SealPurpose::Bmc, &password).await?);
        let bmc = Box::new(BmcAccess { settings, password });
        match self.call(via, &CallRequest::Power { bmc, action }).await? {
            CallResponse::Power(HostPower::On) => Ok(()),
            CallResponse::Rejected(refusal) => Err(refusal.into()),
            _ => Err(PowerError::NotOn),
        }
    }

    fn route_to_bmc(&self, host: HostId) -> Result<(HostId, HostBmc), PowerError> {
        let state = self.cluster.state();
        let host = state.host(host).ok_or(PowerError::NoPeer)?;
        let bmc = host.require_bmc()?.clone();
        let via = state.bmc_clients(host).find(|it| !it.is_saving_power()).map(|it| it.meta.id);
        Ok((via.ok_or(PowerError::NoPeer)?, bmc))
    }

    async fn call(&self, host: HostId, request: &CallRequest) -> Result<CallResponse, PeerError> {
        Ok(Box::pin(self.peers.call(Peer::Host(host), TrafficClass::Command, request)).await?.0)
    }

    /// Returns once this member has applied the command.
    async fn propose(&self, command: HostCommand) -> Result<(), PowerError> {
        let envelope = Envelope::system(self.clock.timestamp(), command.into());
        let written = Box::pin(self.cluster.propose(envelope)).await?;
        self.cluster.state_after(written.index).await?;
        written.applied?;
        Ok(())
    }
}
