//! Volumes: disks that belong to no VM, stored as `volumes/<id>.<name>.qcow2` in each storage
//! pool. Outside the default project, the file is `<id>.<name>.<project>.qcow2`.
//!
//! A disk becomes a volume when it is detached, or kept after its VM is deleted. A VM can later
//! attach the volume by its id. Detaching and attaching are atomic renames within one pool.

mod transfer;

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::backup::catalog::VOLUME_DISK;
use novacron_protocol::limits::{NAME_LEN_MAX, VOLUMES_PER_HOST_MAX};
use novacron_protocol::storage::trash::{TrashKind, TrashPart, TrashedDisk};
use novacron_protocol::storage::volume::{Volume, VolumeRequest};
use novacron_protocol::{ByteCount, Name, ObjectId, VolumeId};
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use crate::backend::{PoolDisk, PoolKey};
use crate::disk::{StorageError, StorageResult, qemu_img};
use crate::storage::pools::StoragePools;
use crate::storage::trash::{Trash, TrashRecord};
use crate::watched;

/// The volumes in this host's pools.
#[derive(Debug, Clone)]
pub struct VolumeStore {
    dirs: Arc<StoragePools>,
    listed: Arc<watch::Sender<Vec<Volume>>>,
    by_pool: Arc<Mutex<BTreeMap<Option<Name>, PoolVolumes>>>,
    moves: transfer::VolumeMoves,
    pub(super) trash: Trash,
}

/// The volumes of one pool that this host reports.
#[derive(Debug, Clone, Default)]
struct PoolVolumes {
    volumes: Vec<Volume>,
    /// False in a shared pool with another manager, where only volumes made here are reported.
    is_complete: bool,
    /// Held during a scan, so that a stale list is never published.
    scanning: Arc<Mutex<()>>,
}

const DIR: &str = "volumes";
const ENDING: &str = ".qcow2";
/// Name of a volume within its trash entry.
const TRASHED: &str = "volume.qcow2";

impl VolumeStore {
    pub(crate) fn open(dirs: Arc<StoragePools>) -> Self {
        let trash = Trash::open(Arc::clone(&dirs));
        Self { dirs, trash, listed: Arc::default(), by_pool: Arc::default(), moves: Arc::default() }
    }

    /// Lists the volumes in local pools again, after pools were mounted or unmounted.
    pub(crate) fn rescan(&self) {
        for pool in self.pools().filter(|pool| !self.dirs.is_shared(pool.as_ref())) {
            self.handle_change(pool.as_ref(), None);
        }
    }

    /// Stops reporting the volumes of pools that this host no longer has.
    pub(crate) fn forget_removed_pools(&self) {
        self.publish(|_| {});
    }

    /// Subscribes to the list of volumes, sorted by id.
    pub fn watch(&self) -> watch::Receiver<Vec<Volume>> {
        self.listed.subscribe()
    }

    /// Turns `disk` into a standalone volume named `<vm>-<name>`. Succeeds even if the host already
    /// has the maximum number of volumes, so that the disk is not lost.
    pub(crate) fn detach(
        &self,
        disk: &PoolDisk,
        project: Option<&Name>,
        names: (&Name, &str),
    ) -> StorageResult<()> {
        self.detach_as(VolumeId::from_uuid(Uuid::now_v7()), disk, project, names)
    }

    /// Like [`Self::detach`], with the id for the volume.
    pub(crate) fn detach_as(
        &self,
        id: VolumeId,
        disk: &PoolDisk,
        project: Option<&Name>,
        (vm, name): (&Name, &str),
    ) -> StorageResult<()> {
        let key = PoolKey::new(DIR, file_name(id, &name_of(vm, name), project));
        if let Some(thin) = disk.backend.as_thin() {
            thin.sync_disk(disk.key.clone()).check_current()?;
        }
        disk.backend.rename(&disk.key, &key)?;
        self.handle_change(disk.pool.as_ref(), Some(id));
        Ok(())
    }

    /// Makes volume `id` the VM's disk `to`.
    pub(crate) fn attach(&self, id: VolumeId, to: &PoolDisk) -> StorageResult<()> {
        let Some((_, from)) = self.find_in(to.pool.as_ref(), id)? else {
            self.locate(id)?;
            return Err(StorageError::Refused(format!("volume {id} is in another pool")));
        };
        to.backend.rename(&from.key, &to.key)?;
        self.handle_change(to.pool.as_ref(), None);
        Ok(())
    }

    /// Creates, grows, moves or deletes a volume. Repeating a request has no further effect.
    pub(crate) fn apply_request(&self, request: &VolumeRequest) -> StorageResult<()> {
        let (id, disk) = match request {
            VolumeRequest::Create(volume) => {
                let disk = self.disk_of(volume)?;
                if !disk.exists()? {
                    self.check_limit()?;
                    disk.backend.create(&disk.key, None, volume.size)?;
                }
                (volume.id, disk)
            }
            VolumeRequest::Grow { id, size } => {
                let (_, disk) = self.locate(*id)?;
                disk.backend.grow(&disk.key, *size)?;
                (*id, disk)
            }
            VolumeRequest::Move { id, from, to, is_cancelled } => {
                return self.transfer(*id, from.as_ref(), to.as_ref(), &|| *is_cancelled, &|| {
                    Duration::ZERO
                });
            }
            VolumeRequest::Delete { id } => {
                let (_, disk) = self.locate(*id)?;
                disk.backend.remove(&disk.key)?;
                (*id, disk)
            }
            VolumeRequest::Trash { id } => (*id, self.move_to_trash(*id)?),
            VolumeRequest::Restore(volume) => (volume.id, self.restore(volume)?),
        };
        self.handle_change(disk.pool.as_ref(), Some(id));
        Ok(())
    }

    fn move_to_trash(&self, id: VolumeId) -> StorageResult<PoolDisk> {
        let (Volume { name, size, pool, project, .. }, disk) = self.locate(id)?;
        let part = TrashPart {
            name: Some(name),
            project,
            disks: vec![TrashedDisk { name: None, size, volume: None }],
            ..TrashPart::new(ObjectId::from_uuid(id.as_uuid()), TrashKind::Volume)
        };
        self.trash.put(
            pool.as_ref(),
            TrashRecord::new(part),
            &[(disk.clone(), TRASHED.to_owned())],
        )?;
        Ok(disk)
    }

    fn restore(&self, volume: &Volume) -> StorageResult<PoolDisk> {
        let entry = ObjectId::from_uuid(volume.id.as_uuid());
        self.trash.take(volume.pool.as_ref(), entry, |backend, record| {
            self.check_limit()?;
            let to = self.disk_of(volume)?.key;
            record
                .files(backend)?
                .iter()
                .try_for_each(|file| backend.rename(&record.key(file), &to))
        })?;
        Ok(self.locate(volume.id)?.1)
    }

    fn check_limit(&self) -> StorageResult<()> {
        if self.listed.borrow().len() < VOLUMES_PER_HOST_MAX {
            return Ok(());
        }
        let text = format!("this host already has {VOLUMES_PER_HOST_MAX} volumes; delete some");
        Err(StorageError::Refused(text))
    }

    /// Returns where `volume` is or would be stored.
    pub(crate) fn disk_of(&self, volume: &Volume) -> StorageResult<PoolDisk> {
        let file = file_name(volume.id, &volume.name, volume.project.as_ref());
        self.dirs.disk(volume.pool.as_ref(), PoolKey::new(DIR, file))
    }

    /// Finds a volume in any pool of this host.
    pub(crate) fn locate(&self, id: VolumeId) -> StorageResult<(Volume, PoolDisk)> {
        let likely = self.listed.borrow().iter().find(|it| it.id == id).map(|it| it.pool.clone());
        let mut error = StorageError::Refused(format!("there is no volume {id} on this host"));
        for pool in likely.into_iter().chain(self.pools()) {
            match self.find_in(pool.as_ref(), id) {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => {}
                Err(why) => {
                    error = StorageError::Unavailable(format!("cannot find volume {id}; {why}"));
                }
            }
        }
        Err(error)
    }

    pub(super) fn find_in(
        &self,
        pool: Option<&Name>,
        id: VolumeId,
    ) -> StorageResult<Option<(Volume, PoolDisk)>> {
        let found = self.list(pool)?.into_iter().find(|(volume, _)| volume.id == id);
        Ok(found.map(|(volume, disk)| (Volume { size: self.size_of(&disk), ..volume }, disk)))
    }

    fn pools(&self) -> impl Iterator<Item = Option<Name>> {
        iter::once(None).chain(self.dirs.names().into_iter().map(Some))
    }

    /// Updates the list of volumes after this host has created or changed the volume `changed`.
    pub(crate) fn handle_change(&self, pool: Option<&Name>, changed: Option<VolumeId>) {
        if let Err(error) = self.scan_for(pool, changed) {
            tracing::warn!(%error, "cannot list volumes");
        }
    }

    /// Lists the volumes in `pool` again. Returns whether this host reports all of them.
    pub(crate) fn scan(&self, pool: Option<&Name>) -> StorageResult<bool> {
        self.scan_for(pool, None)
    }

    fn scan_for(&self, pool: Option<&Name>, changed: Option<VolumeId>) -> StorageResult<bool> {
        let is_shared = self.dirs.is_shared(pool);
        if !is_shared && !self.dirs.is_mounted(pool) {
            self.publish(|all| all.entry(pool.cloned()).or_default().volumes.clear());
            return Ok(false);
        }
        let current = || self.by_pool.lock().entry(pool.cloned()).or_default().clone();
        let scanning = current().scanning;
        let _scanning = scanning.lock();
        let (old, is_complete) = (current(), !is_shared || self.dirs.is_manager(pool));
        // Only the manager resizes a shared volume, so a size stays valid until that role changes.
        let known =
            if is_shared && old.is_complete == is_complete { &old.volumes[..] } else { &[] };
        let mut volumes = Vec::new();
        if is_complete || changed.is_some() || !known.is_empty() {
            for (volume, disk) in self.list(pool)? {
                let is_changed = changed == Some(volume.id);
                let size = match known.iter().find(|it| it.id == volume.id) {
                    Some(known) if !is_changed && known.size > ByteCount::ZERO => known.size,
                    None if !is_changed && !is_complete => continue,
                    _ => self.size_of(&disk),
                };
                volumes.push(Volume { size, ..volume });
            }
        }
        self.publish(|all| {
            drop(all.insert(pool.cloned(), PoolVolumes { volumes, is_complete, ..old }));
        });
        Ok(is_complete)
    }

    /// Lists the volumes in `pool`, without their sizes.
    fn list(&self, pool: Option<&Name>) -> StorageResult<Vec<(Volume, PoolDisk)>> {
        let folder = self.dirs.disk(pool, PoolKey::new(DIR, ""))?;
        let volume = |file: String| {
            let (id, name, project) = parse(&file)?;
            let volume = Volume { id, name, size: ByteCount::ZERO, pool: pool.cloned(), project };
            Some((volume, PoolDisk { key: PoolKey::new(DIR, file), ..folder.clone() }))
        };
        Ok(folder.backend.list(DIR)?.into_iter().filter_map(volume).collect())
    }

    /// Returns the virtual size of a volume, or zero if it is unreadable.
    pub(super) fn size_of(&self, disk: &PoolDisk) -> ByteCount {
        let size = match disk.location().file().filter(|path| path.is_symlink()) {
            // Read the size with a timeout: a symlinked disk can be on any file system, including
            // a hung one.
            Some(path) => self.dirs.probe(path, qemu_img::size_of).and_then(Result::ok),
            None => disk.size().ok().flatten(),
        };
        size.unwrap_or(ByteCount::ZERO)
    }

    /// Changes the lists of the pools, and publishes their union.
    fn publish(&self, change: impl FnOnce(&mut BTreeMap<Option<Name>, PoolVolumes>)) {
        let mut all = self.by_pool.lock();
        change(&mut all);
        let pools: Vec<_> = self.pools().collect();
        all.retain(|pool, _| pools.contains(pool));
        let mut volumes: Vec<Volume> = all.values().flat_map(|it| &it.volumes).cloned().collect();
        volumes.sort_by_key(|volume| volume.id);
        volumes.dedup_by_key(|volume| volume.id);
        let count = volumes.len();
        volumes.truncate(VOLUMES_PER_HOST_MAX);
        if count > volumes.len() {
            tracing::warn!(
                count,
                "too many volumes; the newest are hidden until others are deleted"
            );
        }
        watched::publish(&self.listed, volumes);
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
/// `NAME_LEN_MAX`. A restored volume has just the name of the VM that carried it.
fn name_of(vm: &Name, disk: &str) -> Name {
    if disk == VOLUME_DISK {
        return vm.clone();
    }
    let text: String = format!("{vm}-{disk}").chars().take(NAME_LEN_MAX).collect();
    text.trim_end_matches('-').parse().expect("a prefix of two joined names is a valid name")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::testing::with_local_pools;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    /// Opens the volumes of a host whose files are all in `dir`.
    fn open(dir: &Path) -> VolumeStore {
        with_local_pools(dir, &["fast"]).volumes().clone()
    }

    /// Creates an empty file in the default directory, and makes it a volume.
    fn detach_file(volumes: &VolumeStore, file: String) {
        let disk = volumes.dirs.disk(None, PoolKey::new("", file)).unwrap();
        fs::write(disk.location().file().unwrap(), "").unwrap();
        volumes.detach(&disk, None, (&name("web"), "data")).unwrap();
    }

    #[test]
    fn move_that_nobody_asks_for_any_more_leaves_the_volume_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let (volumes, id, fast) =
            (open(dir.path()), VolumeId::from_uuid(Uuid::now_v7()), name("fast"));
        let volume =
            Volume { id, name: name("data"), size: ByteCount::mib(1), pool: None, project: None };
        volumes.apply_request(&VolumeRequest::Create(volume)).unwrap();
        for (request_age, pool) in [(Duration::MAX, None), (Duration::ZERO, Some(fast.clone()))] {
            let moved = volumes.transfer(id, None, Some(&fast), &|| false, &|| request_age);
            assert_eq!((moved.is_ok(), volumes.locate(id).unwrap().0.pool), (pool.is_some(), pool));
        }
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
        let volumes = open(dir.path());
        for round in 1..=30 {
            std::thread::scope(|scope| {
                for n in 0..4 {
                    let volumes = &volumes;
                    scope.spawn(move || detach_file(volumes, format!("{round}-{n}")));
                }
            });
            assert_eq!(volumes.watch().borrow().len(), 4 * round);
        }
    }

    #[test]
    fn missing_volume_is_not_recreated_and_limit_loses_none() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = open(dir.path());
        let detach = || detach_file(&volumes, "disk".to_owned());
        detach();
        let first = volumes.watch().borrow()[0].clone();
        let path = volumes.disk_of(&first).unwrap().location().file().unwrap().to_owned();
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
        let dir = tempfile::tempdir().unwrap();
        let volumes = open(dir.path());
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

        let [outside, disk] = [None, pool.as_ref()]
            .map(|pool| volumes.dirs.disk(pool, PoolKey::new("vm", "disk.qcow2")).unwrap());
        assert!(volumes.attach(id, &outside).is_err(), "it is in a pool");
        volumes.attach(id, &disk).unwrap();
        assert!(disk.exists().unwrap() && all.borrow().is_empty());
        let gone = volumes.apply_request(&VolumeRequest::Delete { id }).unwrap_err();
        assert!(gone.to_string().contains("there is no volume"), "{gone}");

        volumes.detach(&disk, volume.project.as_ref(), (&name("web"), "data")).unwrap();
        let detached = all.borrow()[0].clone();
        assert_eq!((detached.name.as_str(), detached.size), ("web-data", ByteCount::mib(2)));
        assert_eq!(detached.project, volume.project);
        assert_ne!(detached.id, id, "a detached disk gets a new id");
        let again = open(dir.path());
        assert_eq!(again.watch().borrow().as_slice(), std::slice::from_ref(&detached));
        volumes.apply_request(&VolumeRequest::Delete { id: detached.id }).unwrap();
        assert!(all.borrow().is_empty());
        let nowhere = Volume { pool: Some(name("slow")), ..volume };
        assert!(volumes.apply_request(&VolumeRequest::Create(nowhere)).is_err());
    }
}
