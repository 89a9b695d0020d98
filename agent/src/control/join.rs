//! Joins this host to a cluster, exchanging a join token and CSR for a certificate and the member
//! list.

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join::{HostWelcome, JoinRejection, JoinRequest, JoinResponse};
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};
use novacron_protocol::{ClusterId, HostId, Name};
use novacron_transport::join::join_any;
use novacron_transport::pki::identity::IdentityError;
use novacron_transport::{Identity, JoinError, KeyRequest};

use crate::config::Config;
use crate::control::members::{MembersError, MembersFile};
use crate::files::make_dir;
use crate::host_keys::{HostKeyError, HostKeys};

/// The host's identity after a successful join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinedHost {
    pub cluster: ClusterId,
    pub host: HostId,
    pub name: Name,
}

/// Failure to join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum HostJoinError {
    #[error(
        "this host has already joined as {host}; to rejoin, create a token with `novacron \
         token create --role host --host {host}` and join with `--again`"
    )]
    Already { host: String },
    #[error("the token is for a different cluster than the one this host belongs to")]
    OtherCluster,
    #[error(
        "the token registered this host as {theirs}, but the host is already {ours}; the local \
         state is unchanged. Remove {theirs}, and create a token with `novacron token create \
         --role host --host {ours}`"
    )]
    OtherHost { ours: Peer, theirs: Peer },
    #[error(
        "the token is for a member; create a host token with `novacron token create --role host`"
    )]
    WrongRole,
    #[error("{0}")]
    Config(String),
    #[error("the cluster refused: {0}")]
    Refused(#[from] JoinRejection),
    #[error("unexpected response from the cluster")]
    WrongResponse,
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Members(#[from] MembersError),
    #[error(transparent)]
    Keys(#[from] HostKeyError),
    #[error("cannot create the data directory: {0}")]
    Io(#[from] std::io::Error),
}

/// Whether this is a first join or a rejoin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinMode {
    First,
    /// Rejoin with a token issued for this host, which keeps its id and gets a new certificate.
    Rejoin,
}

/// Joins the cluster that issued `token`. An interrupted join can be retried and reuses the host's
/// private key.
///
/// # Errors
/// If the token is not valid for this host, no control-plane member accepts it, or the host's
/// identity cannot be saved.
pub async fn join(
    config: &Config,
    token: &JoinToken,
    mode: JoinMode,
) -> Result<JoinedHost, HostJoinError> {
    if token.role != JoinRole::Host {
        return Err(HostJoinError::WrongRole);
    }
    let attempt = JoinAttempt::begin(config, token.cluster, mode)?;
    let name = config.host_name().map_err(HostJoinError::Config)?;
    let request = JoinRequest {
        token: token.id,
        secret: token.secret,
        role: JoinRole::Host,
        csr: attempt.key.csr().to_vec(),
        name: name.clone(),
        member: None,
    };
    let welcome = match join_any(token, &request).await? {
        JoinResponse::Host(welcome) if welcome.cluster == token.cluster => welcome,
        JoinResponse::Rejected(rejection) => return Err(rejection.into()),
        JoinResponse::Host(_)
        | JoinResponse::Member(_)
        | JoinResponse::Peer { .. }
        | JoinResponse::Claim(_) => {
            return Err(HostJoinError::WrongResponse);
        }
    };
    let (cluster, host) = (welcome.cluster, welcome.host);
    attempt.finish(config, welcome)?;
    Ok(JoinedHost { cluster, host, name })
}

/// The key with which this host asks to join, and the identity that it had.
pub(super) struct JoinAttempt {
    pub(super) key: KeyRequest,
    before: Option<Identity>,
    /// Whether the TPM no longer unseals the host's files.
    is_lost: bool,
}

impl JoinAttempt {
    pub(super) fn begin(
        config: &Config,
        cluster: ClusterId,
        mode: JoinMode,
    ) -> Result<Self, HostJoinError> {
        let dir = &config.data_dir;
        make_dir(dir)?;
        // The TPM may only be unavailable, so its files stay until the join has succeeded.
        let is_lost = match HostKeys::open(config) {
            Err(HostKeyError::Unseal { .. }) if mode == JoinMode::Rejoin => true,
            opened => opened.map(|_| false)?,
        };
        let before = Identity::load(dir).ok();
        check_existing_identity(before.as_ref(), cluster, mode)?;
        let key = if is_lost { KeyRequest::generate() } else { KeyRequest::load_or_generate(dir) }?;
        Ok(Self { key, before, is_lost })
    }

    /// Saves the host's new identity.
    pub(super) fn finish(self, config: &Config, welcome: HostWelcome) -> Result<(), HostJoinError> {
        let (Self { key, before, is_lost }, dir) = (self, &config.data_dir);
        let HostWelcome { host, certificate, trust, members, .. } = welcome;
        let recorded = || HostKeys::recorded_host(dir).filter(|_| is_lost).map(Peer::Host);
        let (ours, theirs) =
            (before.as_ref().map(Identity::peer).or_else(recorded), Peer::Host(host));
        if let Some(ours) = ours.filter(|ours| *ours != theirs) {
            return Err(HostJoinError::OtherHost { ours, theirs });
        }
        let mut identity = key.into_identity_with(&certificate, trust)?;
        if let Some(before) = &before {
            identity.inherit(before);
        }
        if is_lost {
            let aside = HostKeys::set_aside(dir)?;
            tracing::warn!(to = %aside.display(), "moved the files that the TPM cannot unseal");
            HostKeys::open(config)?;
        }
        // Save the identity last, because its presence marks the host as joined.
        MembersFile::create(dir, &members)?;
        Ok(identity.save(dir)?)
    }
}

/// Checks that the host's existing identity, if any, allows joining `cluster`.
fn check_existing_identity(
    before: Option<&Identity>,
    cluster: ClusterId,
    mode: JoinMode,
) -> Result<(), HostJoinError> {
    let Some(before) = before else { return Ok(()) };
    let Peer::Host(host) = before.peer() else { return Err(HostJoinError::WrongRole) };
    match mode {
        JoinMode::First => Err(HostJoinError::Already { host: host.to_string() }),
        JoinMode::Rejoin if before.cluster() != cluster => Err(HostJoinError::OtherCluster),
        JoinMode::Rejoin => Ok(()),
    }
}
