//! Wraps and unwraps data keys with root keys, and exchanges keys with the other members.

use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::identity::secret::{DataKey, WrappedKey};
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_encryption::{decrypt, encrypt, generate_key};
use novacron_protocol::identity::secret::SymmetricKey;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Digest, MemberId};

use super::error::KeyringError;
use super::key_file::{self, KeyFile};
use super::vault::VaultTransit;
use crate::config::Config;
use crate::peers::PeerSessions;
use crate::threads::run_blocking;

/// Associated data of a wrapped data key.
const WRAP_CONTEXT: &[u8] = b"data key";
/// Timeout of a request to another member.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A member's access to root keys: its key file, Vault and the other members.
#[derive(Debug)]
pub(super) struct RootKeys {
    own: MemberId,
    file: KeyFile,
    vault: Option<VaultTransit>,
    peers: PeerSessions,
}

impl RootKeys {
    pub(super) fn new(
        config: &Config,
        own: MemberId,
        peers: PeerSessions,
    ) -> Result<Self, KeyringError> {
        let file = KeyFile::of(config);
        file.read()?;
        let vault = config.secrets.vault.as_ref().map(VaultTransit::new).transpose()?;
        Ok(Self { own, file, vault, peers })
    }

    /// Wraps a new data key, with a new root key if `new_root` is set. A root key from the key file
    /// is first stored on a majority of the voters, so that it is as durable as the Raft log.
    pub(super) async fn wrap_key(
        &self,
        state: &State,
        key: &SymmetricKey,
        new_root: bool,
    ) -> Result<WrappedKey, KeyringError> {
        if let Some(vault) = &self.vault {
            if new_root {
                vault.rotate().await?;
            }
            return Ok(WrappedKey::Vault { ciphertext: vault.wrap_key(key).await? });
        }
        let root = match state.current_key().map(DataKey::file_root) {
            _ if new_root => None,
            None => self.read().await?.pop(),
            Some(Some(current)) => find(self.read().await?, current),
            Some(None) => {
                let cause = "it wraps the current data key, but this member has no [secrets.vault]; \
                             to move to a key file, rotate the root key";
                return Err(KeyringError::Vault(cause.to_owned()));
            }
        };
        let root = root.unwrap_or_else(generate_key);
        self.store(vec![root.clone()]).await?;
        let mut calls = Vec::new();
        for member in state.members().filter(|member| member.status.role == MemberRole::Voter) {
            calls.push(self.store_on(member.meta.id, vec![root.clone()]));
        }
        let voters = calls.len();
        let stored = join_all(calls).await.into_iter().filter(|stored| *stored).count();
        if stored <= voters / 2 {
            return Err(KeyringError::NoMajority { stored, voters });
        }
        let ciphertext = encrypt(&root, WRAP_CONTEXT, &key.0);
        Ok(WrappedKey::File { root: root.fingerprint(), ciphertext })
    }

    /// Unwraps a data key. Asks the other members if the key file or Vault cannot help.
    pub(super) async fn unwrap_key(
        &self,
        state: &State,
        key: &DataKey,
    ) -> Result<SymmetricKey, KeyringError> {
        match &key.wrapped {
            WrappedKey::File { root, ciphertext } => {
                let root = match find(self.read().await?, *root) {
                    Some(root) => root,
                    None => {
                        let root =
                            self.fetch(state, *root).await.ok_or_else(|| self.missing(key))?;
                        self.store(vec![root.clone()]).await?;
                        root
                    }
                };
                let bytes =
                    decrypt(&root, WRAP_CONTEXT, ciphertext).ok_or(KeyringError::Invalid)?;
                bytes.try_into().map(SymmetricKey).map_err(|_| KeyringError::Invalid)
            }
            WrappedKey::Vault { ciphertext } => {
                let unwrapped = match &self.vault {
                    Some(vault) => vault.unwrap_key(ciphertext).await,
                    None => Err(KeyringError::Vault("[secrets.vault] is not set".to_owned())),
                };
                let Err(error) = unwrapped else { return unwrapped };
                let Some(fetched) = self.fetch(state, key.fingerprint).await else {
                    return Err(error);
                };
                tracing::warn!(key = key.id, %error, "fetched a data key from another member");
                Ok(fetched)
            }
        }
    }

    /// Returns the keys in the key file that wrap a data key of `state`.
    pub(super) async fn in_use(&self, state: &State) -> Result<Vec<SymmetricKey>, KeyringError> {
        let mut roots = self.read().await?;
        roots.retain(|root| {
            state.data_keys().any(|key| key.file_root() == Some(root.fingerprint()))
        });
        Ok(roots)
    }

    /// Returns the content of the key file. Fails if it lacks a root key that `state` needs.
    pub(super) async fn export(&self, state: &State) -> Result<String, KeyringError> {
        let roots = self.read().await?;
        let is_missing = |wanted| roots.iter().all(|root| root.fingerprint() != wanted);
        match state.data_keys().find(|key| key.file_root().is_some_and(is_missing)) {
            Some(key) => Err(self.missing(key)),
            None => Ok(key_file::to_text(&roots)),
        }
    }

    pub(super) async fn store(&self, roots: Vec<SymmetricKey>) -> Result<(), KeyringError> {
        let file = self.file.clone();
        run_blocking(move || file.add(roots)).await
    }

    /// Copies keys of this member's key file to `member`, and returns whether it has stored them.
    pub(super) async fn store_on(&self, member: MemberId, roots: Vec<SymmetricKey>) -> bool {
        member == self.own
            || self.call(member, CallRequest::StoreRootKeys(roots)).await
                == Some(CallResponse::Done)
    }

    async fn read(&self) -> Result<Vec<SymmetricKey>, KeyringError> {
        let file = self.file.clone();
        run_blocking(move || file.read()).await
    }

    async fn fetch(&self, state: &State, fingerprint: Digest) -> Option<SymmetricKey> {
        let members: Vec<_> = state.members().map(|member| member.meta.id).collect();
        for member in members {
            if let Some(CallResponse::Keys(keys)) = self.call(member, CallRequest::Keys).await
                && let Some(key) = find(keys, fingerprint)
            {
                return Some(key);
            }
        }
        None
    }

    async fn call(&self, member: MemberId, request: CallRequest) -> Option<CallResponse> {
        let call = self.peers.call(Peer::Member(member), TrafficClass::Command, &request);
        Some(tokio::time::timeout(CALL_TIMEOUT, call).await.ok()?.ok()?.0)
    }

    fn missing(&self, key: &DataKey) -> KeyringError {
        KeyringError::RootMissing { path: self.file.path.clone(), key: key.id }
    }
}

fn find(keys: Vec<SymmetricKey>, fingerprint: Digest) -> Option<SymmetricKey> {
    keys.into_iter().find(|key| key.fingerprint() == fingerprint)
}
