//! Encrypts the files of VMs with fscrypt. `docs/decisions/0025-encryption-at-rest.md` gives the reasons.
//!
//! Every directory that holds files of one VM is named after the VM's id. [`create_dir`] encrypts such a
//! directory, and the kernel then encrypts whatever QEMU, libvirt, swtpm or the agent put in it. A file
//! stays encrypted when it is moved out, as to the trash or to the volumes.
//!
//! Like the kernel's keys, the policy is global: no code that creates a directory can bypass it.

mod fscrypt;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use novacron_protocol::ByteCount;
use novacron_protocol::VmId;
use novacron_protocol::identity::secret::SymmetricKey;
use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags};
use std::ffi::OsStr;
use std::sync::LazyLock;
use uuid::Uuid;

use self::fscrypt::KeyId;
pub(crate) use self::fscrypt::is_encrypted;

const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Space that a conversion leaves free for the running guests.
const RESERVE_BYTES: u64 = 256 << 20;
/// Start of the name of a conversion's working directory.
const WORK_PREFIX: &str = "novacron-converting-";
static OWN_WORK_PREFIX: LazyLock<String> =
    LazyLock::new(|| format!("{WORK_PREFIX}{}-", Uuid::new_v4().simple()));

#[derive(Debug)]
struct Policy {
    /// The last one is for new VMs.
    keys: Vec<SymmetricKey>,
    required: BTreeSet<VmId>,
    /// The directories that hold the main directories of VMs and replicas.
    homes: Vec<PathBuf>,
}

static POLICY: Mutex<Policy> =
    Mutex::new(Policy { keys: Vec::new(), required: BTreeSet::new(), homes: Vec::new() });

/// Sets the host's storage keys, and the VMs that must be encrypted. Does no I/O.
pub(crate) fn set_policy(keys: Vec<SymmetricKey>, required: BTreeSet<VmId>) {
    let mut policy = POLICY.lock();
    (policy.keys, policy.required) = (keys, required);
}

/// Returns the host's storage keys, newest last.
pub(crate) fn storage_keys() -> Vec<SymmetricKey> {
    POLICY.lock().keys.clone()
}

/// Names the directories in which an encrypted subdirectory shows that a VM is encrypted.
pub(crate) fn set_homes(homes: Vec<PathBuf>) {
    POLICY.lock().homes = homes;
}

/// Whether a policy asks for the encryption of `vm`.
pub(crate) fn is_required(vm: VmId) -> bool {
    POLICY.lock().required.contains(&vm)
}

/// Whether new files of `vm` are encrypted. That continues after its policy has ended.
pub(crate) fn applies_to(vm: VmId) -> bool {
    is_required(vm) || encrypted_home(vm).is_some()
}

/// Whether the file system of `dir` can encrypt.
pub(crate) fn is_supported(dir: &Path) -> bool {
    fscrypt::key_of(dir).is_ok()
}

/// Makes the encrypted files on the file system of `dir` accessible, and returns the ids of the keys.
pub(crate) fn unlock(dir: &Path) -> Vec<KeyId> {
    storage_keys().iter().filter_map(|key| fscrypt::add_key(dir, key).ok()).collect()
}

/// Whether `dir` is encrypted with a key that this host does not have.
pub(crate) fn is_locked(dir: &Path) -> bool {
    is_encrypted(dir)
        && fscrypt::key_of(dir).is_ok_and(|key| key.is_some_and(|it| !unlock(dir).contains(&it)))
}

/// Returns the VM that `dir` is named after, if `dir` must be encrypted.
///
/// A VM or replica from before its policy is converted as a whole. Until then its files must be able to move
/// between its directories without a copy, which could delay a failover or fill the disk.
pub(crate) fn owner_of(dir: &Path) -> Option<VmId> {
    let vm = dir.file_name()?.to_str()?.parse().ok()?;
    let is_new = || homes_of(vm).iter().all(|home| !home.is_dir());
    (encrypted_home(vm).is_some() || is_required(vm) && is_new()).then_some(vm)
}

/// Creates the encrypted directory `dir` for `vm`, unless it exists. Its parent must exist.
pub(crate) fn create_dir(dir: &Path, vm: VmId, mode: u32) -> io::Result<()> {
    // The directory must never be visible under its name without its policy.
    let draft = draft_dir(dir, key_for(dir, Some(vm))?)?;
    fs::set_permissions(draft.path(), fs::Permissions::from_mode(mode))?;
    match rustix::fs::renameat_with(CWD, draft.path(), CWD, dir, RenameFlags::NOREPLACE) {
        Err(rustix::io::Errno::EXIST) => Ok(()),
        renamed => Ok(renamed?),
    }
}

/// Puts an empty encrypted file of mode 0600 at `path`, in a directory that is not encrypted.
pub(crate) fn create_file(path: &Path, vm: Option<VmId>) -> io::Result<()> {
    let draft = draft_dir(path, key_for(path, vm)?)?;
    Ok(tempfile::NamedTempFile::new_in(draft.path())?.into_temp_path().persist(path)?)
}

/// Atomically replaces the file or directory `path` of `vm` with an encrypted copy. Nothing may write to it meanwhile.
pub(crate) fn convert(path: &Path, vm: VmId) -> io::Result<()> {
    convert_with(path, key_for(path, Some(vm))?)
}

/// Like [`convert`], with the key of the directory `dir`, so that `path` can then be moved there.
pub(crate) fn convert_for(path: &Path, dir: &Path) -> io::Result<()> {
    convert_with(path, fscrypt::key_of(dir)?.ok_or(io::ErrorKind::CrossesDevices)?)
}

fn convert_with(path: &Path, key: KeyId) -> io::Result<()> {
    let needed: u64 = tree(path, 3)
        .iter()
        .filter_map(|it| it.symlink_metadata().ok())
        .map(|it| it.blocks() * 512)
        .sum();
    let space = rustix::fs::statvfs(parent(path))?;
    if space.f_bavail * space.f_frsize < needed + RESERVE_BYTES {
        let text = format!(
            "encrypting {} needs {} of free space",
            path.display(),
            ByteCount(needed + RESERVE_BYTES)
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }
    let work = tempfile::Builder::new().prefix(&*OWN_WORK_PREFIX).tempdir_in(parent(path))?;
    let (draft, copy) = (work.path().join("draft"), work.path().join("copy"));
    DirBuilder::new().mode(0o700).create(&draft)?;
    fscrypt::set_policy(&draft, key)?;
    let (mut command, inner) = (Command::new("cp"), draft.join("copy"));
    command.args(["--recursive", "--no-dereference", "--sparse=always"]).arg(path).arg(&inner);
    novacron_process::stdout(novacron_process::run(&mut command, &[], COPY_TIMEOUT)?)?;
    fs::rename(&inner, &copy)?;
    rustix::fs::syncfs(File::open(&draft)?)?;
    rustix::fs::renameat_with(CWD, &copy, CWD, path, RenameFlags::EXCHANGE)?;
    novacron_atomic_file::sync_parent(path)?;
    work.close()
}

/// Removes what the conversions of earlier processes have left below `dir`: an unfinished copy, or the plain original.
pub(crate) fn remove_leftovers(dir: &Path) {
    let is_left =
        |name: &str| name.starts_with(WORK_PREFIX) && !name.starts_with(&*OWN_WORK_PREFIX);
    for path in
        tree(dir, 3).iter().filter(|it| it.file_name().and_then(OsStr::to_str).is_some_and(is_left))
    {
        if let Err(error) = fs::remove_dir_all(path) {
            tracing::warn!(path = %path.display(), %error, "cannot remove the rest of an interrupted conversion");
        }
    }
}

/// Lists `path` and its entries, down to `depth` levels. Follows no symbolic link.
pub(crate) fn tree(path: &Path, depth: u8) -> Vec<PathBuf> {
    let entries =
        (depth > 0).then(|| fs::read_dir(path).ok()).flatten().into_iter().flatten().flatten();
    let below = entries.flat_map(|it| {
        tree(&it.path(), if it.file_type().is_ok_and(|it| it.is_dir()) { depth - 1 } else { 0 })
    });
    below.chain([path.to_owned()]).collect()
}

/// The main directories that `vm` and its replica would have.
fn homes_of(vm: VmId) -> Vec<PathBuf> {
    POLICY.lock().homes.iter().map(|home| home.join(vm.to_string())).collect()
}

fn encrypted_home(vm: VmId) -> Option<PathBuf> {
    let has_keys = !POLICY.lock().keys.is_empty();
    has_keys.then(|| homes_of(vm).into_iter().find(|dir| is_encrypted(dir))).flatten()
}

/// Chooses the key for the new `path`. All files of a VM share one, or they could not be moved between its directories.
fn key_for(path: &Path, vm: Option<VmId>) -> io::Result<KeyId> {
    if POLICY.lock().keys.is_empty() {
        return Err(io::Error::other("this host has not received its storage key yet"));
    }
    let keys = unlock(parent(path));
    let used = vm.and_then(encrypted_home).and_then(|home| fscrypt::key_of(&home).ok()?);
    used.or(keys.last().copied()).filter(|key| keys.contains(key)).ok_or_else(|| {
        io::Error::other(format!(
            "cannot encrypt files in {}: that needs ext4 with the feature `encrypt`",
            parent(path).display()
        ))
    })
}

/// Creates a temporary encrypted directory beside `path`.
fn draft_dir(path: &Path, key: KeyId) -> io::Result<tempfile::TempDir> {
    let draft = tempfile::Builder::new().prefix("draft-").tempdir_in(parent(path))?;
    fscrypt::set_policy(draft.path(), key).map(|()| draft)
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
