//! Restores administrator access through a Unix socket of the running member.
//!
//! The client sends a user name and closes its side; the member answers with one JSON value. The
//! socket grants nothing new: whoever can open it can also read the CA key in the data directory.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_controlplane_core::command::LoginCommand;
use novacron_controlplane_core::{Actor, Command, Envelope, Rejection};
use novacron_protocol::identity::audit::RequestOrigin;
use novacron_protocol::limits::NAME_LEN_MAX;
use novacron_protocol::{MemberId, Name, RequestId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::bootstrap::{self, BootstrapError};
use crate::api::BearerToken;
use crate::clock::Clock;
use crate::cluster::{ClusterError, ClusterHandle};
use crate::config::Config;
use crate::pki::AuthorityStore;

const SOCKET_FILE: &str = "recovery.sock";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Pause after a socket error, such as running out of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// The path of the new context file, or the reason for the failure.
type RecoveryResponse = Result<PathBuf, String>;

/// Error from recovering administrator access.
#[derive(Debug, thiserror::Error)]
pub enum AdminRecoveryError {
    #[error("cannot reach the member at {path}: {cause}; the member must be running")]
    Socket { path: PathBuf, cause: io::Error },
    #[error("{0}; the cluster must have quorum")]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("cannot save the new token: {0}; fix this and run the command again")]
    Save(#[from] BootstrapError),
    /// An error that the member reported.
    #[error("{0}")]
    Member(String),
}

/// Asks the member that runs in `data_dir` to create the administrator `user`, replacing any user
/// of that name. Returns the path of a CLI context file with the new token.
///
/// # Errors
/// If the member is not running, has no quorum, or cannot write the file.
pub async fn request(data_dir: &Path, user: &Name) -> Result<PathBuf, AdminRecoveryError> {
    let path = data_dir.join(SOCKET_FILE);
    match exchange(&path, user).await {
        Ok(response) => response.map_err(AdminRecoveryError::Member),
        Err(cause) => Err(AdminRecoveryError::Socket { path, cause }),
    }
}

async fn exchange(socket: &Path, user: &Name) -> io::Result<RecoveryResponse> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(user.as_str().as_bytes()).await?;
    stream.shutdown().await?;
    let mut response = Vec::new();
    timeout(RESPONSE_TIMEOUT, stream.read_to_end(&mut response)).await??;
    Ok(serde_json::from_slice(&response)?)
}

/// The member's side of [`request`].
pub(super) struct AdminRecovery {
    pub(super) config: Config,
    pub(super) member: MemberId,
    pub(super) cluster: ClusterHandle,
    pub(super) authority: AuthorityStore,
    pub(super) clock: Clock,
}

impl AdminRecovery {
    /// Starts listening. The caller must hold the Raft log's lock, because this replaces any
    /// existing socket. A failure is only logged, since the member works without the socket.
    pub(super) fn start(self) {
        let path = self.config.data_dir.join(SOCKET_FILE);
        match listen(&path) {
            Ok(listener) => {
                tokio::spawn(self.serve(listener));
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot listen for recover-admin");
            }
        }
    }

    /// Serves one request at a time, so that the context file always has the latest token.
    async fn serve(self, listener: UnixListener) {
        loop {
            if let Err(error) = self.serve_one(&listener).await {
                tracing::warn!(%error, "cannot serve a recover-admin request");
                sleep(ERROR_PAUSE).await;
            }
        }
    }

    async fn serve_one(&self, listener: &UnixListener) -> io::Result<()> {
        let (mut stream, _) = listener.accept().await?;
        // The file mode alone would not stop a client that connected before the mode was set.
        if ![0, rustix::process::geteuid().as_raw()].contains(&stream.peer_cred()?.uid()) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let mut name = String::new();
        let mut request = (&mut stream).take(NAME_LEN_MAX as u64 + 1);
        timeout(REQUEST_TIMEOUT, request.read_to_string(&mut name)).await??;
        let name = Name::try_from(name).map_err(io::Error::other)?;
        let response: RecoveryResponse = self.recover(name).await.map_err(|it| it.to_string());
        stream.write_all(&serde_json::to_vec(&response)?).await
    }

    async fn recover(&self, name: Name) -> Result<PathBuf, AdminRecoveryError> {
        let api = self.config.addresses().map_err(BootstrapError::from)?.api;
        let (admin, token) = BearerToken::for_new_admin(name.clone());
        let id = RequestId::from_uuid(Uuid::now_v7());
        let command = Command::Login(LoginCommand::RecoverAdmin(admin));
        let envelope = Envelope {
            actor: Actor::Member(self.member),
            origin: Some(RequestOrigin::new(id, None, "recover-admin", name.as_str())),
            ..Envelope::system(self.clock.timestamp(), command)
        };
        self.cluster.propose(envelope).await?.applied?;
        tracing::warn!(user = %name, "created an administrator for recover-admin");
        let authority = self.authority.current();
        Ok(bootstrap::save_admin_context(&self.config.data_dir, &api, &token, &authority)?)
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    // If a stale socket cannot be removed, `bind` reports the problem.
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}
