//! Unattended cluster formation, configured by the `[bootstrap]` section.
//!
//! A member with an empty data directory asks every listed member for a join token. The first
//! listed member creates the cluster instead, but only before a deadline and if all members answer
//! that they are empty too. A member that lost its data thus replaces its former self, or waits.
//!
//! Each exchange is one TCP connection. The server sends a random challenge, the client sends its
//! name and closes its side, and the server answers. Both messages are encrypted with a key derived
//! from the shared secret, and authenticate the preceding bytes so that they cannot be replayed.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use novacron_controlplane_core::command::Manifest;
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_controlplane_core::{Actor, Command, Envelope};
use novacron_daemon::Clock;
use novacron_encryption as encryption;
use novacron_protocol::identity::audit::RequestOrigin;
use novacron_protocol::identity::secret::{Secret, SymmetricKey};
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};
use novacron_protocol::{DialAddress, MemberId, Millis, Name, RequestId, TokenId};
use novacron_transport::Identity;
use novacron_transport::pki::identity::IdentityError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::bootstrap::{self, BootstrapError};
use crate::cluster::Consistency;
use crate::config::{BootstrapConfig, Config};
use crate::rpc::admission::Admission;

const SECRET_LEN_MIN: usize = 32;
const MESSAGE_BYTES_MAX: u64 = 4096;
const CONNECTIONS_MAX: usize = 32;
/// Timeout for connecting, and for receiving a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for an answer, which may need a Raft commit.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a failed join. It is long because each attempt creates a token.
const JOIN_PAUSE: Duration = Duration::from_secs(10);
const TOKEN_TTL: Millis = Millis(120_000);

type Challenge = [u8; 32];

/// Error that prevents a member from forming a cluster.
#[derive(Debug, thiserror::Error)]
pub enum FormationError {
    #[error(transparent)]
    Secret(io::Error),
    #[error("cannot listen on {addr} for `[bootstrap]`: {cause}")]
    Listen { addr: std::net::SocketAddr, cause: io::Error },
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
}

/// A member's answer to a request for a join token.
#[derive(Serialize, Deserialize)]
enum TokenAnswer {
    /// The named member belongs to no cluster.
    Empty(Name),
    Token(String),
    /// The member belongs to a cluster but cannot create a token, for the given reason.
    Unavailable(String),
}

/// Obtains this member's identity, and answers the requests of other members.
pub(super) struct Formation {
    settings: BootstrapConfig,
    name: Name,
    data_dir: PathBuf,
    running: OnceLock<(MemberId, Admission)>,
}

impl Formation {
    /// Starts answering requests. Returns `None` if `config` has no `[bootstrap]` section.
    pub(super) async fn start(config: &Config) -> Result<Option<Arc<Self>>, FormationError> {
        let Some(settings) = config.bootstrap.clone() else { return Ok(None) };
        read_key(&settings.secret_file).map_err(FormationError::Secret)?;
        let addr = settings.listen;
        let listener = TcpListener::bind(addr).await;
        let listener = listener.map_err(|cause| FormationError::Listen { addr, cause })?;
        let name = config.member_name().map_err(BootstrapError::from)?;
        let data_dir = config.data_dir.clone();
        let formation = Arc::new(Self { settings, name, data_dir, running: OnceLock::new() });
        tokio::spawn(Arc::clone(&formation).serve(listener));
        Ok(Some(formation))
    }

    /// Lets this member, which now runs as `own`, issue join tokens.
    pub(super) fn admit_with(&self, own: MemberId, admission: Admission) {
        let _ = self.running.set((own, admission));
    }

    /// Returns once the data directory holds a member, which an operator's `init`, `join` or
    /// `restore` may also have put there.
    pub(super) async fn enrol(&self, config: &Config, clock: Clock) -> Result<(), FormationError> {
        let mut logged = String::new();
        while self.is_empty() {
            let (reason, pause) = match self.survey().await {
                Ok(TokenSurvey::Token(token)) => match bootstrap::join(config, &token).await {
                    Ok(member) => {
                        tracing::info!(%member, cluster = %token.cluster, "joined the cluster");
                        break;
                    }
                    Err(error) => (format!("cannot join: {error}"), JOIN_PAUSE),
                },
                Ok(TokenSurvey::AllEmpty(names)) => {
                    let is_in_time = clock.timestamp().0 / 1000 < self.settings.create_until_unix_s;
                    match check_creation(&self.name, &names, is_in_time) {
                        Ok(()) => {
                            let name = self.settings.cluster_name.clone();
                            let cluster = bootstrap::init(config, name, &clock)?.cluster;
                            tracing::warn!(%cluster, "created a new cluster");
                            break;
                        }
                        Err(reason) => (reason.to_owned(), POLL_INTERVAL),
                    }
                }
                Err(reason) => (reason, POLL_INTERVAL),
            };
            if reason != logged {
                tracing::warn!(%reason, "waiting for a cluster");
                logged = reason;
            }
            sleep(pause).await;
        }
        Ok(())
    }

    fn is_empty(&self) -> bool {
        matches!(Identity::load(&self.data_dir), Err(IdentityError::Missing(_)))
    }

    /// Asks the members in order until one sends a token. The error lists those that are not known
    /// to be empty.
    async fn survey(&self) -> Result<TokenSurvey, String> {
        let (mut empty, mut failures) = (Vec::new(), Vec::new());
        for member in &self.settings.members {
            match ask(member, &self.settings.secret_file, &self.name).await {
                Ok(TokenAnswer::Token(text)) => {
                    let token = text.parse().map_err(|error| format!("{member}: {error}"))?;
                    return Ok(TokenSurvey::Token(token));
                }
                Ok(TokenAnswer::Empty(name)) => empty.push(name),
                Ok(TokenAnswer::Unavailable(reason)) => {
                    failures.push(format!("{member} belongs to a cluster: {reason}"));
                }
                Err(error) => failures.push(format!("cannot ask {member}: {error}")),
            }
        }
        if failures.is_empty() {
            Ok(TokenSurvey::AllEmpty(empty))
        } else {
            Err(failures.join("; "))
        }
    }

    async fn serve(self: Arc<Self>, listener: TcpListener) {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let formation = Arc::clone(&self);
            tokio::spawn(async move {
                if let Err(error) = formation.serve_one(stream).await {
                    tracing::debug!(%from, %error, "cannot serve a bootstrap request");
                }
                drop(slot);
            });
        }
    }

    async fn serve_one(&self, mut stream: TcpStream) -> io::Result<()> {
        let challenge: Challenge = rand::random();
        stream.write_all(&challenge).await?;
        let request = timeout(REQUEST_TIMEOUT, receive(&mut stream)).await??;
        let key = read_key(&self.settings.secret_file)?;
        let name: Name = open(&key, &challenge, &request)?;
        let answer = match self.running.get() {
            Some((own, admission)) => issue_token(*own, admission, &name)
                .await
                .map_or_else(TokenAnswer::Unavailable, |it| TokenAnswer::Token(it.to_string())),
            None if self.is_empty() => TokenAnswer::Empty(self.name.clone()),
            None => TokenAnswer::Unavailable("it is starting".to_owned()),
        };
        stream.write_all(&seal(&key, &request, &answer)?).await
    }
}

/// The combined answers of the members.
enum TokenSurvey {
    Token(JoinToken),
    /// The names of all members, in the configured order.
    AllEmpty(Vec<Name>),
}

/// Decides whether member `own` creates the cluster, given that all members, `names`, are empty.
fn check_creation(own: &Name, names: &[Name], is_in_time: bool) -> Result<(), &'static str> {
    // With a stale DNS record, an empty member could answer in place of one that has data.
    if names.iter().collect::<BTreeSet<_>>().len() != names.len() {
        return Err("two entries of `bootstrap.members` lead to members of the same name");
    }
    if names.first() != Some(own) {
        return Err("no member has data, and only the first may create the cluster");
    }
    if !is_in_time {
        return Err("no member has data, and `bootstrap.create_until_unix_s` has passed; run \
                    `novacron-controlplane restore` here, or `init` for a new cluster");
    }
    Ok(())
}

/// Creates a single-use token for the member `name`, which replaces a lost member of that name.
async fn issue_token(own: MemberId, via: &Admission, name: &Name) -> Result<JoinToken, String> {
    let view = via.cluster.read(Consistency::Linearizable).await;
    let state = view.map_err(|error| error.to_string())?.state;
    let address = state.member(own).ok_or("it has not caught up")?.spec.addresses.cluster.clone();
    let old = state.members().find(|it| it.meta.name == *name);
    let replaces = old.map(|it| it.meta.id);
    if replaces == Some(own) {
        return Err(format!("it is named {name} too"));
    }
    if old.is_some_and(|it| {
        it.status.role == MemberRole::Voter && it.status.unreachable_since.is_none()
    }) {
        return Err(format!("a member named {name} is still reachable"));
    }
    let (id, secret) = (TokenId::from_uuid(Uuid::now_v7()), Secret(rand::random()));
    let (role, now) = (JoinRole::Member, via.clock.timestamp());
    let expires_at = now + TOKEN_TTL;
    let spec = TokenSpec { replaces, ..TokenSpec::new(role, secret.digest(), expires_at, 1) };
    let request = RequestId::from_uuid(Uuid::now_v7());
    let envelope = Envelope {
        actor: Actor::Member(own),
        origin: Some(RequestOrigin::new(request, None, "bootstrap", name.as_str())),
        ..Envelope::system(now, Command::create(Manifest::unnamed(id, spec)))
    };
    let written = via.cluster.propose(envelope).await.map_err(|error| error.to_string())?;
    written.applied.map_err(|rejection| rejection.to_string())?;
    let authority = via.authority.current();
    let (cluster, ca_fingerprint) = (authority.cluster(), authority.fingerprint());
    Ok(JoinToken { cluster, role, id, secret, ca_fingerprint, members: vec![address] })
}

async fn ask(member: &DialAddress, secret_file: &Path, name: &Name) -> io::Result<TokenAnswer> {
    let key = read_key(secret_file)?;
    let mut stream = timeout(REQUEST_TIMEOUT, TcpStream::connect(member.to_string())).await??;
    let mut challenge = Challenge::default();
    timeout(REQUEST_TIMEOUT, stream.read_exact(&mut challenge)).await??;
    let request = seal(&key, &challenge, name)?;
    stream.write_all(&request).await?;
    stream.shutdown().await?;
    open(&key, &request, &timeout(ANSWER_TIMEOUT, receive(&mut stream)).await??)
}

async fn receive(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(bytes)
}

fn seal(key: &SymmetricKey, previous: &[u8], message: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok(encryption::encrypt(key, previous, &serde_json::to_vec(message)?))
}

fn open<T: DeserializeOwned>(key: &SymmetricKey, previous: &[u8], bytes: &[u8]) -> io::Result<T> {
    let plain = encryption::decrypt(key, previous, bytes)
        .ok_or_else(|| io::Error::other("authentication failed; do the secrets differ?"))?;
    Ok(serde_json::from_slice(&plain)?)
}

/// Derives the key from the secret. The file is read for each exchange, so that the secret can
/// change without a restart.
fn read_key(path: &Path) -> io::Result<SymmetricKey> {
    let failed = |cause: String| {
        io::Error::other(format!("cannot use the bootstrap secret {}: {cause}", path.display()))
    };
    let bytes = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
    let secret = bytes.trim_ascii();
    if secret.len() < SECRET_LEN_MIN {
        return Err(failed(format!("it must have at least {SECRET_LEN_MIN} random characters")));
    }
    Ok(SymmetricKey(blake3::derive_key("novacron member bootstrap v1", secret)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_of_distinct_members_creates_the_cluster_and_only_in_time() {
        let creates = |names: [&str; 3], is_in_time| {
            let names = names.map(|name| name.parse::<Name>().unwrap());
            check_creation(&"a".parse().unwrap(), &names, is_in_time).is_ok()
        };
        assert!(creates(["a", "b", "c"], true));
        assert!(!creates(["a", "b", "c"], false));
        assert!(!creates(["b", "a", "c"], true));
        assert!(!creates(["a", "b", "b"], true));
    }

    #[test]
    fn short_secret_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("{}\n", "x".repeat(SECRET_LEN_MIN - 1))).unwrap();
        assert!(read_key(file.path()).is_err());
    }
}
