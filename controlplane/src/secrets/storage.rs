//! Derives the keys with which hosts encrypt the files of VMs.

use novacron_controlplane_core::State;
use novacron_controlplane_core::command::KeyCommand;
use novacron_controlplane_core::state::sealed::SealPurpose;
use novacron_encryption::{derive_key, generate_key};
use novacron_protocol::HostId;
use novacron_protocol::identity::secret::SymmetricKey;
use novacron_protocol::storage::encryption::{DesiredEncryption, unlock_key};

use super::{Keyring, KeyringError};

impl Keyring {
    /// Returns all storage keys of `host`, oldest first. There are none until a policy needs them.
    pub(crate) fn storage_keys(
        &self,
        state: &State,
        host: HostId,
    ) -> Result<Vec<SymmetricKey>, KeyringError> {
        let Some(sealed) = state.storage_master_key() else { return Ok(Vec::new()) };
        let master = self.open_cached(SealPurpose::StorageKey, sealed)?;
        let master = SymmetricKey(master.try_into().map_err(|_| KeyringError::Invalid)?);
        let key = |generation| {
            derive_key(&master, "novacron storage key", format!("{host} {generation}").as_bytes())
        };
        Ok((0..=state.storage_key_generation(host)).map(key).collect())
    }

    /// Fills in the keys for `host`.
    pub(crate) fn open_encryption(
        &self,
        state: &State,
        host: HostId,
        desired: &mut DesiredEncryption,
    ) -> Result<(), KeyringError> {
        // The leader is about to create it.
        if state.storage_master_key().is_none() {
            return Err(KeyringError::Locked(state.next_key_id()));
        }
        desired.keys = self.storage_keys(state, host)?;
        for peer in state.host(host).into_iter().flat_map(|host| state.unlocked_by(host)) {
            desired
                .peer_keys
                .extend(self.storage_keys(state, peer)?.last().map(|key| (peer, unlock_key(key))));
        }
        Ok(())
    }

    /// Creates the secret from which all storage keys derive, unless it exists.
    pub(crate) async fn create_storage_key(&self) -> Result<(), KeyringError> {
        let sealed = self.seal(SealPurpose::StorageKey, &generate_key().0).await?;
        self.propose(KeyCommand::CreateStorageKey(sealed)).await
    }
}
