//! Encrypts and decrypts values with the data keys that this member holds in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::command::{KeyCommand, RepositoryCommand};
use novacron_controlplane_core::controllers::locked_keys::LockedKeys;
use novacron_controlplane_core::resources::backup::repository::Repository;
use novacron_controlplane_core::resources::identity::login::AccessTokenKey;
use novacron_controlplane_core::resources::identity::secret::DataKey;
use novacron_controlplane_core::state::sealed::SealPurpose;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_daemon::Clock;
use novacron_encryption::{decrypt, encrypt, generate_key};
use novacron_protocol::ObjectId;
use novacron_protocol::backup::keys::KeyScope;
use novacron_protocol::backup::repository::RepositoryAccess;
use novacron_protocol::identity::secret::{Sealed, SymmetricKey};
use novacron_protocol::import::source::{SourceAccess, SourceSecret};
use novacron_protocol::power::BmcPassword;
use novacron_protocol::scheduling::cloud::{CloudCredentials, DesiredCloud};
use novacron_protocol::storage::pool::{DesiredPassphrase, DesiredPool, PoolSecret};
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::site::SitePeer;
use novacron_protocol::{Digest, HostId, MemberId};
use novacron_repository::access::derive_host_keys;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use tokio::sync::watch;
use uuid::Uuid;

use super::error::KeyringError;
use super::root::RootKeys;
use crate::cluster::{ClusterHandle, Consistency};
use crate::config::Config;
use crate::peers::PeerSessions;

/// How long a request waits for the background task to unlock a data key.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A member's unwrapped data keys. Cheap to clone. [`Keyring::run`] keeps it current.
#[derive(Debug, Clone)]
pub struct Keyring {
    pub(super) cluster: ClusterHandle,
    clock: Clock,
    pub(super) roots: Arc<RootKeys>,
    /// Unwrapped data keys by fingerprint.
    unlocked: watch::Sender<BTreeMap<Digest, SymmetricKey>>,
    /// For each Raft learner, the newest data key whose root key this member has copied to it.
    pub(super) copied: watch::Sender<BTreeMap<MemberId, u32>>,
    /// Held while this member creates the cluster's first data key.
    creating: Arc<tokio::sync::Mutex<()>>,
}

impl Keyring {
    /// Creates a keyring with all keys locked. Does not contact Vault.
    ///
    /// # Errors
    /// If the key file or Vault's CA file is unreadable or malformed.
    pub fn new(
        config: &Config,
        cluster: ClusterHandle,
        peers: PeerSessions,
        clock: Clock,
    ) -> Result<Self, KeyringError> {
        Ok(Self {
            roots: Arc::new(RootKeys::new(config, cluster.status().member, peers)?),
            cluster,
            clock,
            unlocked: watch::Sender::default(),
            copied: watch::Sender::default(),
            creating: Arc::default(),
        })
    }

    /// Encrypts `plain` with the current data key, which is created on first use.
    ///
    /// # Errors
    /// If the key is locked or cannot be created.
    pub async fn seal(
        &self,
        purpose: SealPurpose<'_>,
        plain: &[u8],
    ) -> Result<Sealed, KeyringError> {
        let current = self.cluster.state().current_key().cloned();
        let key = match current {
            Some(key) => key,
            None => Box::pin(self.create_first_key()).await?,
        };
        let secret = self.wait_for(&key).await?;
        Ok(Sealed { key: key.id, bytes: encrypt(&secret, purpose.context().as_bytes(), plain) })
    }

    /// Decrypts a value, and waits a few seconds for its key if necessary.
    ///
    /// # Errors
    /// [`KeyringError::Invalid`] if the value can never be decrypted. Other errors are temporary.
    pub async fn open(
        &self,
        purpose: SealPurpose<'_>,
        sealed: &Sealed,
    ) -> Result<Vec<u8>, KeyringError> {
        let mut state = self.cluster.state();
        if sealed.key >= state.next_key_id() {
            // Another member may have used a key that this one has not applied yet.
            state = self.cluster.read(Consistency::Linearizable).await?.state;
        }
        self.wait_for(state.data_key(sealed.key).ok_or(KeyringError::Invalid)?).await?;
        self.open_cached(purpose, sealed)
    }

    /// Decrypts a value without waiting.
    ///
    /// # Errors
    /// [`KeyringError::Locked`] or [`KeyringError::Invalid`].
    pub fn open_cached(
        &self,
        purpose: SealPurpose<'_>,
        sealed: &Sealed,
    ) -> Result<Vec<u8>, KeyringError> {
        let state = self.cluster.state();
        let secret = self.cached(state.data_key(sealed.key).ok_or(KeyringError::Invalid)?)?;
        decrypt(&secret, purpose.context().as_bytes(), &sealed.bytes).ok_or(KeyringError::Invalid)
    }

    /// Like [`Self::open`], for UTF-8 text.
    pub(crate) async fn open_text(
        &self,
        purpose: SealPurpose<'_>,
        sealed: &Sealed,
    ) -> Result<String, KeyringError> {
        into_text(self.open(purpose, sealed).await?)
    }

    /// Encrypts `text`, but keeps the ciphertext `old` if it holds the same text. Writing an
    /// unchanged value thus changes nothing.
    pub(crate) async fn seal_update(
        &self,
        purpose: SealPurpose<'_>,
        old: Option<&Sealed>,
        text: &str,
    ) -> Result<Sealed, KeyringError> {
        let new = self.seal(purpose, text.as_bytes()).await?;
        // A value whose key is lost counts as different, so that it can be replaced. Comparing
        // BLAKE3 hashes takes constant time.
        let hash = blake3::hash(text.as_bytes());
        let is_same = |old: &&Sealed| {
            self.open_cached(purpose, old).is_ok_and(|plain| blake3::hash(&plain) == hash)
        };
        Ok(old.filter(is_same).cloned().unwrap_or(new))
    }

    /// Decrypts the user-data of a VM for its host.
    pub(crate) fn open_vm(&self, vm: &mut DesiredVm) -> Result<(), KeyringError> {
        if let Some(sealed) = vm.spec.cloud_init.sealed_user_data.take() {
            let plain = self.open_cached(SealPurpose::of_vm(vm), &sealed)?;
            vm.spec.cloud_init.user_data = Some(into_text(plain)?);
        }
        Ok(())
    }

    /// Decrypts the credentials of a cloud host.
    pub(crate) fn open_cloud(&self, cloud: &mut DesiredCloud) -> Result<(), KeyringError> {
        if let Some((project, sealed)) = cloud.sealed.take() {
            let plain = self.open_cached(SealPurpose::Project(&project), &sealed)?;
            cloud.credentials = Some(CloudCredentials(into_text(plain)?));
        }
        Ok(())
    }

    /// Decrypts the password or key of an import source for a host.
    pub(crate) fn open_source(&self, access: &mut SourceAccess) -> Result<(), KeyringError> {
        if let Some(sealed) = access.sealed.take() {
            let plain = self.open_cached(SealPurpose::Project(&access.spec.project), &sealed)?;
            access.secret = Some(SourceSecret(into_text(plain)?));
        }
        Ok(())
    }

    /// Fills in the password of the BMC of `peer`. If that fails, `peer` is left without a BMC.
    pub(crate) fn open_bmc(&self, state: &State, peer: &mut SitePeer) -> Result<(), KeyringError> {
        let stored = state.host(peer.id).and_then(|host| host.spec.bmc.as_deref());
        if let Some((mut access, stored)) = peer.bmc.take().zip(stored) {
            let plain = self.open_cached(SealPurpose::Bmc, &stored.password)?;
            access.password = BmcPassword(into_text(plain)?);
            peer.bmc = Some(access);
        }
        Ok(())
    }

    /// Decrypts the key and passphrase of a storage pool for a host.
    pub(crate) fn open_pool(&self, pool: &mut DesiredPool) -> Result<(), KeyringError> {
        let open = |sealed: &Sealed| {
            into_text(self.open_cached(SealPurpose::Pool, sealed)?).map(PoolSecret)
        };
        if let Some(sealed) = pool.sealed.take() {
            pool.key = Some(open(&sealed)?);
        }
        if let Some(DesiredPassphrase::Sealed(sealed)) = &pool.passphrase {
            pool.passphrase = Some(DesiredPassphrase::Plain(open(sealed)?));
        }
        Ok(())
    }

    /// Encrypts the key and passphrase of a pool that a host reported. No ciphertext from the host is kept,
    /// so a pool whose passphrase the host lacks becomes `None`.
    pub(crate) async fn seal_pool(
        &self,
        mut pool: DesiredPool,
    ) -> Result<Option<DesiredPool>, KeyringError> {
        pool.sealed = match pool.key.take() {
            Some(key) => Some(self.seal(SealPurpose::Pool, key.0.as_bytes()).await?),
            None => None,
        };
        pool.passphrase = match pool.passphrase.take() {
            Some(DesiredPassphrase::Plain(text)) => Some(DesiredPassphrase::Sealed(
                self.seal(SealPurpose::Pool, text.0.as_bytes()).await?,
            )),
            Some(DesiredPassphrase::Sealed(_)) => return Ok(None),
            None => None,
        };
        Ok(Some(pool))
    }

    /// Gives a host its keys and credentials for a repository, without waiting.
    pub(crate) fn open_repository(
        &self,
        access: &mut RepositoryAccess,
    ) -> Result<(), KeyringError> {
        if let Some(sealed) = access.sealed.take() {
            let plain = self.open_cached(SealPurpose::Repository, &sealed)?;
            access.secrets = serde_json::from_slice(&plain).map_err(|_| KeyringError::Invalid)?;
        }
        derive_host_keys(access).map_err(|_| KeyringError::Invalid)
    }

    /// Returns what `host` needs to open `scope`, or only to list the repository. The key of another
    /// site is recorded first, so that revoking the host rotates it.
    pub(crate) async fn access_for_host(
        &self,
        repository: &Repository,
        host: HostId,
        scope: Option<KeyScope>,
    ) -> Result<RepositoryAccess, KeyringError> {
        let state = self.cluster.state();
        let host = state.host(host).ok_or(KeyringError::Withheld("the host was removed"))?;
        if scope == Some(KeyScope::Unscoped) && repository.spec.is_scoped {
            return Err(KeyringError::Withheld("no host gets the key of this repository"));
        }
        if let Some(site) = scope.and_then(|scope| state.unrecorded_loan(repository, host, scope)) {
            Box::pin(self.propose(RepositoryCommand::LendKeys { host: host.meta.id, site }))
                .await?;
        }
        let mut access = state.host_access(repository, host).in_scope(scope.unwrap_or_default());
        access.keys.scopes.extend(scope.map(|scope| (scope, None)));
        (access.secrets, access.sealed) = (self.repository_access(repository).await?.secrets, None);
        self.open_repository(&mut access).map(|()| access)
    }

    /// Returns the data with which a member opens a repository.
    pub(crate) async fn repository_access(
        &self,
        repository: &Repository,
    ) -> Result<RepositoryAccess, KeyringError> {
        let plain = self.open(SealPurpose::Repository, &repository.spec.secrets).await?;
        let secrets = serde_json::from_slice(&plain).map_err(|_| KeyringError::Invalid)?;
        Ok(RepositoryAccess { secrets, sealed: None, ..repository.access() })
    }

    /// Encrypts the user-data of a VM that a host reported. Discards any ciphertext from the host.
    pub(crate) async fn seal_vm(&self, vm: &mut DesiredVm) -> Result<(), KeyringError> {
        vm.spec.cloud_init.sealed_user_data = match vm.spec.cloud_init.user_data.take() {
            Some(text) => Some(self.seal(SealPurpose::of_vm(vm), text.as_bytes()).await?),
            None => None,
        };
        Ok(())
    }

    /// Generates and wraps the next data key, which [`KeyCommand::Add`] then makes current.
    pub(crate) async fn prepare_key(
        &self,
        state: &State,
        new_root: bool,
    ) -> Result<DataKey, KeyringError> {
        let secret = generate_key();
        let wrapped = self.roots.wrap_key(state, &secret, new_root).await?;
        let (fingerprint, created_at) = (secret.fingerprint(), self.clock.timestamp());
        self.insert(secret);
        Ok(DataKey { id: state.next_key_id(), fingerprint, wrapped, created_at })
    }

    /// Generates a key that signs access tokens, and encrypts its private half.
    pub(crate) async fn generate_signing_key(&self) -> Result<AccessTokenKey, KeyringError> {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new())
            .map_err(|_| KeyringError::Invalid)?;
        let pair = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).map_err(|_| KeyringError::Invalid)?;
        let public = pair.public_key().as_ref().try_into().map_err(|_| KeyringError::Invalid)?;
        let private = self.seal(SealPurpose::SigningKey, pkcs8.as_ref()).await?;
        Ok(AccessTokenKey { id: ObjectId::from_uuid(Uuid::now_v7()), public, private })
    }

    /// Waits a few seconds until the current data key, if the cluster has one, is unlocked.
    pub(crate) async fn wait_for_current_key(&self) -> Result<(), KeyringError> {
        let Some(key) = self.cluster.state().current_key().cloned() else { return Ok(()) };
        self.wait_for(&key).await.map(drop)
    }

    pub(crate) fn is_unlocked(&self, key: &DataKey) -> bool {
        self.cached(key).is_ok()
    }

    pub(crate) fn locked_keys(&self, state: &State) -> LockedKeys {
        LockedKeys(
            state.data_keys().filter(|key| !self.is_unlocked(key)).map(|key| key.id).collect(),
        )
    }

    /// Returns the content of the key file for a backup of `state`.
    pub(crate) async fn export_roots(&self, state: &State) -> Result<String, KeyringError> {
        self.roots.export(state).await
    }

    /// Answers another member's request for keys. Never call this for a host.
    pub(crate) async fn serve_keys(&self) -> CallResponse {
        let state = self.cluster.state();
        let roots = self.roots.in_use(&state).await;
        let in_vault = state.data_keys().filter(|key| key.file_root().is_none());
        let in_vault = in_vault.filter_map(|key| self.cached(key).ok());
        respond(roots.map(|roots| CallResponse::Keys(in_vault.chain(roots).collect())))
    }

    /// Answers another member's request to store root keys.
    pub(crate) async fn store_roots(&self, roots: Vec<SymmetricKey>) -> CallResponse {
        respond(self.roots.store(roots).await.map(|()| CallResponse::Done))
    }

    pub(super) fn insert(&self, secret: SymmetricKey) {
        self.unlocked.send_modify(|keys| _ = keys.insert(secret.fingerprint(), secret));
    }

    /// Proposes a command and waits until this member has applied it.
    pub(crate) async fn propose(&self, command: impl Into<Command>) -> Result<(), KeyringError> {
        let envelope = Envelope::system(self.clock.timestamp(), command.into());
        let written = self.cluster.propose(envelope).await?;
        self.cluster.state_after(written.index).await?;
        Ok(written.applied.map(drop)?)
    }

    async fn create_first_key(&self) -> Result<DataKey, KeyringError> {
        let creating = tokio::time::timeout(UNLOCK_TIMEOUT, self.creating.lock()).await;
        let _creating = creating.map_err(|_| KeyringError::Locked(1))?;
        let state = self.cluster.read(Consistency::Linearizable).await?.state;
        if let Some(key) = state.current_key() {
            return Ok(key.clone());
        }
        let key = self.prepare_key(&state, false).await?;
        let added = self.propose(KeyCommand::Add(key.clone())).await;
        // If another member was faster, use its key.
        self.cluster.state().current_key().cloned().map_or(added.map(|()| key), Ok)
    }

    async fn wait_for(&self, key: &DataKey) -> Result<SymmetricKey, KeyringError> {
        let mut keys = self.unlocked.subscribe();
        let unlocked = keys.wait_for(|keys| keys.contains_key(&key.fingerprint));
        drop(tokio::time::timeout(UNLOCK_TIMEOUT, unlocked).await);
        self.cached(key)
    }

    fn cached(&self, key: &DataKey) -> Result<SymmetricKey, KeyringError> {
        self.unlocked.borrow().get(&key.fingerprint).cloned().ok_or(KeyringError::Locked(key.id))
    }
}

fn into_text(plain: Vec<u8>) -> Result<String, KeyringError> {
    String::from_utf8(plain).map_err(|_| KeyringError::Invalid)
}

fn respond(result: Result<CallResponse, KeyringError>) -> CallResponse {
    result.unwrap_or_else(|error| {
        tracing::error!(%error, "cannot exchange keys with another member");
        CallResponse::Rejected(CallRejection::Unavailable(error.to_string()))
    })
}
