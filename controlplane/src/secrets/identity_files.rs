//! Encrypts the CA key and the member's own key under the root key.
//!
//! A member needs both before it can read the state or ask another member, so they do not use a data key.
//! They stay unencrypted while the root key is in the data directory, where encryption would protect nothing.

use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_atomic_file::Fsync;
use novacron_controlplane_core::resources::identity::secret::WrappedKey;
use novacron_encryption::{decrypt, encrypt, generate_key, key_file};
use novacron_protocol::identity::secret::SymmetricKey;
use novacron_transport::{ClusterAuthority, Identity};

use super::KeyringError;
use super::key_file::KeyFile;
use super::vault::VaultTransit;
use crate::config::Config;

/// Holds the key of the files, wrapped by the root key.
const FILE: &str = "identity.key";
const WRAP_CONTEXT: &[u8] = b"identity files";

/// Lets this process use the member's identity and CA key, if they are encrypted.
///
/// # Errors
/// If the root key is missing, or Vault cannot be reached.
pub async fn unlock(config: &Config) -> Result<(), KeyringError> {
    read(config).await?.map_or(Ok(()), |key| apply(config, &key))
}

/// Encrypts the files if `config` keeps the root key elsewhere, and wraps their key with the newest root key.
pub(crate) async fn protect(config: &Config) -> Result<(), KeyringError> {
    let vault = config.secrets.vault.as_ref().filter(|vault| vault.protect_ca);
    let existing = read(config).await?;
    if existing.is_none() && vault.is_none() && config.secrets.key_file.is_none() {
        return Ok(());
    }
    let key = existing.unwrap_or_else(generate_key);
    let wrapped = if let Some(vault) = vault {
        WrappedKey::Vault { ciphertext: VaultTransit::new(vault)?.wrap_key(&key).await? }
    } else {
        let file = KeyFile::of(config);
        let root = file.read()?.pop().unwrap_or_else(generate_key);
        file.add(vec![root.clone()])?;
        WrappedKey::File {
            root: root.fingerprint(),
            ciphertext: encrypt(&root, WRAP_CONTEXT, &key.0),
        }
    };
    let (path, json) =
        (path(config), serde_json::to_vec(&wrapped).map_err(|_| KeyringError::Invalid)?);
    novacron_atomic_file::replace(&path, &json, Fsync::Yes).map_err(failed(&path))?;
    apply(config, &key)
}

async fn read(config: &Config) -> Result<Option<SymmetricKey>, KeyringError> {
    let path = path(config);
    let json = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        json => json.map_err(failed(&path))?,
    };
    match serde_json::from_slice(&json).map_err(io::Error::from).map_err(failed(&path))? {
        WrappedKey::Vault { ciphertext } => {
            let unset = || {
                KeyringError::Vault(
                    "it protects the CA key, but [secrets.vault] is not set".to_owned(),
                )
            };
            let vault = VaultTransit::new(config.secrets.vault.as_ref().ok_or_else(unset)?)?;
            vault.unwrap_key(&ciphertext).await.map(Some)
        }
        WrappedKey::File { root, ciphertext } => {
            let file = KeyFile::of(config);
            let root = file.read()?.into_iter().find(|key| key.fingerprint() == root);
            let bytes = decrypt(
                &root.ok_or(KeyringError::IdentityLocked(file.path))?,
                WRAP_CONTEXT,
                &ciphertext,
            );
            bytes
                .and_then(|it| it.try_into().ok())
                .map(|it| Some(SymmetricKey(it)))
                .ok_or(KeyringError::Invalid)
        }
    }
}

fn apply(config: &Config, key: &SymmetricKey) -> Result<(), KeyringError> {
    let mut paths = Identity::FILES
        .into_iter()
        .chain([ClusterAuthority::FILE])
        .map(|it| config.data_dir.join(it));
    paths.try_for_each(|path| key_file::protect(&path, Some(key)).map_err(failed(&path)))
}

fn path(config: &Config) -> PathBuf {
    config.data_dir.join(FILE)
}

fn failed(path: &Path) -> impl Fn(io::Error) -> KeyringError {
    move |error| KeyringError::File { path: path.to_owned(), error }
}
