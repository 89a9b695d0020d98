//! Opens a repository from the cluster's record of it.

use std::sync::Arc;

use novacron_protocol::backup::repository::{
    RepositoryAccess, RepositoryLocation, RepositorySecrets,
};

use super::relay::{MemberLink, RelayedStore};
use crate::format::signature::ManifestSigner;
use crate::store::{
    DirectoryStore, ObjectStore, S3Config, S3Store, ScopedStore, StoreError, Throttle,
};
use crate::{Repository, RepositoryError, RepositoryKey};

/// Failure to open or use a repository.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "directory {0} holds no repository: it is not mounted, or not shared with this machine"
    )]
    NotMounted(String),
    #[error("directory {0} is a separate copy of the repository, not a mount of the shared one")]
    NotShared(String),
    #[error("the repository's key is missing or malformed")]
    Key,
    #[error(transparent)]
    Repository(#[from] RepositoryError),
}

impl OpenError {
    /// Whether the cause is an outage, so that a retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Repository(error) if error.is_transient())
    }
}

impl From<StoreError> for OpenError {
    fn from(error: StoreError) -> Self {
        Self::Repository(RepositoryError::Store(error))
    }
}

/// How a process reaches repositories. The default suits a member.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("StoreClient {{ .. }}")]
pub struct StoreClient {
    /// Applies only to direct access to S3 outside the site.
    pub throttle: Option<Throttle>,
    pub members: Option<Arc<dyn MemberLink>>,
}

/// Replaces the repository's key in `access` by the keys that `access.keys` names, and removes the
/// credentials of a host that goes through a member.
///
/// # Errors
/// [`OpenError::Key`] if `access` has no key.
pub fn derive_host_keys(access: &mut RepositoryAccess) -> Result<(), OpenError> {
    let key = key_of(access);
    access.secrets.key = None;
    if access.via_member {
        access.secrets = RepositorySecrets::default();
    }
    let (key, keys) = (key?, &mut access.keys);
    (keys.config, keys.signing) =
        (Some(key.of_config().into()), Some(key.of_signer(keys.signer).into()));
    keys.scopes.iter_mut().for_each(|(scope, own)| *own = Some(key.of_scope(*scope).into()));
    Ok(())
}

/// Opens the scope `access.scope` of an initialised repository. A host that lacks the key of that
/// scope asks a member for it. Blocks.
///
/// # Errors
/// If the location is unreachable or holds no repository, or a key is missing or wrong.
pub fn open(access: &RepositoryAccess, client: &StoreClient) -> Result<Repository, OpenError> {
    let (scope, keys, own_key) = (access.scope, &access.keys, key_of(access).ok());
    let members = || client.members.clone().ok_or(OpenError::Key);
    let scope_key = match (&own_key, keys.scopes.get(&scope).copied().flatten()) {
        (Some(key), _) => key.of_scope(scope),
        (None, Some(key)) => key.into(),
        (None, None) => members()?.key(access.id, scope)?.into(),
    };
    let store: Arc<dyn ObjectStore> = if access.via_member {
        let token = scope_key.token().into();
        Arc::new(RelayedStore { link: members()?, repository: access.id, scope, token })
    } else {
        let throttle = client.throttle.clone().filter(|_| !access.is_in_site);
        Arc::new(ScopedStore::new(open_store(&access.location, &access.secrets, throttle)?, scope))
    };
    let seed = own_key.map(|key| key.of_signer(keys.signer)).or(keys.signing.map(Into::into));
    let signer = seed.map(|seed| ManifestSigner { signer: keys.signer, seed, scope });
    let opened = Repository::open_with(store, &config_key(access)?, &scope_key, signer);
    opened.map_err(|error| if access.via_member { error.into() } else { explain(access, error) })
}

/// Returns the whole store, after checking that it holds the repository of `access`. Blocks.
///
/// # Errors
/// As [`open`].
pub fn open_checked_store(access: &RepositoryAccess) -> Result<Arc<dyn ObjectStore>, OpenError> {
    let store = open_store(&access.location, &access.secrets, None)?;
    let config = Repository::read_config(&*store, &config_key(access)?);
    config.map(|_| store).map_err(|error| explain(access, error))
}

fn explain(access: &RepositoryAccess, error: RepositoryError) -> OpenError {
    match &access.location {
        RepositoryLocation::Directory { path }
            if matches!(error, RepositoryError::NotInitialized)
                || matches!(std::fs::exists(path), Ok(false)) =>
        {
            OpenError::NotMounted(path.clone())
        }
        _ => error.into(),
    }
}

/// Returns the store at `location` without accessing it.
///
/// # Errors
/// If an S3 URL or CA certificate is invalid.
pub fn open_store(
    location: &RepositoryLocation,
    secrets: &RepositorySecrets,
    throttle: Option<Throttle>,
) -> Result<Arc<dyn ObjectStore>, StoreError> {
    Ok(match location.clone() {
        RepositoryLocation::Directory { path } => Arc::new(DirectoryStore::new(path)),
        RepositoryLocation::S3 { url, region, ca, lock_days, site: _ } => {
            Arc::new(S3Store::new(S3Config {
                url,
                region: region.unwrap_or_else(|| RepositoryLocation::DEFAULT_REGION.to_owned()),
                access_key_id: secrets.access_key_id.clone().unwrap_or_default(),
                secret_access_key: secrets.secret_access_key.clone().unwrap_or_default(),
                ca,
                lock_days,
                throttle,
            })?)
        }
    })
}

pub(super) fn config_key(access: &RepositoryAccess) -> Result<RepositoryKey, OpenError> {
    access.keys.config.map_or_else(|| Ok(key_of(access)?.of_config()), |key| Ok(key.into()))
}

fn key_of(access: &RepositoryAccess) -> Result<RepositoryKey, OpenError> {
    access.secrets.key.as_ref().and_then(|key| key.parse().ok()).ok_or(OpenError::Key)
}
