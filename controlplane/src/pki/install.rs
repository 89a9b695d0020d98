//! Copies the trust bundle and the CA key from the cluster state to this member's files.
//!
//! The files let a member authenticate its peers before it has replayed its log, and without Vault.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::resources::identity::pki::PkiState;
use novacron_transport::pki::identity::IdentityError;
use novacron_transport::{AuthorityError, ClusterAuthority, IdentityStore};

use super::store::AuthorityStore;
use crate::cluster::ClusterHandle;
use crate::secrets::{Keyring, KeyringError, SealPurpose};
use crate::threads::run_blocking;

const RETRY_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum TrustInstallError {
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// The task that applies each phase of a CA rotation to this member.
#[derive(Debug)]
pub(crate) struct TrustInstaller {
    pub(crate) authority: AuthorityStore,
    pub(crate) identity: Arc<IdentityStore>,
    pub(crate) keyring: Keyring,
    pub(crate) data_dir: PathBuf,
}

impl TrustInstaller {
    /// Follows the cluster state until this member stops.
    pub(crate) async fn run(self, cluster: ClusterHandle) {
        let mut states = cluster.watch_throttled();
        loop {
            let pki = states.current().pki().clone();
            if let Err(error) = self.install(pki).await {
                tracing::error!(%error, "cannot install the new cluster CA; trying again");
                tokio::time::sleep(RETRY_PAUSE).await;
            } else if !states.changed().await {
                return;
            }
        }
    }

    async fn install(&self, pki: PkiState) -> Result<(), TrustInstallError> {
        let Some(trust) = pki.trust else { return Ok(()) };
        let old = self.authority.current();
        // The state is older than the files while the log is replayed.
        if trust.epoch > old.trust().epoch {
            // Decrypt in the trust phase too, so that the phase ends only if every member can.
            let new_key = match &pki.key {
                Some(sealed) => self.keyring.open(SealPurpose::Authority, sealed).await?,
                None => Vec::new(),
            };
            let is_same_ca = trust.root(trust.issuing_generation()) == Some(old.certificate());
            let key = if is_same_ca { old.key() } else { new_key.as_slice() };
            let new = ClusterAuthority::from_parts(Arc::unwrap_or_clone(trust), key)?;
            let dir = self.data_dir.clone();
            let new = run_blocking(move || new.save(&dir).map(|()| Arc::new(new))).await?;
            self.authority.current.send_replace(new);
        }
        // Update the identity last: that triggers its renewal and reports the phase as complete.
        let authority = self.authority.current();
        let epoch = authority.trust().epoch;
        if self.identity.saved_status().epoch < epoch {
            self.identity.set_trust(authority.trust())?;
            let (identity, dir) = (Arc::clone(&self.identity), self.data_dir.clone());
            run_blocking(move || identity.save(&dir)).await?;
            tracing::info!(generation = epoch.generation, phase = %epoch.phase, "installed the CA");
        }
        Ok(())
    }
}
