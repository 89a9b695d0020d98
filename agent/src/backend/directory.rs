//! Pools of qcow2 files, in a local directory or on a shared file system.
//!
//! In a local pool, a clone's backing file is in the host's image cache. In a shared pool, it is
//! `<folder>/base-<digest>.img`, a hard link to `images/<digest>.img`. The link count thus tells
//! whether an image is in use, and deleting from `images/` can never break a disk.
//!
//! In an encrypted pool, a disk is a copy of its image, and has no backing file.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_atomic_file::{AtomicFile, sync_parent};
use novacron_protocol::storage::pool::{DesiredPool, LockSupport, PoolSpace};
use novacron_protocol::{ByteCount, ObjectId, VmId};
use parking_lot::Mutex;
use serde_json::{Value, json};
use uuid::Uuid;

use super::encrypted::{Container, EncryptedDisk, PoolEncryption};
use super::lock_test::LockTest;
use super::{CachedImage, PoolKey, StorageBackend};
use crate::disk::native::{NativeDisk, NativeSource};
use crate::disk::passphrase::PassphraseId;
use crate::disk::progress::CopyObserver;
use crate::disk::{
    DiskLocation, QemuImage, RETAINED, StorageError, StorageResult, allocated_bytes, available_in,
    free_in, qemu_img, require_space,
};
use crate::encryption;
use crate::files::{self, Fsync, make_dir};

const IMAGES: &str = "images";
/// Free space needed for the header and tables of a new disk.
const NEW_DISK_BYTES: u64 = 1 << 20;

/// A pool in which each [`PoolKey`] is the file `<folder>/<file>`.
#[derive(Debug)]
pub struct DirectoryBackend {
    root: PathBuf,
    is_shared: bool,
    encryption: PoolEncryption,
    /// Keeps VMs that start together from each copying the same image.
    importing: Mutex<()>,
    lock_test: Mutex<LockTest>,
}

impl DirectoryBackend {
    /// Returns a pool that only this host uses.
    pub fn local(root: PathBuf) -> Self {
        let (encryption, importing, lock_test) = Default::default();
        Self { root, is_shared: false, encryption, importing, lock_test }
    }

    /// Returns a pool that all of its hosts have mounted at `root`.
    pub fn shared(root: PathBuf) -> Self {
        Self { is_shared: true, ..Self::local(root) }
    }

    /// Makes a shared pool use the passphrase of `desired`, if that has one.
    ///
    /// # Errors
    /// If the passphrase cannot be stored on this host.
    pub fn with_encryption_of(self, desired: &DesiredPool) -> StorageResult<Self> {
        Ok(Self { encryption: PoolEncryption::of(desired)?, ..self })
    }

    /// Returns the path of `folder`, after refreshing the kernel's view of it. Linux's NFS client
    /// otherwise reports another host's new file as missing for up to a minute; see "Directory
    /// entry caching" in nfs(5).
    fn folder(&self, folder: &str) -> PathBuf {
        let dir = self.root.join(folder);
        if self.is_shared {
            let _ = File::open(&self.root).and_then(|_| File::open(&dir));
        }
        dir
    }

    fn path(&self, key: &PoolKey) -> PathBuf {
        self.folder(&key.folder).join(&key.file)
    }

    /// Returns the path of `key`, creating its folder.
    fn new_path(&self, key: &PoolKey) -> StorageResult<PathBuf> {
        let dir = self.folder(&key.folder);
        // Other hosts do not have this host's key.
        let made = if self.is_shared { files::make_plain_dir(&dir) } else { make_dir(&dir) };
        made.map_err(failed("create", &dir))?;
        Ok(dir.join(&key.file))
    }

    /// Fails unless the pool has room for a new disk and `data_bytes`.
    fn require_space(&self, data_bytes: u64) -> StorageResult<()> {
        require_space(&self.root, ByteCount(data_bytes + NEW_DISK_BYTES))
    }

    /// Returns the backing file for the clone at `disk`.
    fn backing(&self, disk: &Path, (image, cached): &CachedImage) -> StorageResult<CachedImage> {
        if !self.is_shared {
            return Ok((image.clone(), cached.clone()));
        }
        let own = disk.with_file_name(format!("base-{}.img", image.digest));
        let common = self.new_path(&PoolKey::new(IMAGES, format!("{}.img", image.digest)))?;
        let link = || own.exists() || fs::hard_link(&common, &own).is_ok();
        if !link() {
            let _importing = self.importing.lock();
            if !link() {
                self.require_space(image.size.0)?;
                import_base(cached, &own, &common).map_err(failed("create", &own))?;
            }
        }
        Ok((image.clone(), own))
    }

    /// Writes an encrypted disk of `size` to `path`, with the content of `from`.
    fn write_encrypted(
        &self,
        (path, passphrase): (&Path, PassphraseId),
        size: ByteCount,
        from: Option<QemuImage>,
        observer: &dyn CopyObserver,
    ) -> StorageResult<()> {
        qemu_img::write_header(path, size, Some(passphrase))?;
        let disk = EncryptedDisk { container: SharedFile::at(path), passphrase };
        from.map_or(Ok(()), |from| qemu_img::fill(&from, &disk, observer))?;
        File::open(path).and_then(|file| file.sync_all()).map_err(failed("write", path))
    }

    /// Hides a disk from other users. NFS 4 lacks the POSIX ACLs that do this in a local pool.
    fn make_private(&self, path: &Path) -> io::Result<()> {
        if self.is_shared {
            fs::set_permissions(path, Permissions::from_mode(0o600))?;
            files::restrict_access(path);
        }
        Ok(())
    }
}

impl StorageBackend for DirectoryBackend {
    fn is_shared(&self) -> bool {
        self.is_shared
    }

    fn dir(&self) -> Option<&Path> {
        Some(&self.root)
    }

    fn is_encrypted(&self) -> bool {
        self.encryption.passphrase().is_some()
    }

    fn space(&self) -> StorageResult<PoolSpace> {
        let taken = allocated_by_disks(&self.root).map_err(failed("measure", &self.root))?;
        let free = free_in(&self.root).map_err(failed("measure", &self.root))?;
        let available = available_in(&self.root).map_err(failed("measure", &self.root))?;
        let capacity = ByteCount(free + taken);
        Ok(PoolSpace { capacity, free: ByteCount(available).min(capacity) })
    }

    fn test_locks(&self, is_manager: bool) -> LockSupport {
        self.lock_test.lock().step(&self.path(&PoolKey::new("pool", "lock")), is_manager)
    }

    fn locate(&self, key: &PoolKey) -> DiskLocation {
        locate(&self.root.join(&key.folder).join(&key.file), self.encryption.passphrase())
    }

    fn list(&self, folder: &str) -> StorageResult<Vec<String>> {
        let dir = self.folder(folder);
        let paths = files::optional(entries(&dir)).map_err(failed("list", &dir))?;
        let name = |path: PathBuf| Some(path.file_name()?.to_str()?.to_owned());
        Ok(paths.into_iter().flatten().filter_map(name).collect())
    }

    fn size(&self, key: &PoolKey) -> StorageResult<Option<ByteCount>> {
        self.exists(key)?.then(|| qemu_img::size_of(&self.path(key))).transpose()
    }

    fn exists(&self, key: &PoolKey) -> StorageResult<bool> {
        let path = self.path(key);
        path.try_exists().map_err(failed("access", &path))
    }

    fn is_open(&self, key: &PoolKey) -> bool {
        qemu_img::is_open(&self.path(key))
    }

    fn create(
        &self,
        key: &PoolKey,
        base: Option<&CachedImage>,
        size: ByteCount,
    ) -> StorageResult<()> {
        self.require_space(0)?;
        let path = self.new_path(key)?;
        // An encrypted disk is filled from the host's cache, because the pool's copy would be plain.
        let find = |base: &CachedImage| {
            if self.is_encrypted() { Ok(base.clone()) } else { self.backing(&path, base) }
        };
        let base = base.map(find).transpose()?;
        let create = |path: &Path| match (&base, self.encryption.passphrase()) {
            (Some((image, base)), None) => qemu_img::ensure(path, image, base, Some(size)),
            (None, None) => qemu_img::ensure_empty(path, size),
            (Some((image, base)), Some(passphrase)) => {
                qemu_img::check_fits(image, size)?;
                self.require_space(image.size.0)?;
                let from = qemu_img::base_image(image, base);
                self.write_encrypted((path, passphrase), size, Some(from), &|| false)
            }
            (None, Some(passphrase)) => {
                self.write_encrypted((path, passphrase), size, None, &|| false)
            }
        };
        if !self.is_shared {
            return create(&path);
        }
        // Unlike a rename, a link cannot replace a disk that another host has just created.
        let draft = path.with_file_name(format!("{}.new", Uuid::new_v4()));
        create(&draft).inspect_err(|_| drop(files::remove(&draft)))?;
        let linked = self.make_private(&draft).and_then(|()| fs::hard_link(&draft, &path));
        linked.and(files::remove(&draft)).and(sync_parent(&path)).map_err(failed("create", &path))
    }

    fn import(
        &self,
        key: &PoolKey,
        from: &DiskLocation,
        base: Option<&CachedImage>,
        observer: &dyn CopyObserver,
    ) -> StorageResult<()> {
        let path = self.new_path(key)?;
        let base = base.filter(|_| !self.is_encrypted());
        let base = base.map(|base| self.backing(&path, base)).transpose()?;
        let draft = path.with_extension("draft");
        let is_encrypted_volume = key.folder.parse::<VmId>().is_err()
            && from.native().is_some_and(NativeDisk::is_encrypted)
            && !encryption::storage_keys().is_empty();
        // The folder of detached volumes is not encrypted, but some of its files are.
        if !self.is_shared
            && (from.file().is_some_and(encryption::is_encrypted) || is_encrypted_volume)
            && !encryption::is_encrypted(&self.folder(&key.folder))
            && encryption::is_supported(&self.root)
        {
            encryption::create_file(&draft, None).map_err(failed("create", &draft))?;
        }
        let commit = |()| {
            let synced = self.make_private(&draft).and_then(|()| File::open(&draft)?.sync_all());
            let renamed = synced.and_then(|()| files::rename_durably(&draft, &path));
            renamed.map_err(failed("create", &path))
        };
        let copied = match self.encryption.passphrase() {
            Some(passphrase) => self.write_encrypted(
                (&draft, passphrase),
                from.size()?,
                Some(from.qemu_image()),
                observer,
            ),
            None => qemu_img::copy(from, &draft, base.as_ref(), observer),
        };
        copied.and_then(commit).inspect_err(|_| drop(files::remove(&draft)))
    }

    fn grow(&self, key: &PoolKey, size: ByteCount) -> StorageResult<()> {
        let path = self.path(key);
        match self.locate(key) {
            // Reading the header needs no process.
            DiskLocation::Native(disk) if qemu_img::size_of(&path)? < size => disk.grow(size),
            _ => qemu_img::grow(&path, size),
        }
    }

    fn flatten(&self, key: &PoolKey) -> StorageResult<()> {
        if self.is_encrypted() { Ok(()) } else { qemu_img::flatten(&self.path(key)) }
    }

    fn rebase(&self, key: &PoolKey, base: &CachedImage) -> StorageResult<()> {
        if self.is_encrypted() {
            return Ok(());
        }
        let path = self.path(key);
        let (image, base) = self.backing(&path, base)?;
        qemu_img::set_backing_file(&path, &image, &base)?;
        File::open(&path).and_then(|file| file.sync_all()).map_err(failed("write", &path))
    }

    fn rename(&self, from: &PoolKey, to: &PoolKey) -> StorageResult<()> {
        let (from, to) = (self.path(from), self.new_path(to)?);
        // NFS has no `RENAME_NOREPLACE`.
        if files::optional(to.symlink_metadata()).map_err(failed("access", &to))?.is_some() {
            return Err(failed("create", &to)(io::ErrorKind::AlreadyExists.into()));
        }
        files::rename_durably(&from, &to).map_err(failed("move", &from))
    }

    fn remove(&self, key: &PoolKey) -> StorageResult<()> {
        let path = self.path(key);
        let is_dir = path.symlink_metadata().is_ok_and(|found| found.is_dir());
        let removed = if is_dir { files::remove_all(&path) } else { files::remove(&path) };
        removed.map_err(failed("remove", &path))
    }

    fn remove_folder(&self, folder: &str) -> StorageResult<()> {
        let dir = self.folder(folder);
        files::remove_all(&dir).map_err(failed("remove", &dir))
    }

    fn remove_unused_bases(&self) -> StorageResult<()> {
        for file in self.list(IMAGES)? {
            // The directory may also hold files that are not ours.
            let digest = file.strip_suffix(".img").map(str::parse::<novacron_protocol::Digest>);
            let key = PoolKey::new(IMAGES, file);
            // Unlike `stat`, opening the file fetches its current link count from an NFS server.
            let found = File::open(self.path(&key)).and_then(|file| file.metadata());
            if matches!(digest, Some(Ok(_))) && found.is_ok_and(|found| found.nlink() == 1) {
                self.remove(&key)?;
            }
        }
        Ok(())
    }

    fn read_record(&self, key: &PoolKey) -> StorageResult<Option<Vec<u8>>> {
        let path = self.path(key);
        let stored = files::optional(fs::read(&path)).map_err(failed("read", &path))?;
        stored.map(|it| self.encryption.open_record(key, it)).transpose()
    }

    fn write_record(&self, key: &PoolKey, content: Option<&[u8]>) -> StorageResult<()> {
        let path = if content.is_some() { self.new_path(key)? } else { self.path(key) };
        let written = match content {
            Some(content) => {
                files::replace(&path, &self.encryption.seal_record(content), Fsync::Yes)
            }
            None => files::remove(&path).and(files::optional(sync_parent(&path)).map(drop)),
        };
        written.map_err(failed("write", &path))
    }
}

/// The file of an encrypted disk. QEMU's locks keep it from a second writer.
#[derive(Debug, derive_more::Display)]
struct SharedFile(String);

impl SharedFile {
    /// The path of a shared pool is ASCII.
    fn at(path: &Path) -> Self {
        Self(path.to_string_lossy().into_owned())
    }
}

impl Container for SharedFile {
    fn identity(&self) -> (ObjectId, &str) {
        (ObjectId::from_uuid(Uuid::nil()), &self.0)
    }

    fn source(&self) -> NativeSource<'_> {
        NativeSource::File(Path::new(&self.0))
    }

    fn qemu_options(&self) -> Value {
        json!({ "driver": "file", "filename": self.0 })
    }

    fn exists(&self) -> StorageResult<bool> {
        let path = Path::new(&self.0);
        path.try_exists().map_err(failed("access", path))
    }
}

/// Returns the disk in the file `path`.
pub(super) fn locate(path: &Path, passphrase: Option<PassphraseId>) -> DiskLocation {
    let encrypted = |passphrase| EncryptedDisk { container: SharedFile::at(path), passphrase };
    passphrase
        .map_or_else(|| path.to_owned().into(), |it| DiskLocation::Native(Arc::new(encrypted(it))))
}

/// Copies the image `cached` to `own`, and offers it to other clones as `common`.
fn import_base(cached: &Path, own: &Path, common: &Path) -> io::Result<()> {
    let (pending, mut file) = AtomicFile::create(own)?;
    io::copy(&mut File::open(cached)?, &mut file)?;
    file.sync_all()?;
    // Another host may have finished first.
    if fs::hard_link(common, own).is_ok() {
        return Ok(());
    }
    pending.commit(&file, Fsync::Yes)?;
    files::restrict_access(own);
    match fs::hard_link(own, common) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    }
}

fn failed(verb: &str, path: &Path) -> impl Fn(io::Error) -> StorageError {
    move |error| {
        let text = format!("cannot {verb} {}: {error}", path.display());
        match error.kind() {
            io::ErrorKind::StaleNetworkFileHandle | io::ErrorKind::TimedOut => {
                StorageError::Unavailable(text)
            }
            _ => StorageError::Refused(text),
        }
    }
}

/// Returns the bytes that the disks in the pool directory `vms` occupy.
pub(crate) fn allocated_by_disks(vms: &Path) -> io::Result<u64> {
    let mut sum = 0;
    // Search two levels: VM disks and volumes are in `vms/*/`, and replicas are in `vms/*/*/`.
    // Retained disks are in no VM's reservation, and are never evicted.
    for dir in entries(vms)?.into_iter().filter(|dir| !dir.ends_with(RETAINED)) {
        let files = entries(&dir).unwrap_or_default();
        let deeper: Vec<_> = files.iter().flat_map(|it| entries(it).unwrap_or_default()).collect();
        for file in files.into_iter().chain(deeper) {
            if file.extension().is_some_and(|ending| ending == "qcow2") {
                // Count each disk only up to its virtual size. Any excess, such as internal qcow2
                // snapshots, is not space that the scheduler can allocate to VMs.
                let seen = qemu_img::size_of(&file).unwrap_or_default();
                sum += allocated_bytes(&file).min(seen.0);
            }
        }
    }
    Ok(sum)
}

pub(crate) fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}
