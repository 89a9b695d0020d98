//! The file of root keys: one base64-encoded 32-byte key per line.
//!
//! Keys are only ever added, because a backup can be restored to a point before a rotation.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use novacron_atomic_file::Fsync;
use novacron_protocol::identity::secret::SymmetricKey;
use parking_lot::Mutex;

use super::error::KeyringError;
use crate::config::Config;

/// A member's key file. All methods block.
#[derive(Debug, Clone)]
pub(crate) struct KeyFile {
    pub(super) path: PathBuf,
    writing: Arc<Mutex<()>>,
}

impl KeyFile {
    pub(crate) fn of(config: &Config) -> Self {
        let path = config.secrets.key_file.clone();
        let path = path.unwrap_or_else(|| config.data_dir.join("secrets.key"));
        Self { path, writing: Arc::default() }
    }

    /// Reads the keys. A missing file has none.
    pub(super) fn read(&self) -> Result<Vec<SymmetricKey>, KeyringError> {
        match fs::read_to_string(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            text => text.and_then(|text| parse(&text)).map_err(|error| self.error(error)),
        }
    }

    /// Durably appends those of `new` that the file lacks. A file that has all may be read-only.
    pub(super) fn add(&self, mut new: Vec<SymmetricKey>) -> Result<(), KeyringError> {
        let _writing = self.writing.lock();
        let mut keys = self.read()?;
        new.retain(|key| !keys.contains(key));
        if new.is_empty() {
            return Ok(());
        }
        keys.extend(new);
        // Follow a symbolic link, so that the keys stay on the disk that the operator chose.
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        novacron_atomic_file::replace(&path, to_text(&keys).as_bytes(), Fsync::Yes)
            .map_err(|error| self.error(error))
    }

    /// Adds the keys of `text`, which is the content of another key file.
    pub(crate) fn import(&self, text: &str) -> Result<(), KeyringError> {
        self.add(parse(text).map_err(|error| self.error(error))?)
    }

    fn error(&self, error: io::Error) -> KeyringError {
        KeyringError::File { path: self.path.clone(), error }
    }
}

pub(super) fn to_text(keys: &[SymmetricKey]) -> String {
    keys.iter().map(|key| STANDARD.encode(key.0) + "\n").collect()
}

pub(super) fn decode_key(base64: &str) -> Option<SymmetricKey> {
    STANDARD.decode(base64).ok()?.try_into().ok().map(SymmetricKey)
}

fn parse(text: &str) -> io::Result<Vec<SymmetricKey>> {
    let keys: Option<_> = text.split_whitespace().map(decode_key).collect();
    keys.ok_or_else(|| io::Error::other("each line must be a key from `openssl rand -base64 32`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_keys_never_discards_the_content_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = KeyFile { path: dir.path().join("keys"), writing: Arc::default() };
        let [one, two] = [1, 2].map(|byte| SymmetricKey([byte; 32]));
        for key in [&one, &two, &one] {
            file.add(vec![key.clone()]).unwrap();
        }
        assert_eq!(file.read().unwrap(), [one.clone(), two]);

        fs::write(&file.path, "mistyped").unwrap();
        assert!(!file.add(vec![one]).unwrap_err().to_string().contains("mistyped"));
        assert_eq!(fs::read_to_string(&file.path).unwrap(), "mistyped");
    }
}
