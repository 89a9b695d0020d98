//! The kernel's file system encryption. The structures are those of `<linux/fscrypt.h>`; see
//! "Filesystem-level encryption (fscrypt)" in the kernel's documentation.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::path::Path;

use novacron_protocol::identity::secret::SymmetricKey;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

/// The kernel's name for a key: a hash of it.
pub(super) type KeyId = [u8; 16];

/// The sizes in these numbers are those of older or shorter structures.
const SET_POLICY: Opcode = opcode::read::<[u8; 12]>(b'f', 19);
const GET_POLICY: Opcode = opcode::read_write::<[u8; 9]>(b'f', 22);
const ADD_KEY: Opcode = opcode::read_write::<[u8; 80]>(b'f', 23);
/// Version 2, AES-256-XTS for contents, AES-256-CTS for names, and names padded to 32 bytes.
const POLICY_SETTINGS: [u8; 8] = [2, 1, 4, 3, 0, 0, 0, 0];
const KEY_SPEC_TYPE_IDENTIFIER: u32 = 2;

/// `fscrypt_policy_v2`
#[repr(C)]
#[derive(Default)]
struct Policy {
    settings: [u8; 8],
    key: KeyId,
}

/// `fscrypt_get_policy_ex_arg`
#[repr(C)]
struct PolicyRequest {
    size: u64,
    policy: Policy,
}

/// `fscrypt_add_key_arg`, followed by its key.
#[repr(C)]
#[derive(Default)]
struct NewKey {
    spec_type: u32,
    spec_reserved: u32,
    id: KeyId,
    id_padding: [u8; 16],
    size: u32,
    reserved: [u32; 9],
    key: [u8; 32],
}

/// Gives `key` to the file system of `dir` until it is unmounted. Idempotent.
pub(super) fn add_key(dir: &Path, key: &SymmetricKey) -> io::Result<KeyId> {
    let mut new =
        NewKey { spec_type: KEY_SPEC_TYPE_IDENTIFIER, size: 32, key: key.0, ..NewKey::default() };
    // SAFETY: the request reads the structure and `size` bytes after it, and writes `id`.
    unsafe { ioctl(File::open(dir)?, Updater::<ADD_KEY, _>::new(&mut new)) }?;
    Ok(new.id)
}

/// Makes the kernel encrypt everything that is created in the empty directory `dir`.
pub(super) fn set_policy(dir: &Path, key: KeyId) -> io::Result<()> {
    let mut policy = Policy { settings: POLICY_SETTINGS, key };
    // SAFETY: the request reads one policy of the version in its first byte.
    Ok(unsafe { ioctl(File::open(dir)?, Updater::<SET_POLICY, _>::new(&mut policy)) }?)
}

/// Returns the key that encrypts `path`, if any. Fails if its file system cannot encrypt.
pub(super) fn key_of(path: &Path) -> io::Result<Option<KeyId>> {
    let mut request = PolicyRequest { size: size_of::<Policy>() as u64, policy: Policy::default() };
    // SAFETY: the request writes `size`, and at most that many bytes after it.
    match unsafe { ioctl(File::open(path)?, Updater::<GET_POLICY, _>::new(&mut request)) } {
        Err(Errno::NODATA) => Ok(None),
        result => Ok(result.map(|()| Some(request.policy.key))?),
    }
}

/// Whether `path` exists and is encrypted. Follows a symbolic link, and needs no key.
pub(crate) fn is_encrypted(path: &Path) -> bool {
    let found = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    found.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::ENCRYPTED))
}
