//! Edits context files under a lock, preserving their comments and permissions.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use novacron_api::identity::login::TokenPair;
use novacron_atomic_file::{AtomicFile, Fsync};
use novacron_client::BearerToken;
use toml_edit::{DocumentMut, Value};

use super::{unreadable, unwritable};
use crate::clock;
use crate::error::{CliError, CliResult};

/// An open context file that other `novacron` processes cannot change. Without the lock, one of
/// them could reuse a refresh token, which ends the login.
pub(crate) struct ContextEditor {
    path: PathBuf,
    document: DocumentMut,
    _lock: File,
}

impl ContextEditor {
    /// Waits for the file's lock, then reads the file.
    pub(crate) fn open(path: &Path) -> CliResult<Self> {
        let lock = lock(path)?;
        let text = fs::read_to_string(path).map_err(|error| unreadable(path, &error))?;
        let document = text.parse::<DocumentMut>().map_err(|error| {
            CliError::new(format!("{} is not a context file: {}", path.display(), error.message()))
        })?;
        Ok(Self { path: path.to_owned(), document, _lock: lock })
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.document.get(key)?.as_str()
    }

    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.document[key] = toml_edit::value(value);
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.document.remove(key);
    }

    /// Replaces the credentials with the tokens of a login.
    pub(crate) fn set_login(&mut self, tokens: &TokenPair) -> CliResult {
        if BearerToken::parse(&tokens.access_token).is_none() {
            return Err(CliError::new("the member returned an invalid access token"));
        }
        // Refresh after 90 % of the lifetime, so that the token does not expire during a request.
        let refresh_at_ms = clock::wall().0 + u64::from(tokens.expires_in_s) * 900;
        self.set("token", tokens.access_token.as_str());
        self.set("refresh_token", tokens.refresh_token.as_str());
        self.set("refresh_at_ms", i64::try_from(refresh_at_ms).unwrap_or(i64::MAX));
        self.remove("refresh_key");
        if let Some(device) = &tokens.device {
            self.set("device", device.as_str());
        }
        Ok(())
    }

    /// Removes the tokens. Keeps `device`, which the next password login sends.
    pub(crate) fn clear_credentials(&mut self) {
        for key in ["token", "refresh_token", "refresh_at_ms", "refresh_key"] {
            self.remove(key);
        }
    }

    /// Writes the changes atomically, and keeps the lock.
    pub(crate) fn save(&self) -> CliResult {
        replace(&self.path, &self.document.to_string())
            .map_err(|error| unwritable(&self.path, &error))
    }
}

/// Locks a context until the returned file is closed. The lock is a separate file, because saving
/// replaces the context file.
pub(super) fn lock(path: &Path) -> CliResult<File> {
    let mut name =
        fs::canonicalize(path).map_err(|error| unreadable(path, &error))?.into_os_string();
    name.push(".lock");
    let file = File::options().create(true).append(true).mode(0o600).open(name);
    file.and_then(|file| file.lock().map(|()| file)).map_err(|error| unwritable(path, &error))
}

/// Atomically replaces the file at `path` with `text`, preserving its permissions.
pub(super) fn replace(path: &Path, text: &str) -> io::Result<()> {
    // Follow symlinks, so that the target is replaced rather than the link.
    let path = fs::canonicalize(path)?;
    let (pending, mut file) = AtomicFile::create(&path)?;
    file.write_all(text.as_bytes())?;
    file.set_permissions(fs::metadata(&path)?.permissions())?;
    pending.commit(&file, Fsync::Yes)
}
