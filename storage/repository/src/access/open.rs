//! Opens a repository from the cluster's record of it.

use std::sync::Arc;

use novacron_protocol::backup::repository::{
    RepositoryAccess, RepositoryLocation, RepositorySecrets,
};

use crate::store::{DirectoryStore, ObjectStore, S3Config, S3Store, StoreError, Throttle};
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

/// Opens an initialised repository. `throttle` applies only to S3 outside the site. Blocks.
///
/// # Errors
/// If the location is unreachable or holds no repository, or the key is wrong.
pub fn open(
    access: &RepositoryAccess,
    throttle: Option<Throttle>,
) -> Result<Repository, OpenError> {
    let throttle = throttle.filter(|_| !access.is_in_site);
    let store = open_store(&access.location, &access.secrets, throttle)?;
    Repository::open(store, &key_of(access)?).map_err(|error| match &access.location {
        RepositoryLocation::Directory { path }
            if matches!(error, RepositoryError::NotInitialized)
                || matches!(std::fs::exists(path), Ok(false)) =>
        {
            OpenError::NotMounted(path.clone())
        }
        _ => error.into(),
    })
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

pub(super) fn key_of(access: &RepositoryAccess) -> Result<RepositoryKey, OpenError> {
    access.secrets.key.as_ref().and_then(|key| key.parse().ok()).ok_or(OpenError::Key)
}
