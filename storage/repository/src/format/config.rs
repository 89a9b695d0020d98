//! The `config` object, which identifies a repository.

use bincode::{Decode, Encode};

use super::encoding::{decode, encode};
pub(crate) use super::key::CONFIG;
use super::key::RepositoryKey;
use super::layout::Layout;
use crate::error::{RepositoryError, Result};

const MAGIC: &[u8] = b"novacron-repository\n";
const VERSION: u8 = 1;

#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct Config {
    pub(crate) id: u128,
    pub(crate) layout: Layout,
}

impl Config {
    pub(crate) fn seal(&self, config_key: &RepositoryKey) -> Vec<u8> {
        let mut sealed = encode(self);
        config_key.seal(&mut sealed);
        let mut bytes = [MAGIC, &[VERSION], &sealed].concat();
        // A checksum without a key distinguishes damage from a wrong key.
        bytes.extend_from_slice(blake3::hash(&bytes).as_bytes());
        bytes
    }

    pub(crate) fn open(config_key: &RepositoryKey, bytes: &[u8]) -> Result<Self> {
        let (&version, sealed) = bytes
            .split_last_chunk::<32>()
            .filter(|(body, checksum)| blake3::hash(body) == **checksum)
            .and_then(|(body, _)| body.strip_prefix(MAGIC)?.split_first())
            .ok_or_else(|| RepositoryError::damaged(CONFIG, "its checksum does not match"))?;
        if version != VERSION {
            return Err(RepositoryError::UnsupportedVersion(version));
        }
        let mut sealed = sealed.to_vec();
        let plain = config_key.open(&mut sealed).ok_or(RepositoryError::WrongKey)?;
        let config: Self = decode(CONFIG, plain)?;
        if !config.layout.is_valid() {
            return Err(RepositoryError::damaged(CONFIG, "its sizes are out of range"));
        }
        Ok(config)
    }
}
