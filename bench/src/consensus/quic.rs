//! Benchmark client that sends writes to the Raft leader over QUIC with mutual TLS. It uses the
//! internal protocol by which followers forward writes to the leader.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use novacron_controlplane::cluster::forward::Forwarder;
use novacron_controlplane::cluster::fresh_key;
use novacron_controlplane_core::command::HostCommand;
use novacron_controlplane_core::outcome::{self, ApplyResult};
use novacron_controlplane_core::{Actor, Command, Envelope};
use novacron_protocol::wire::call::ProposalResult;
use novacron_protocol::{HostId, MemberId, Timestamp};
use novacron_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, Identity, IdentityStore, KeyRequest,
};
use tokio::sync::Mutex;

/// Number of clients multiplexed on one connection.
pub(super) const CLIENTS_PER_SESSION: usize = 64;
/// Member id that the benchmark client presents. No real member of the cluster has this id.
const OWN_ID: MemberId = MemberId(900);
const CERTIFICATE_TTL: Duration = Duration::from_secs(24 * 3600);

/// Opens QUIC sessions to the leader, authenticating as a control-plane member.
pub(crate) struct Dialer {
    identity: Arc<IdentityStore>,
    host: HostId,
    sessions: Mutex<Vec<(Endpoint, Forwarder)>>,
}

impl Dialer {
    /// Issues a member certificate from the cluster CA in the data directory `data`.
    pub(crate) fn new(data: &Path, host: HostId) -> Result<Self> {
        let authority = ClusterAuthority::load(data).context("load the cluster's authority")?;
        let request = KeyRequest::generate()?;
        let certificate = authority.sign_member(request.csr(), OWN_ID, &[], CERTIFICATE_TTL)?;
        let identity: Identity = request.into_identity(&certificate, authority.certificate())?;
        Ok(Self { identity: IdentityStore::new(identity), host, sessions: Mutex::default() })
    }

    /// Creates the benchmark client with index `number`. Each group of `CLIENTS_PER_SESSION`
    /// clients shares one QUIC connection.
    pub(crate) async fn client(&self, address: SocketAddr, number: usize) -> Result<Quic> {
        let mut sessions = self.sessions.lock().await;
        let at = number / CLIENTS_PER_SESSION;
        if number == 0 {
            sessions.clear();
        }
        if sessions.len() <= at {
            let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
            let options = EndpointOptions::default();
            let endpoint = Endpoint::bind(listen, Arc::clone(&self.identity), options)?;
            let session = endpoint.connect(address, None).await.context("dial the leader")?;
            sessions.push((endpoint, Forwarder::new(session)));
        }
        let (endpoint, leader) = sessions[at].clone();
        Ok(Quic { leader, host: self.host, _endpoint: endpoint })
    }
}

/// Benchmark client on a shared QUIC session.
#[derive(Clone)]
pub(crate) struct Quic {
    leader: Forwarder,
    host: HostId,
    /// Held because dropping the endpoint closes the session.
    _endpoint: Endpoint,
}

impl Quic {
    pub(crate) async fn write(&self, value: &str) -> Result<()> {
        self.propose(Command::Host(HostCommand::Cordon {
            host: self.host,
            reason: value.to_owned(),
        }))
        .await
        .map(drop)
    }

    /// Proposes `command` and returns the state machine's result.
    pub(crate) async fn propose(&self, command: Command) -> Result<ApplyResult> {
        // The timestamp is a placeholder, because the leader sets each command's time.
        let envelope =
            Envelope::from_actor(Timestamp(0), Actor::Member(OWN_ID), command).once(fresh_key());
        match self.leader.propose(envelope.encode()?).await? {
            ProposalResult::Applied { outcome, .. } => Ok(outcome::decode_applied(&outcome)?),
            ProposalResult::Rejected(rejection) => {
                bail!("leader rejected the proposal: {rejection}")
            }
        }
    }
}
