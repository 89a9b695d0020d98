//! The command-line options that name a repository's directory or bucket.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_archive::BackupKey;
use novacron_protocol::backup::maintenance::WRAPPED_KEYS;
use novacron_protocol::backup::repository::{RepositoryLocation, RepositorySecrets};
use novacron_repository::store::{DirectoryStore, ObjectStore, S3Config, S3Store};
use novacron_repository::{Repository, RepositoryKey};

use crate::error::{CliError, CliResult};

#[derive(Debug, clap::Args)]
pub(crate) struct LocationArgs {
    /// A directory, or https://HOST/BUCKET/PREFIX for S3 with credentials in AWS_ACCESS_KEY_ID and
    /// AWS_SECRET_ACCESS_KEY
    location: String,
    /// Sign S3 requests for this region instead of us-east-1
    #[arg(long)]
    region: Option<String>,
    /// Trust the CA certificates in this PEM file for the S3 server
    #[arg(long, value_name = "FILE")]
    s3_ca_file: Option<PathBuf>,
}

impl LocationArgs {
    /// Returns the location, and the credentials if it needs any.
    pub(super) fn resolve(&self) -> CliResult<(RepositoryLocation, RepositorySecrets)> {
        let (url, region) = (self.location.clone(), self.region.clone());
        if !url.contains("://") {
            return Ok((RepositoryLocation::Directory { path: url }, RepositorySecrets::default()));
        }
        let ca = self.s3_ca_file.as_deref().map(read_text).transpose()?;
        Ok((RepositoryLocation::S3 { url, region, ca, lock_days: 0, site: None }, credentials()?))
    }

    /// Reads the repository's key from `file`. If that holds the recovery key, decrypts the copy in
    /// the repository.
    pub(super) fn key(&self, file: &Path) -> CliResult<RepositoryKey> {
        let failure =
            |cause: String| CliError::new(format!("cannot use {}: {cause}", file.display()));
        let text = read_text(file)?;
        if !text.contains("AGE-SECRET-KEY-") {
            return text.parse::<RepositoryKey>().map_err(|error| failure(error.to_string()));
        }
        let recovery = BackupKey::from_file_content(&text).map_err(|it| failure(it.to_string()))?;
        let store = self.store()?;
        for object in store.list(WRAPPED_KEYS).map_err(|error| failure(error.to_string()))? {
            let wrapped = store.get(&object.key).map_err(|error| failure(error.to_string()))?;
            let key = recovery.open_wrapped(&wrapped).and_then(|key| key.parse().ok());
            if let Some(key) = key.filter(|key| Repository::open(Arc::clone(&store), key).is_ok()) {
                return Ok(key);
            }
        }
        Err(failure(format!("this recovery key opens no repository at {}", self.location)))
    }

    /// Returns the store for direct access from this machine.
    pub(super) fn store(&self) -> CliResult<Arc<dyn ObjectStore>> {
        match self.resolve()? {
            (RepositoryLocation::Directory { path }, _) => Ok(Arc::new(DirectoryStore::new(path))),
            (RepositoryLocation::S3 { url, region, ca, .. }, secrets) => {
                let store = S3Store::new(S3Config {
                    url,
                    region: region.unwrap_or_else(|| RepositoryLocation::DEFAULT_REGION.to_owned()),
                    access_key_id: secrets.access_key_id.unwrap_or_default(),
                    secret_access_key: secrets.secret_access_key.unwrap_or_default(),
                    ca,
                    ..S3Config::default()
                });
                Ok(Arc::new(store.map_err(|error| CliError::new(error.to_string()))?))
            }
        }
    }
}

/// Reads S3 credentials from the environment, which keeps them out of the process list.
pub(super) fn credentials() -> CliResult<RepositorySecrets> {
    let read = |name: &str| {
        std::env::var(name).map_err(|_| CliError::new(format!("cannot use S3: {name} is not set")))
    };
    Ok(RepositorySecrets {
        key: None,
        access_key_id: Some(read("AWS_ACCESS_KEY_ID")?),
        secret_access_key: Some(read("AWS_SECRET_ACCESS_KEY")?),
    })
}

/// Reads a key or certificate file, without surrounding whitespace.
pub(super) fn read_text(path: &Path) -> CliResult<String> {
    let text = std::fs::read_to_string(path).map_err(|error| CliError::unreadable(path, &error))?;
    Ok(text.trim().to_owned())
}
