//! Volumes: disks that belong to no VM, stored as `volumes/<id>.<name>.qcow2` in each storage
//! directory. Outside the default project, the file is `<id>.<name>.<project>.qcow2`.
//!
//! A disk becomes a volume when it is detached, or kept after its VM is deleted. A VM can later
//! attach the volume by its id. Detaching and attaching are atomic renames within one file system.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_protocol::limits::{NAME_LEN_MAX, VOLUMES_PER_HOST_MAX};
use novacron_protocol::storage::volume::{Volume, VolumeRequest};
use novacron_protocol::{ByteCount, Name, VolumeId};
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use crate::disk::{StorageError, StorageResult, qemu_img};
use crate::files;
use crate::files::make_dir;
use crate::storage::pools::StoragePools;
use crate::watched;

/// All volumes of this host.
#[derive(Debug, Clone)]
pub struct VolumeStore {
    dirs: Arc<StoragePools>,
    listed: Arc<watch::Sender<Vec<Volume>>>,
    /// Lock held while volume files are changed and rescanned, so that a stale volume list is never
    /// published.
    changing: Arc<Mutex<()>>,
}

const DIR: &str = "volumes";
const ENDING: &str = ".qcow2";

impl VolumeStore {
    pub(crate) fn open(dirs: Arc<StoragePools>) -> Self {
        let volumes = Self { dirs, listed: Arc::default(), changing: Arc::default() };
        volumes.handle_change();
        volumes
    }

    /// Lists the volumes again, after pools were mounted or unmounted.
    pub(crate) fn rescan(&self) {
        let _changing = self.changing.lock();
        self.handle_change();
    }

    /// Subscribes to the list of volumes, sorted by id.
    pub fn watch(&self) -> watch::Receiver<Vec<Volume>> {
        self.listed.subscribe()
    }

    /// Turns the disk at `path` in `pool` into a standalone volume named `<vm>-<disk>`. Succeeds
    /// even if the host already has the maximum number of volumes, so that the disk is not lost.
    pub(crate) fn detach(
        &self,
        path: &Path,
        pool: Option<&Name>,
        project: Option<&Name>,
        (vm, disk): (&Name, &str),
    ) -> StorageResult<()> {
        let _changing = self.changing.lock();
        let id = VolumeId::from_uuid(Uuid::now_v7());
        let volume_path = self.path(&file_name(id, &name_of(vm, disk), project), pool)?;
        files::rename_durably(path, &volume_path).map_err(disk_error)?;
        self.handle_change();
        Ok(())
    }

    /// Moves volume `id` to `path`, making it a VM's disk.
    pub(crate) fn attach(
        &self,
        id: VolumeId,
        pool: Option<&Name>,
        path: &Path,
    ) -> StorageResult<()> {
        let _changing = self.changing.lock();
        let (volume, volume_path) = self.find_or_rescan(id)?;
        if volume.pool.as_ref() != pool {
            return Err(StorageError::Refused(format!("volume {id} is in another pool")));
        }
        files::rename_durably(&volume_path, path).map_err(disk_error)?;
        self.handle_change();
        Ok(())
    }

    /// Creates, grows or deletes a volume. Repeating a request has no further effect.
    pub(crate) fn apply_request(&self, request: &VolumeRequest) -> StorageResult<()> {
        let _changing = self.changing.lock();
        match request {
            VolumeRequest::Create(volume) if self.find(volume.id).is_some() => {}
            VolumeRequest::Create(volume) => {
                self.check_limit()?;
                let file = file_name(volume.id, &volume.name, volume.project.as_ref());
                let path = self.path(&file, volume.pool.as_ref())?;
                qemu_img::ensure_empty(&path, volume.size)?;
            }
            VolumeRequest::Grow { id, size } => {
                let (_, path) = self.find_or_rescan(*id)?;
                qemu_img::grow(&path, *size)?;
            }
            VolumeRequest::Delete { id } => {
                let (_, path) = self.find_or_rescan(*id)?;
                fs::remove_file(path).map_err(disk_error)?;
            }
        }
        self.handle_change();
        Ok(())
    }

    fn check_limit(&self) -> StorageResult<()> {
        if self.listed.borrow().len() < VOLUMES_PER_HOST_MAX {
            return Ok(());
        }
        let text = format!("this host already has {VOLUMES_PER_HOST_MAX} volumes; delete some");
        Err(StorageError::Refused(text))
    }

    /// Returns the path for a new volume, creating its directory.
    fn path(&self, file: &str, pool: Option<&Name>) -> StorageResult<PathBuf> {
        let dir = self.dirs.require_mounted(pool)?.join(DIR);
        make_dir(&dir).map_err(disk_error)?;
        Ok(dir.join(file))
    }

    fn find(&self, id: VolumeId) -> Option<(Volume, PathBuf)> {
        let volume = self.listed.borrow().iter().find(|volume| volume.id == id).cloned()?;
        let dir = self.dirs.of(volume.pool.as_ref()).ok()?;
        let path = dir.join(DIR).join(file_name(id, &volume.name, volume.project.as_ref()));
        Some((volume, path))
    }

    /// Finds a volume, rescanning once in case its pool was mounted recently.
    fn find_or_rescan(&self, id: VolumeId) -> StorageResult<(Volume, PathBuf)> {
        let found = self.find(id).or_else(|| {
            self.handle_change();
            self.find(id)
        });
        let Some((volume, path)) = found else {
            let mut pools = self.dirs.pools();
            return Err(match pools.find(|(_, dir)| !self.dirs.is_mounted(dir)) {
                None => StorageError::Refused(format!("there is no volume {id} on this host")),
                Some((pool, _)) => StorageError::Unavailable(format!(
                    "cannot find volume {id}; pool {pool} is not mounted"
                )),
            });
        };
        self.dirs.require_mounted(volume.pool.as_ref())?;
        Ok((volume, path))
    }

    fn handle_change(&self) {
        let now = self.list();
        watched::publish(&self.listed, now);
    }

    fn list(&self) -> Vec<Volume> {
        let mut volumes = Vec::new();
        for (pool, dir) in self.dirs.mounted() {
            let dir = dir.join(DIR);
            let entries = match fs::read_dir(&dir) {
                Ok(entries) => entries,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => {
                    tracing::error!(dir = %dir.display(), %error, "cannot list volumes");
                    continue;
                }
            };
            for entry in entries.flatten() {
                let Some((id, name, project)) = entry.file_name().to_str().and_then(parse) else {
                    continue;
                };
                let path = entry.path();
                let size = match path.is_symlink() {
                    // Read the size with a timeout: a symlinked disk can be on any file system,
                    // including a hung one.
                    true => self.dirs.probe(&path, qemu_img::size_of).and_then(Result::ok),
                    false => qemu_img::size_of(&path).ok(),
                };
                let size = size.unwrap_or(ByteCount::ZERO);
                volumes.push(Volume { id, name, size, pool: pool.cloned(), project });
            }
        }
        volumes.sort_unstable_by_key(|volume| volume.id);
        if volumes.len() > VOLUMES_PER_HOST_MAX {
            let (all, listed) = (volumes.len(), VOLUMES_PER_HOST_MAX);
            tracing::warn!(
                all,
                listed,
                "too many volumes; the newest are hidden until others are deleted"
            );
            volumes.truncate(VOLUMES_PER_HOST_MAX);
        }
        volumes
    }
}

fn file_name(id: VolumeId, name: &Name, project: Option<&Name>) -> String {
    match project {
        Some(project) => format!("{id}.{name}.{project}{ENDING}"),
        None => format!("{id}.{name}{ENDING}"),
    }
}

/// Parses a volume's id, name and project from its file name.
fn parse(file: &str) -> Option<(VolumeId, Name, Option<Name>)> {
    let (id, name) = file.strip_suffix(ENDING)?.split_once('.')?;
    let (name, project) = match name.split_once('.') {
        Some((name, project)) => (name, Some(project.parse().ok()?)),
        None => (name, None),
    };
    Some((id.parse().ok()?, name.parse().ok()?, project))
}

/// Builds a volume name from the VM and disk names, such as `web-1-data`, truncated to
/// `NAME_LEN_MAX`.
fn name_of(vm: &Name, disk: &str) -> Name {
    let text: String = format!("{vm}-{disk}").chars().take(NAME_LEN_MAX).collect();
    text.trim_end_matches('-').parse().expect("a prefix of two joined names is a valid name")
}

fn disk_error(error: io::Error) -> StorageError {
    StorageError::Refused(format!("cannot update volume: {error}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    /// Opens the volumes of a host whose files are all in `dir`.
    fn open(dir: &Path, pools: BTreeMap<Name, PathBuf>) -> VolumeStore {
        VolumeStore::open(Arc::new(StoragePools::open(dir, dir.join("vms"), pools).unwrap()))
    }

    #[test]
    fn volume_is_named_after_vm_and_disk() {
        assert_eq!(name_of(&name("web-1"), "data").as_str(), "web-1-data");
        let long = name(&"x".repeat(62));
        assert_eq!(name_of(&long, "data"), long);
    }

    #[test]
    fn only_volume_file_names_parse() {
        let id = "0191e7a0-0000-7000-8000-000000000001";
        let found = parse(&format!("{id}.web-1-data.qcow2"));
        assert_eq!(found, Some((id.parse().unwrap(), name("web-1-data"), None)));
        for other in ["lost+found", "a.b.qcow2", &format!("{id}.draft"), &format!("{id}.A.qcow2")] {
            assert_eq!(parse(other), None, "{other}");
        }
    }

    #[test]
    fn list_is_current_after_concurrent_changes() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = open(dir.path(), BTreeMap::new());
        for round in 1..=30 {
            std::thread::scope(|scope| {
                for n in 0..4 {
                    let (path, volumes) = (dir.path().join(format!("{round}-{n}")), &volumes);
                    fs::write(&path, "").unwrap();
                    scope.spawn(move || {
                        volumes.detach(&path, None, None, (&name("web"), "data")).unwrap();
                    });
                }
            });
            assert_eq!(volumes.watch().borrow().len(), 4 * round);
        }
    }

    #[test]
    fn missing_volume_is_not_recreated_and_limit_loses_none() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = open(dir.path(), BTreeMap::new());
        let detach = || {
            let path = dir.path().join("disk");
            fs::write(&path, "").unwrap();
            volumes.detach(&path, None, None, (&name("web"), "data")).unwrap();
        };
        detach();
        let (first, path) = volumes.find(volumes.watch().borrow()[0].id).unwrap();
        fs::remove_file(&path).unwrap();
        let request = VolumeRequest::Grow { id: first.id, size: ByteCount::mib(1) };
        assert!(volumes.apply_request(&request).is_err());
        assert!(!path.exists(), "a missing volume must not be recreated empty");

        (0..=VOLUMES_PER_HOST_MAX).for_each(|_| detach());
        let oldest = volumes.watch().borrow()[0].id;
        assert_eq!(volumes.watch().borrow().len(), VOLUMES_PER_HOST_MAX);
        volumes.apply_request(&VolumeRequest::Delete { id: oldest }).unwrap();
        assert_eq!(volumes.watch().borrow().len(), VOLUMES_PER_HOST_MAX, "the next is listed");
    }

    #[test]
    fn volume_can_be_created_grown_attached_and_detached() {
        if std::process::Command::new("qemu-img").arg("--version").output().is_err() {
            eprintln!("skipped: qemu-img is not installed");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let pools = BTreeMap::from([(name("fast"), dir.path().join("fast"))]);
        let volumes = open(dir.path(), pools.clone());
        let all = volumes.watch();
        let id = VolumeId::from_uuid(Uuid::now_v7());
        let (size, pool) = (ByteCount::mib(1), Some(name("fast")));
        let volume = Volume {
            id,
            name: name("data"),
            size,
            pool: pool.clone(),
            project: Some(name("shop")),
        };
        for _ in 0..2 {
            volumes
                .apply_request(&VolumeRequest::Create(volume.clone()))
                .expect("a repeat is no error");
        }
        assert_eq!(all.borrow().as_slice(), std::slice::from_ref(&volume));
        volumes.apply_request(&VolumeRequest::Grow { id, size: ByteCount::mib(2) }).unwrap();
        assert_eq!(all.borrow()[0].size, ByteCount::mib(2));

        let path = dir.path().join("fast").join("disk.qcow2");
        assert!(volumes.attach(id, None, &path).is_err(), "it is in a pool");
        volumes.attach(id, pool.as_ref(), &path).unwrap();
        assert!(path.exists() && all.borrow().is_empty());
        let gone = volumes.apply_request(&VolumeRequest::Delete { id }).unwrap_err();
        assert!(gone.to_string().contains("there is no volume"), "{gone}");

        volumes
            .detach(&path, pool.as_ref(), volume.project.as_ref(), (&name("web"), "data"))
            .unwrap();
        let detached = all.borrow()[0].clone();
        assert_eq!((detached.name.as_str(), detached.size), ("web-data", ByteCount::mib(2)));
        assert_eq!(detached.project, volume.project);
        assert_ne!(detached.id, id, "a detached disk gets a new id");
        let again = open(dir.path(), pools.clone());
        assert_eq!(again.watch().borrow().as_slice(), std::slice::from_ref(&detached));
        volumes.apply_request(&VolumeRequest::Delete { id: detached.id }).unwrap();
        assert!(all.borrow().is_empty());
        let nowhere = Volume { pool: Some(name("slow")), ..volume };
        assert!(volumes.apply_request(&VolumeRequest::Create(nowhere)).is_err());
    }
}
