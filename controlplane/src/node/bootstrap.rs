//! Initialises a member's data directory, for a new cluster or by joining an existing one.
//!
//! The identity file is written last. A directory without it is incomplete and can be overwritten.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use novacron_atomic_file::Fsync;
use novacron_controlplane_core::command::NewUser;
use novacron_controlplane_core::command::{ClusterCommand, Manifest};
use novacron_controlplane_core::resources::member::MemberSpec;
use novacron_controlplane_core::{Envelope, State};
use novacron_daemon::Clock;
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::limits::MEMBERS_MAX;
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join::{JoinRejection, JoinRequest, JoinResponse, MemberAddress};
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};
use novacron_protocol::{ClusterId, DialAddress, LogIndex, MemberId, Name, Term};
use novacron_transport::pki::authority::{AuthorityError, key_digest};
use novacron_transport::pki::identity::IdentityError;
use novacron_transport::{ClusterAuthority, Identity, JoinError, KeyRequest};
use uuid::Uuid;

use crate::api::auth::bearer::BearerToken;
use crate::audit::AuditArchive;
use crate::config::{Config, MemberConfigError};
use crate::raft::{HardState, SegmentStore, StoreError, StoredSnapshot};

/// Raft log index of the command that initialises a cluster. The first member's log starts with a
/// snapshot at this index.
const FIRST_INDEX: LogIndex = LogIndex(1);
const FIRST_TERM: Term = Term(1);
/// Format version of the contacts file, which lists the members to dial at startup.
const CONTACTS_FORMAT: u16 = 1;

/// Error from initialising or joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("{0} already contains a member; use another data_dir, or remove it to start over")]
    Exists(PathBuf),
    #[error("{path}: {source}")]
    File { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Config(#[from] MemberConfigError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error("the cluster rejected the join: {0}")]
    Refused(#[from] JoinRejection),
    #[error("{0}")]
    Unexpected(String),
}

/// Result of [`init`].
#[derive(Debug)]
pub struct NewCluster {
    pub cluster: ClusterId,
    /// The admin's token, shown once.
    pub admin: BearerToken,
    /// Path of the CLI context file that contains the admin token.
    pub context: PathBuf,
}

/// Creates a new cluster, with its first member's data in `config.data_dir`.
///
/// # Errors
/// If the directory already contains a member or cannot be written.
pub fn init(config: &Config, name: Name, clock: &Clock) -> Result<NewCluster, BootstrapError> {
    init_with_version(config, name, clock, SUPPORTED.newest)
}

/// Like [`init`], with the cluster version that an older release would choose.
///
/// # Errors
/// As for [`init`].
pub fn init_with_version(
    config: &Config,
    name: Name,
    clock: &Clock,
    version: Version,
) -> Result<NewCluster, BootstrapError> {
    let dir = prepare(&config.data_dir)?;
    let cluster = ClusterId::from_uuid(Uuid::now_v7());
    let first = FirstMember::new(config, ClusterAuthority::create(cluster)?, MemberId(1), "admin")?;
    let (member, admin) = (first.member.clone(), first.admin.clone());
    let command = ClusterCommand::Initialise { cluster, name, member, admin }.into();
    let envelope = Envelope { version, ..Envelope::system(clock.timestamp(), command) };
    let mut state = State::default();
    state.apply(FIRST_INDEX, &envelope).map_err(unexpected)?;
    let context = first.save(&dir, &state, FIRST_TERM)?;
    Ok(NewCluster { cluster, admin: first.token, context })
}

/// Credentials of the first member and the admin of a new or restored cluster.
pub(crate) struct FirstMember {
    pub(crate) member: Manifest<MemberSpec>,
    pub(crate) admin: NewUser,
    token: BearerToken,
    authority: ClusterAuthority,
    identity: Identity,
}

impl FirstMember {
    /// Generates a certificate for member `id` and a token for the user named `admin`.
    pub(crate) fn new(
        config: &Config,
        authority: ClusterAuthority,
        id: MemberId,
        admin: &str,
    ) -> Result<Self, BootstrapError> {
        let (identity, spec) = certify(config, &authority, id)?;
        let member = Manifest::new(id, config.member_name()?, spec);
        let (admin, token) = BearerToken::for_new_admin(admin.parse().map_err(unexpected)?);
        Ok(Self { member, admin, token, authority, identity })
    }

    /// Writes the credentials and a single-voter Raft log that starts with a snapshot of `state`.
    /// Returns the path of the admin's CLI context file.
    pub(crate) fn save(
        &self,
        dir: &Path,
        state: &State,
        term: Term,
    ) -> Result<PathBuf, BootstrapError> {
        let (snapshot, hard_state) =
            StoredSnapshot::single_voter(state, self.member.id, term).map_err(unexpected)?;
        SegmentStore::create(&log_path(dir), &snapshot, hard_state)?;
        self.authority.save(dir)?;
        let api = &self.member.spec.addresses.api;
        let context = save_admin_context(dir, api, &self.token, &self.authority)?;
        self.identity.save(dir)?;
        Ok(context)
    }
}

/// Generates a key for member `id`, and a certificate for the addresses in `config`.
fn certify(
    config: &Config,
    authority: &ClusterAuthority,
    id: MemberId,
) -> Result<(Identity, MemberSpec), BootstrapError> {
    let (addresses, request) = (config.addresses()?, KeyRequest::generate()?);
    let names = [&addresses.cluster, &addresses.api];
    let signed = authority.sign_member(request.csr(), id, &names, config.certificate_ttl())?;
    let key = key_digest(request.csr())?;
    Ok((
        request.into_identity_with(&signed, authority.trust().clone())?,
        MemberSpec { addresses, key },
    ))
}

/// Updates the certificate of member `id`, and any `admin.toml`, to the addresses in `config`.
pub(super) fn renew_credentials(
    config: &Config,
    id: MemberId,
    old_api: &DialAddress,
) -> Result<(), BootstrapError> {
    let (dir, context) = (&config.data_dir, admin_context_path(&config.data_dir));
    let (identity, spec) = certify(config, &ClusterAuthority::load(dir)?, id)?;
    identity.save(dir)?;
    let Ok(text) = fs::read_to_string(&context) else { return Ok(()) };
    let [old, new] = [old_api, &spec.addresses.api].map(|api| format!("\"https://{api}\""));
    write_file(&context, text.replace(&old, &new).as_bytes())
}

/// Writes the CLI context file `admin.toml` in `dir`, and returns its path.
pub(super) fn save_admin_context(
    dir: &Path,
    api: &DialAddress,
    token: &BearerToken,
    authority: &ClusterAuthority,
) -> Result<PathBuf, BootstrapError> {
    let ca_pem = authority.certificate_pem();
    let text = format!(
        "# Admin credentials for the `novacron` CLI. Keep this file secret.\n\
         endpoints = [\"https://{api}\"]\ntoken = \"{token}\"\nca_pem = \"\"\"\n{ca_pem}\"\"\"\n"
    );
    let context = admin_context_path(dir);
    write_file(&context, text.as_bytes())?;
    Ok(context)
}

/// Joins the cluster of `token` as an additional member.
///
/// # Errors
/// If the directory is in use, no member is reachable, or the token is rejected.
pub async fn join(config: &Config, token: &JoinToken) -> Result<MemberId, BootstrapError> {
    if token.role != JoinRole::Member {
        return Err(BootstrapError::Refused(JoinRejection::WrongRole));
    }
    let dir = prepare(&config.data_dir)?;
    let request = KeyRequest::load_or_generate(&dir)?;
    let join = JoinRequest {
        token: token.id,
        secret: token.secret,
        role: JoinRole::Member,
        csr: request.csr().to_vec(),
        name: config.member_name()?,
        member: Some(config.addresses()?),
    };
    let welcome = match novacron_transport::join::join_any(token, &join).await? {
        JoinResponse::Member(welcome) => welcome,
        JoinResponse::Rejected(rejection) => return Err(rejection.into()),
        JoinResponse::Host(_) | JoinResponse::Peer { .. } | JoinResponse::Claim(_) => {
            return Err(unexpected("the cluster sent a join response that is not for a member"));
        }
    };
    let identity = request.into_identity_with(&welcome.certificate, welcome.trust.clone())?;
    if identity.peer() != Peer::Member(welcome.member) {
        return Err(unexpected("the cluster issued a certificate for a different member"));
    }
    SegmentStore::create(&log_path(&dir), &StoredSnapshot::default(), HardState::default())?;
    ClusterAuthority::from_parts(welcome.trust, &welcome.ca_key)?.save(&dir)?;
    save_contacts(&dir, &welcome.members)?;
    identity.save(&dir)?;
    Ok(welcome.member)
}

/// Returns the path of the admin's CLI context file within the data directory `dir`.
pub fn admin_context_path(dir: &Path) -> PathBuf {
    dir.join("admin.toml")
}

/// Returns the Raft log directory within the data directory `dir`.
pub fn log_path(dir: &Path) -> PathBuf {
    dir.join("log")
}

/// Returns the members to connect to until this member has received the cluster state. Empty for a
/// cluster's first member.
///
/// # Errors
/// If the `contacts` file in `dir` is unreadable or corrupt.
pub fn contacts(dir: &Path) -> Result<Vec<MemberAddress>, BootstrapError> {
    let path = contacts_path(dir);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(source) => return Err(BootstrapError::File { path, source }),
    };
    let path = path.display();
    record::decode(CONTACTS_FORMAT, &bytes).map_err(|error| {
        BootstrapError::Unexpected(match error {
            RecordError::Version { .. } => format!("cannot read {path}: {error}"),
            damage => {
                format!("{path} is damaged ({damage}); move the directory away and join again")
            }
        })
    })
}

fn save_contacts(dir: &Path, members: &[MemberAddress]) -> Result<(), BootstrapError> {
    let members: Vec<MemberAddress> = members.iter().take(MEMBERS_MAX).cloned().collect();
    let bytes = record::encode(CONTACTS_FORMAT, &members).map_err(unexpected)?;
    write_file(&contacts_path(dir), &bytes)
}

/// Clears the member addresses that were saved when this member joined, so that only members listed
/// in the cluster state are dialled.
pub(crate) fn clear_contacts(dir: &Path) -> Result<(), BootstrapError> {
    save_contacts(dir, &[])
}

fn contacts_path(dir: &Path) -> PathBuf {
    dir.join("contacts")
}

/// Creates the data directory with mode 0700. Removes the Raft log left by an interrupted init,
/// join or restore, but keeps the private key generated for an earlier join request.
pub(crate) fn prepare(dir: &Path) -> Result<PathBuf, BootstrapError> {
    let file = |source| BootstrapError::File { path: dir.to_owned(), source };
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(file)?;
    fs::set_permissions(dir, Permissions::from_mode(0o700)).map_err(file)?;
    match Identity::load(dir) {
        Err(IdentityError::Missing(_)) => {}
        _ => return Err(BootstrapError::Exists(dir.to_owned())),
    }
    AuditArchive::set_aside(dir).map_err(file)?;
    match fs::remove_dir_all(log_path(dir)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(file(error)),
        _ => Ok(dir.to_owned()),
    }
}

fn write_file(path: &Path, bytes: &[u8]) -> Result<(), BootstrapError> {
    let file = |source| BootstrapError::File { path: path.to_owned(), source };
    novacron_atomic_file::replace(path, bytes, Fsync::Yes).map_err(file)
}

fn unexpected(error: impl std::fmt::Display) -> BootstrapError {
    BootstrapError::Unexpected(error.to_string())
}
