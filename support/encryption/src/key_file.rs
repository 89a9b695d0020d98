//! Small files with private keys, which may be encrypted with a key from a TPM, another disk or Vault.
//!
//! A daemon obtains that key at startup and calls [`protect`]. The code that reads and writes the files
//! need not know about it. An encrypted file is [`MAGIC`], the key's fingerprint, and the output of [`encrypt`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use novacron_atomic_file::Fsync;
use novacron_protocol::identity::secret::SymmetricKey;
use parking_lot::Mutex;

use crate::{decrypt, encrypt};

/// The start of an encrypted file.
pub const MAGIC: &[u8] = b"novacron encrypted key file 1\n";
const BYTES_MAX: u64 = 1 << 20;

static READ_KEYS: Mutex<Vec<SymmetricKey>> = Mutex::new(Vec::new());
static WRITE_KEYS: Mutex<BTreeMap<PathBuf, SymmetricKey>> = Mutex::new(BTreeMap::new());

/// Lets this process read the files that `key` has encrypted.
pub fn accept(key: &SymmetricKey) {
    let mut keys = READ_KEYS.lock();
    if !keys.contains(key) {
        keys.push(key.clone());
    }
}

/// Makes this process encrypt `path` with `key`, or not at all, and converts the file if it exists.
///
/// # Errors
/// If the file cannot be read or written.
pub fn protect(path: &Path, key: Option<&SymmetricKey>) -> io::Result<()> {
    key.inspect(|key| accept(key));
    match key {
        Some(key) => WRITE_KEYS.lock().insert(path.to_owned(), key.clone()),
        None => WRITE_KEYS.lock().remove(path),
    };
    let stored = match read_stored(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        stored => stored?,
    };
    if key.map_or(!stored.starts_with(MAGIC), |key| stored.starts_with(&header(key))) {
        return Ok(());
    }
    write(path, &read(path)?)
}

/// Reads a file of at most 1 MiB, and decrypts it if necessary.
///
/// # Errors
/// `PermissionDenied` if this process lacks the file's key, `InvalidData` if the file was modified, or any I/O error.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let stored = read_stored(path)?;
    if !stored.starts_with(MAGIC) {
        return Ok(stored);
    }
    let keys = READ_KEYS.lock();
    let found = keys.iter().find_map(|key| Some((key, stored.strip_prefix(&header(key)[..])?)));
    let locked =
        || io::Error::new(io::ErrorKind::PermissionDenied, "it is encrypted with an unknown key");
    let (key, ciphertext) = found.ok_or_else(locked)?;
    decrypt(key, MAGIC, ciphertext)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it fails authentication"))
}

/// Atomically and durably replaces `path` with a file of mode 0600, and overwrites the old file.
///
/// # Errors
/// If the file cannot be written.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let encrypted =
        WRITE_KEYS.lock().get(path).map(|key| [header(key), encrypt(key, MAGIC, content)].concat());
    let old = File::options().write(true).open(path);
    novacron_atomic_file::replace(path, encrypted.as_deref().unwrap_or(content), Fsync::Yes)?;
    // The old keys would otherwise stay in the disk's free space. An SSD may keep them regardless.
    if let Ok(mut old) = old
        && let Some(found) = Some(old.metadata()?).filter(|it| it.nlink() == 0)
    {
        old.write_all(&vec![0; found.len().min(BYTES_MAX) as usize])?;
        old.sync_data()?;
    }
    Ok(())
}

fn read_stored(path: &Path) -> io::Result<Vec<u8>> {
    let (file, mut stored) = (File::open(path)?, Vec::new());
    (&file).take(BYTES_MAX).read_to_end(&mut stored)?;
    // A file that was replaced meanwhile may have been overwritten.
    if file.metadata()?.nlink() == 0 { fs::read(path) } else { Ok(stored) }
}

fn header(key: &SymmetricKey) -> Vec<u8> {
    [MAGIC, &key.fingerprint().0].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate_key;

    #[test]
    fn file_is_converted_both_ways_and_needs_its_key() {
        let (dir, key) = (tempfile::tempdir().unwrap(), generate_key());
        let path = dir.path().join("key");
        write(&path, b"private").unwrap();
        let mut old = File::open(&path).unwrap();
        protect(&path, Some(&key)).unwrap();
        let mut freed = Vec::new();
        old.read_to_end(&mut freed).unwrap();
        assert_eq!(freed, [0; 7]);
        assert!(!fs::read(&path).unwrap().windows(7).any(|it| it == b"private"));
        assert_eq!(read(&path).unwrap(), b"private");

        READ_KEYS.lock().retain(|known| *known != key);
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        protect(&path, None).expect_err("a locked file must stay as it is");
        accept(&key);
        protect(&path, None).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"private");
    }
}
