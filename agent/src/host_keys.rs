//! The host's key files, and what protects them.
//!
//! | File | Content | Encrypted with |
//! |---|---|---|
//! | `host.key` | The host key. Exists only on a host with a TPM | The TPM |
//! | `identity.pem` | The key of the host's certificate | The host key |
//! | `site.keys` | The other hosts of a strict site, and their unlock keys | The host key |
//! | `journal/journal.key`, `storage.keys` | The keys of the journal and of the VMs' files | The host key and, in a strict site, the unlock key |
//!
//! A host never stores its own unlock key on disk. It gets it from another host, or derives it from the
//! storage keys that a member sends.

pub(crate) mod tpm;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use novacron_encryption::{derive_key, generate_key, key_file};
use novacron_protocol::HostId;
use novacron_protocol::identity::secret::SymmetricKey;
use novacron_protocol::storage::encryption::{DesiredEncryption, unlock_key};
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_protocol::wire::site::DesiredSite;
use novacron_transport::Identity;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::config::Config;
use crate::files::{self, Fsync};
use crate::{blocking, encryption, journal};

const HOST_KEY: &str = "host.key";
/// Names the host while its identity cannot be read.
const HOST_ID: &str = "host.id";
const SITE_KEYS: &str = "site.keys";
const STORAGE_KEYS: &str = "storage.keys";
/// Keeps the unlock key until the next boot, so that the agent can restart without help.
const UNLOCK_KEY: &str = "/run/novacron/unlock.key";

/// Failure to use the host's key files.
#[derive(Debug, thiserror::Error)]
pub enum HostKeyError {
    #[error(
        "cannot unseal {} with the TPM. No VM is touched. If the TPM was cleared or replaced, create a \
         token with `novacron token create --role host --host NAME`, and run `novacron-agent join --again TOKEN`. The cause: {cause}",
        path.display()
    )]
    Unseal { path: PathBuf, cause: io::Error },
    #[error("cannot use the host's key files: {0}")]
    Io(#[from] io::Error),
}

/// What a host of a strict site needs before it is unlocked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SiteKeys {
    /// The host's view of its site, without any credential.
    site: Option<DesiredSite>,
    peer_keys: BTreeMap<HostId, SymmetricKey>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct KeySet {
    /// Every storage key that the host has had, newest last. A restored control plane may not know all.
    storage: Vec<SymmetricKey>,
    strict: Option<SiteKeys>,
}

/// The host's keys. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct HostKeys {
    dir: Arc<Path>,
    host_key: Option<SymmetricKey>,
    /// The host key even if the files are about to do without it.
    unsealed: Option<SymmetricKey>,
    current: Arc<Mutex<KeySet>>,
    saved: Arc<Mutex<Option<KeySet>>>,
}

impl HostKeys {
    /// Unseals the host key, or creates one if the host has a TPM. The identity can then be used.
    pub(crate) fn open(config: &Config) -> Result<Self, HostKeyError> {
        let path = config.data_dir.join(HOST_KEY);
        let mut host_key = match (Self::unseal(config)?, tpm::device(&config.tpm)) {
            (Some(key), _) => Some(key),
            (None, Some(device)) => create_host_key(&path, device)?,
            (None, None) => None,
        };
        host_key.iter().for_each(key_file::accept);
        let unsealed = host_key.clone();
        host_key.take_if(|_| config.tpm == "none");
        for name in Identity::FILES.into_iter().chain([SITE_KEYS]) {
            key_file::protect(&config.data_dir.join(name), host_key.as_ref())?;
        }
        let strict = read_json(&config.data_dir.join(SITE_KEYS))?;
        let keys = Self {
            dir: config.data_dir.as_path().into(),
            host_key,
            unsealed,
            current: Arc::new(Mutex::new(KeySet { storage: Vec::new(), strict })),
            saved: Arc::default(),
        };
        if let Some(Ok(key)) = fs::read(UNLOCK_KEY).ok().map(<[u8; 32]>::try_from) {
            keys.offer_unlock_key(&SymmetricKey(key));
        }
        Ok(keys)
    }

    /// Lets this process read the sealed files, and returns their key. Changes nothing on disk.
    pub(crate) fn unseal(config: &Config) -> Result<Option<SymmetricKey>, HostKeyError> {
        let path = config.data_dir.join(HOST_KEY);
        let Some(sealed) = files::optional(fs::read(&path))? else { return Ok(None) };
        let key = tpm::unseal(&config.tpm, &sealed)
            .map_err(|cause| HostKeyError::Unseal { path, cause })?;
        key_file::accept(&key);
        Ok(Some(key))
    }

    /// Records which host the sealed files belong to.
    pub(crate) fn record_host(&self, host: HostId) -> io::Result<()> {
        match self.is_sealed() && Self::recorded_host(&self.dir) != Some(host) {
            true => {
                files::replace(&self.dir.join(HOST_ID), host.to_string().as_bytes(), Fsync::Yes)
            }
            false => Ok(()),
        }
    }

    pub(crate) fn recorded_host(data_dir: &Path) -> Option<HostId> {
        fs::read_to_string(data_dir.join(HOST_ID)).ok()?.parse().ok()
    }

    /// Moves away the files that a lost TPM has sealed, so that the host can join again. Returns their new directory.
    pub(crate) fn set_aside(data_dir: &Path) -> io::Result<PathBuf> {
        let aside = data_dir.join(format!("sealed-{}", Uuid::now_v7()));
        files::make_dir(&aside)?;
        // The host key goes last, so that an interrupted attempt is repeated.
        for name in
            Identity::FILES.into_iter().chain([journal::DIR, SITE_KEYS, STORAGE_KEYS, HOST_KEY])
        {
            files::optional(files::rename_durably(&data_dir.join(name), &aside.join(name)))?;
        }
        Ok(aside)
    }

    pub(crate) const fn is_sealed(&self) -> bool {
        self.host_key.is_some()
    }

    /// Whether the journal or the storage keys need an unlock key that this process has not been offered.
    pub(crate) fn is_locked(&self) -> bool {
        let is_locked = |path: &PathBuf| {
            key_file::read(path).is_err_and(|it| it.kind() == io::ErrorKind::PermissionDenied)
        };
        self.locked_files().iter().any(is_locked)
    }

    pub(crate) fn has_storage_keys(&self) -> bool {
        self.dir.join(STORAGE_KEYS).exists()
    }

    pub(crate) fn offer_unlock_key(&self, key: &SymmetricKey) {
        // A host that has just got a TPM still has files from before.
        [self.unsealed.as_ref(), None]
            .into_iter()
            .for_each(|host_key| key_file::accept(&combine(host_key, key)));
    }

    /// Adds the storage keys that a member has sent, oldest first.
    pub(crate) fn offer_storage_keys(&self, keys: &[SymmetricKey]) {
        keys.iter().for_each(|key| self.offer_unlock_key(&unlock_key(key)));
        let storage = &mut self.current.lock().storage;
        storage.retain(|key| !keys.contains(key));
        storage.extend_from_slice(keys);
    }

    /// Reads the storage keys of an unlocked host, and protects all files as they should be.
    pub(crate) fn load(&self) -> Result<(), HostKeyError> {
        let offered = std::mem::take(&mut self.current.lock().storage);
        self.offer_storage_keys(
            &read_json::<Vec<_>>(&self.dir.join(STORAGE_KEYS))?.unwrap_or_default(),
        );
        self.offer_storage_keys(&offered);
        encryption::set_policy(self.current.lock().storage.clone(), BTreeSet::new());
        self.save()?;
        if !self.is_sealed() {
            files::remove(&self.dir.join(HOST_KEY))?;
        }
        Ok(())
    }

    /// The site in which the host looks for its unlock key.
    pub(crate) fn site(&self) -> Option<DesiredSite> {
        self.current.lock().strict.as_ref()?.site.clone()
    }

    /// Answers the request of `host` for its unlock key.
    pub(crate) fn answer(&self, host: HostId) -> CallResponse {
        let key =
            self.current.lock().strict.as_ref().and_then(|it| it.peer_keys.get(&host).cloned());
        let Some(key) = key else {
            return CallResponse::Rejected(CallRejection::Forbidden(
                "this host keeps no key for it".to_owned(),
            ));
        };
        tracing::info!(%host, "gave another host its unlock key");
        CallResponse::Keys(vec![key])
    }

    /// Applies a desired state at once, and saves its keys in the background. The journal has them too.
    pub(crate) fn follow(&self, desired: Option<&DesiredEncryption>, site: Option<&DesiredSite>) {
        let DesiredEncryption { vms, is_strict, keys, peer_keys } =
            desired.cloned().unwrap_or_default();
        self.offer_storage_keys(&keys);
        let mut current = self.current.lock();
        current.strict = is_strict.then(|| {
            let mut site = site.cloned();
            if let Some(site) = &mut site {
                site.credentials.clear();
                site.peers.iter_mut().for_each(|peer| peer.bmc = None);
            }
            SiteKeys { site, peer_keys }
        });
        encryption::set_policy(current.storage.clone(), vms);
        let keys = self.clone();
        blocking::detach(move || {
            if let Err(error) = keys.save() {
                tracing::error!(%error, "cannot save the host's keys");
            }
        });
    }

    fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock();
        let current = self.current.lock().clone();
        if saved.as_ref() == Some(&current) {
            return Ok(());
        }
        // The files are never locked while the list of those who can unlock them is missing.
        let unlock = current.strict.as_ref().and(current.storage.last()).map(unlock_key);
        if let Some((site, unlock)) = current.strict.as_ref().zip(unlock.as_ref()) {
            key_file::write(&self.dir.join(SITE_KEYS), &serde_json::to_vec(site)?)?;
            let cached = Path::new(UNLOCK_KEY);
            cached.parent().map_or(Ok(()), files::make_dir)?;
            files::replace(cached, &unlock.0, Fsync::No)?;
        }
        let key =
            unlock.map(|it| combine(self.host_key.as_ref(), &it)).or_else(|| self.host_key.clone());
        self.locked_files().iter().try_for_each(|path| key_file::protect(path, key.as_ref()))?;
        if !current.storage.is_empty() {
            key_file::write(&self.dir.join(STORAGE_KEYS), &serde_json::to_vec(&current.storage)?)?;
        }
        if current.strict.is_none() {
            files::remove(&self.dir.join(SITE_KEYS))?;
        }
        *saved = Some(current);
        Ok(())
    }

    fn locked_files(&self) -> [PathBuf; 2] {
        [self.dir.join(journal::DIR).join(journal::KEY_FILE), self.dir.join(STORAGE_KEYS)]
    }
}

/// A TPM that does not work must not keep a host from running VMs, which it did without one.
fn create_host_key(path: &Path, device: &str) -> io::Result<Option<SymmetricKey>> {
    let key = generate_key();
    match tpm::seal(device, &key) {
        Ok(sealed) => files::replace(path, &sealed, Fsync::Yes).map(|()| Some(key)),
        Err(error) => {
            tracing::warn!(%error, device, "cannot use the TPM; this host's keys are not sealed");
            Ok(None)
        }
    }
}

fn combine(host_key: Option<&SymmetricKey>, unlock_key: &SymmetricKey) -> SymmetricKey {
    derive_key(unlock_key, "novacron host key files", host_key.map_or(&[], |key| &key.0))
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    Ok(files::optional(key_file::read(path))?
        .map(|json| serde_json::from_slice(&json))
        .transpose()?)
}
