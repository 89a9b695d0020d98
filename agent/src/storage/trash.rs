//! The trash of this host's pools.
//!
//! An entry's files stay in their pools as `<folder>/<entry>.<file>`, so that adding and restoring
//! it takes only renames. The record `<entry>.entry` is written first and removed last. The folder
//! is `trash`, which counts as free space, or `retained` for entries that must not be evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::encoding::tagged;
use novacron_protocol::storage::trash::{TrashListing, TrashPart};
use novacron_protocol::vm::{DiskOrigin, TargetState};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::{ByteCount, Digest, Name, ObjectId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::backend::{PoolDisk, PoolKey, StorageBackend};
use crate::disk::{RETAINED, StorageError, StorageResult, TRASH, free_in};
use crate::storage::pools::StoragePools;
use crate::{blocking, watched};

const RECORD: &str = "entry";
/// A record of an entry that a host is restoring. The manager of a shared pool may be another host.
pub(crate) const PINNED: &str = "pinned";
/// A pool is short of space with less than a tenth free, or this much if that is less. Guests need
/// longer than [`DIRECTORY_INTERVAL`] to write it.
const RESERVE_MAX: ByteCount = ByteCount::gib(8);
/// Like [`RESERVE_MAX`], for an LVM or ZFS pool, which is measured a tenth as often.
const THIN_RESERVE_MAX: ByteCount = ByteCount::gib(80);
/// Free space below which a failure to write a record is blamed on the full pool.
const FULL_BYTES: u64 = 1 << 20;
/// Interval between checks of a directory's free space.
pub(crate) const DIRECTORY_INTERVAL: Duration = Duration::from_secs(1);
/// The share of a listing that is left for the names of the pools.
const POOL_NAMES_BYTES: usize = 8 << 10;

/// The trash of all pools of this host.
#[derive(Debug, Clone)]
pub struct Trash {
    dirs: Arc<StoragePools>,
    /// Each lock is held during I/O on its pool.
    pools: Arc<Mutex<ByPool<Arc<Mutex<PoolTrash>>>>>,
    listed: Arc<watch::Sender<TrashParts>>,
    orders: Arc<watch::Sender<TrashOrders>>,
}

/// The parts in each pool that has been read, oldest first.
pub(crate) type TrashParts = ByPool<Vec<TrashPart>>;

type ByPool<T> = BTreeMap<Option<Name>, T>;

/// The records of one pool. An evicted entry stays until the control plane has learned of it.
type PoolTrash = BTreeMap<ObjectId, TrashRecord>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct TrashOrders {
    purges: BTreeSet<ObjectId>,
    /// The entries from which a VM is being restored.
    in_use: BTreeSet<ObjectId>,
}

/// The description of an entry's files in one pool.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TrashRecord {
    pub(crate) part: TrashPart,
    /// Orders the entries of a pool without a clock.
    sequence: u64,
    /// The number of pools in which this host stored parts of the entry.
    pub(crate) parts: usize,
    /// The image files that must stay in the host's cache.
    pub(crate) bases: Vec<Digest>,
    /// Whether the root disk was flattened, although its snapshots still need the image.
    pub(crate) snapshots_need_base: bool,
}

impl TrashRecord {
    pub(crate) fn new(part: TrashPart) -> Self {
        Self { part, sequence: 0, parts: 1, bases: Vec::new(), snapshots_need_base: false }
    }

    /// Whether the part may be purged for its space. One without disks would free next to nothing,
    /// and take the rest of its entry with it.
    fn is_evictable(&self) -> bool {
        !self.part.is_kept && self.part.disks.iter().any(|disk| disk.volume.is_none())
    }

    /// Returns the place of the entry's `file`.
    pub(crate) fn key(&self, file: &str) -> PoolKey {
        let folder = if self.part.is_kept { RETAINED } else { TRASH };
        PoolKey::new(folder, format!("{}.{file}", self.part.id))
    }

    /// Returns the entry's files among the `listed` ones of its folder.
    fn own(&self, listed: &[String]) -> Vec<String> {
        let prefix = self.key("").file;
        let files = listed.iter().filter_map(|file| file.strip_prefix(&prefix));
        files.filter(|file| *file != RECORD).map(str::to_owned).collect()
    }

    /// Lists the entry's disks. In a directory, the list also has its other files.
    pub(crate) fn files(&self, backend: &dyn StorageBackend) -> StorageResult<Vec<String>> {
        Ok(self.own(&backend.list(&self.key("").folder)?))
    }

    fn erase(&self, backend: &dyn StorageBackend) -> StorageResult<()> {
        self.files(backend)?.iter().try_for_each(|file| backend.remove(&self.key(file)))?;
        let mut records = self.own(&backend.list_records(&self.key("").folder)?);
        records.push(RECORD.to_owned());
        records.iter().try_for_each(|file| backend.write_record(&self.key(file), None))
    }
}

impl Trash {
    pub(crate) fn open(dirs: Arc<StoragePools>) -> Self {
        let (pools, listed, orders) = Default::default();
        Self { dirs, pools, listed, orders }
    }

    /// Subscribes to the content. See [`listings`].
    pub(crate) fn watch(&self) -> watch::Receiver<TrashParts> {
        self.listed.subscribe()
    }

    /// Takes the orders in `set`, whose pools must be configured. Does no I/O.
    pub(crate) fn handle_desired(&self, set: &DesiredSet) {
        let in_use = set.vms.iter().filter_map(|vm| match vm.origin {
            DiskOrigin::Trash(entry, _) if vm.target != TargetState::Absent => Some(entry),
            _ => None,
        });
        let (purges, in_use) = (set.purges.iter().copied().collect(), in_use.collect());
        watched::publish(&self.orders, TrashOrders { purges, in_use });
        self.listed.send_if_modified(|all| {
            let before = all.len();
            all.retain(|pool, _| self.is_responsible(pool.as_ref()));
            all.len() < before
        });
    }

    /// Whether this host lists and purges the trash of `pool`.
    fn is_responsible(&self, pool: Option<&Name>) -> bool {
        pool.is_none_or(|name| self.dirs.names().contains(name))
            && (!self.dirs.is_shared(pool) || self.dirs.is_manager(pool))
    }

    /// Moves `files` of `pool` to the entry of `record`, under the given names. A repeated call adds
    /// the files that remain, and keeps the first record. Returns that, unless the pool is so full
    /// that the files were deleted instead.
    pub(crate) fn put(
        &self,
        pool: Option<&Name>,
        mut record: TrashRecord,
        files: &[(PoolDisk, String)],
    ) -> StorageResult<Option<TrashRecord>> {
        record.part.size = files.iter().map(|(file, _)| file.occupied()).sum();
        self.change(pool, |backend, all| {
            let id = record.part.id;
            if all.get(&id).is_none_or(|known| known.part.is_evicted) {
                record.sequence = all.values().map(|it| it.sequence + 1).max().unwrap_or(0);
                let bytes = tagged::encode(&record).expect("a record always encodes");
                match backend.write_record(&record.key(RECORD), Some(&bytes)) {
                    // Deleting something is the remedy for a full pool, so it must not fail.
                    Err(_) if record.is_evictable() && is_full(backend) => {
                        record.part.is_evicted = true;
                    }
                    written => written?,
                }
                all.insert(id, record);
            }
            let stored = Some(&all[&id]).filter(|it| !it.part.is_evicted);
            files.iter().try_for_each(|(file, name)| match stored {
                Some(record) => backend.rename(&file.key, &record.key(name)),
                None => backend.remove(&file.key),
            })?;
            Ok(stored.cloned())
        })
    }

    /// Returns the record of entry `id` in `pool`.
    pub(crate) fn find(
        &self,
        pool: Option<&Name>,
        id: ObjectId,
    ) -> StorageResult<Option<TrashRecord>> {
        self.change(pool, |_, all| Ok(all.get(&id).filter(|it| !it.part.is_evicted).cloned()))
    }

    /// Lets `take` move the files of entry `id` out of the trash of `pool`, then removes the rest.
    /// Does nothing without such an entry.
    pub(crate) fn take(
        &self,
        pool: Option<&Name>,
        id: ObjectId,
        take: impl FnOnce(&dyn StorageBackend, &TrashRecord) -> StorageResult<()>,
    ) -> StorageResult<()> {
        self.change(pool, |backend, all| {
            if let Some(record) = all.get(&id).filter(|it| !it.part.is_evicted) {
                take(backend, record)?;
                record.erase(backend)?;
                all.remove(&id);
            }
            Ok(())
        })
    }

    /// Returns the image files on which disks in the trash are overlays.
    pub(crate) fn bases(&self) -> StorageResult<Vec<Digest>> {
        self.change(None, |_, all| Ok(all.values().flat_map(|it| it.bases.clone()).collect()))
    }

    /// Lists, purges and evicts the trash of `pool` at every `interval`, and after new orders.
    pub(crate) async fn maintain(self, pool: Option<Name>, interval: Duration) {
        let (mut orders_rx, mut previous) = (self.orders.subscribe(), Ok(()));
        loop {
            // Other hosts add to a shared pool.
            let is_empty = self.listed.borrow().get(&pool).is_some_and(Vec::is_empty);
            if self.is_responsible(pool.as_ref())
                && (!is_empty || self.dirs.is_shared(pool.as_ref()))
            {
                let (trash, name) = (self.clone(), pool.clone());
                let swept = blocking::run_long(move || trash.sweep(name.as_ref(), shortage)).await;
                let swept =
                    swept.unwrap_or_else(|it| Err(StorageError::Unavailable(it.to_string())));
                if let (true, Err(StorageError::Refused(error))) = (swept != previous, &swept) {
                    tracing::warn!(?pool, error, "cannot maintain the trash");
                }
                previous = swept;
            }
            let _ = timeout(interval, orders_rx.changed()).await;
        }
    }

    /// Purges the entries that the control plane names, then the oldest ones to end a `shortage`.
    fn sweep(
        &self,
        pool: Option<&Name>,
        shortage: impl FnOnce(&dyn StorageBackend) -> StorageResult<ByteCount>,
    ) -> StorageResult<()> {
        self.change(pool, |backend, all| {
            // An entry that cannot be removed must not hold up the others.
            let (orders, mut outcome) = (self.orders.borrow().clone(), Ok(()));
            let mut erase =
                |it: &TrashRecord| it.erase(backend).map_err(|error| outcome = Err(error)).is_ok();
            all.retain(|id, record| !orders.purges.contains(id) || !erase(record));
            let mut spare = Vec::from_iter(all.values_mut().filter(|it| {
                it.is_evictable() && !it.part.is_evicted && !orders.in_use.contains(&it.part.id)
            }));
            spare.sort_by_key(|record| record.sequence);
            // Some file systems free space later, so measuring again could evict too much.
            let mut lacking = if spare.is_empty() { ByteCount::ZERO } else { shortage(backend)? };
            for record in spare {
                if lacking > ByteCount::ZERO && backend.read_record(&record.key(PINNED))?.is_none() && erase(record) {
                    tracing::warn!(entry = %record.part.id, "purged from the trash: the pool is short of space");
                    (record.part.is_evicted, lacking) = (true, lacking.saturating_sub(record.part.size));
                }
            }
            outcome
        })
    }

    /// Runs `work` on the current records of `pool`, and publishes the result.
    fn change<T>(
        &self,
        pool: Option<&Name>,
        work: impl FnOnce(&dyn StorageBackend, &mut PoolTrash) -> StorageResult<T>,
    ) -> StorageResult<T> {
        let backend = self.dirs.require(pool)?;
        let records = Arc::clone(self.pools.lock().entry(pool.cloned()).or_default());
        let mut records = records.lock();
        refresh(&*backend, &mut records)?;
        let outcome = work(&*backend, &mut records);
        let mut ordered = Vec::from_iter(records.values());
        ordered.sort_by_key(|record| record.sequence);
        let parts = Vec::from_iter(ordered.into_iter().map(|record| record.part.clone()));
        self.listed.send_if_modified(|all| {
            self.is_responsible(pool) && all.insert(pool.cloned(), parts.clone()) != Some(parts)
        });
        outcome
    }
}

/// Returns as much of `all` as fits into `room_bytes` of an inventory.
pub(crate) fn listings(all: &TrashParts, room_bytes: usize) -> Vec<TrashListing> {
    let Some(mut room) = room_bytes.checked_sub(POOL_NAMES_BYTES) else { return Vec::new() };
    let mut sizes = Vec::from_iter(all.values().map(tagged::encoded_len).zip(all));
    // A long list gets the room that the shorter ones leave.
    sizes.sort_by_key(|(bytes, _)| *bytes);
    let mut listings = Vec::new();
    for (_, (pool, parts)) in sizes {
        let (share, mut used) = (room / (all.len() - listings.len()), 0);
        // Entries that never expire must not crowd out the others, so the two sorts take turns.
        let ranked = |is_kept| parts.iter().filter(move |it| it.is_kept == is_kept).enumerate();
        let mut parts = Vec::from_iter(ranked(true).chain(ranked(false)));
        parts.sort_by_key(|(rank, _)| *rank);
        let fitting = parts.into_iter().map(|(_, part)| part).take_while(|part| {
            used += tagged::encoded_len(part);
            used <= share
        });
        listings.push(TrashListing { pool: pool.clone(), parts: fitting.cloned().collect() });
        room -= used.min(share);
    }
    listings
}

/// Reads the records that `known` lacks, and drops those that no longer exist.
fn refresh(backend: &dyn StorageBackend, known: &mut PoolTrash) -> StorageResult<()> {
    let mut found = BTreeMap::new();
    for folder in [TRASH, RETAINED] {
        for file in backend.list_records(folder)? {
            let id = file.split_once('.').filter(|(_, rest)| *rest == RECORD);
            let id = id.and_then(|(id, _)| id.parse::<ObjectId>().ok());
            found.extend(id.map(|id| (id, PoolKey::new(folder, file))));
        }
    }
    known.retain(|id, record| record.part.is_evicted || found.contains_key(id));
    found.retain(|id, _| !known.contains_key(id));
    for (id, key) in found {
        // The files of an unreadable record are left alone.
        let record = backend.read_record(&key)?.and_then(|it| tagged::decode(&it, it.len()).ok());
        known.extend(record.map(|record| (id, record)));
    }
    Ok(())
}

/// Returns how much space the pool lacks to have its reserve.
fn shortage(backend: &dyn StorageBackend) -> StorageResult<ByteCount> {
    let Some(dir) = backend.dir() else {
        // Such a pool is measured less often.
        let space = backend.space()?;
        let max = if backend.is_shared() { u64::MAX } else { THIN_RESERVE_MAX.0 };
        return Ok(ByteCount((space.capacity.0 / 10).min(max)).saturating_sub(space.free));
    };
    let found = rustix::fs::statvfs(dir).map_err(|error| {
        StorageError::Refused(format!("cannot measure {}: {error}", dir.display()))
    })?;
    let [size, free] = [found.f_blocks, found.f_bavail].map(|it| it.saturating_mul(found.f_frsize));
    Ok(ByteCount((size / 10).min(RESERVE_MAX.0).saturating_sub(free)))
}

fn is_full(backend: &dyn StorageBackend) -> bool {
    match backend.dir() {
        Some(dir) => free_in(dir).is_ok_and(|free| free < FULL_BYTES),
        None => !backend.is_shared() && backend.space().is_ok_and(|it| it.free.0 < FULL_BYTES),
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::storage::trash::{TrashKind, TrashUse, TrashedDisk};
    use novacron_protocol::vm::DataDisk;
    use uuid::Uuid;

    use super::*;
    use crate::hypervisor::simulated::Simulated;
    use crate::hypervisor::testing::recorded;
    use crate::storage::images::ImageStore;
    use crate::testing::{desired_vm, vm_files, with_shared_pool};

    fn part(id: u128) -> TrashPart {
        let disks = vec![TrashedDisk { name: None, size: ByteCount::mib(1), volume: None }];
        TrashPart {
            disks,
            ..TrashPart::new(ObjectId::from_uuid(Uuid::from_u128(id)), TrashKind::Vm)
        }
    }

    #[test]
    fn shortage_evicts_the_oldest_deleted_data_and_nothing_that_is_kept_or_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let trash = vm_files(dir.path()).trash().clone();
        // Ids come from clocks, so they say nothing about age.
        for (id, is_kept) in [(4, true), (3, false), (2, false), (1, false)] {
            let disk = trash.dirs.disk(None, PoolKey::new("", "disk")).unwrap();
            std::fs::write(disk.location().file().unwrap(), [1; 8192]).unwrap();
            let record = TrashRecord::new(TrashPart { is_kept, ..part(id) });
            trash.put(None, record, &[(disk, "disk".to_owned())]).unwrap();
        }
        let trash = vm_files(dir.path()).trash().clone();
        trash.orders.send_modify(|orders| orders.in_use = [part(3).id].into());
        let left_after = |lacking| {
            trash.sweep(None, |_| Ok(ByteCount(lacking))).unwrap();
            let reopened = vm_files(dir.path());
            Vec::from_iter(
                (1..=4).filter(|id| reopened.trash().find(None, part(*id).id).unwrap().is_some()),
            )
        };
        assert_eq!(left_after(0), [1, 2, 3, 4]);
        assert_eq!(left_after(1), [1, 3, 4]);
        assert_eq!(left_after(u64::MAX), [3, 4]);
        assert_eq!(trash.listed.borrow()[&None].iter().filter(|it| it.is_evicted).count(), 2);
        trash.orders.send_modify(|orders| orders.purges = [1, 2, 4].map(|id| part(id).id).into());
        assert_eq!((left_after(0), trash.listed.borrow()[&None].len()), (vec![3], 1));
        assert_eq!(std::fs::read_dir(dir.path().join("vms").join(RETAINED)).unwrap().count(), 0);
    }

    #[test]
    fn manager_does_not_evict_an_entry_that_another_host_is_restoring() {
        let dir = tempfile::tempdir().unwrap();
        let (manager, host) = with_shared_pool(dir.path(), "nas");
        let (pool, mut vm) = ("nas".parse::<Name>().ok(), desired_vm(1));
        let data = DataDisk::new("data".parse().unwrap(), ByteCount::mib(1));
        vm.spec.disks = vec![DataDisk { pool: pool.clone(), ..data.clone() }];
        host.make_new_disks(&vm).unwrap();
        let disk = host.disk(vm.id, Some(&data.name), pool.as_ref()).unwrap();
        let mut entry = part(1);
        entry.disks[0].name = Some(data.name);
        let files = [(disk.clone(), disk.key.file.clone())];
        host.trash().put(pool.as_ref(), TrashRecord::new(entry.clone()), &files).unwrap();
        let images = ImageStore::open(dir.path().join("images")).unwrap();
        let hypervisor = Simulated::open("sim://", dir.path(), recorded().0).unwrap();
        let source = (entry.id, TrashUse::Undelete);
        let restore = || host.restore_from_trash(&vm, source, &images, &hypervisor, &|| false);

        // The first attempt fails before it has moved the disk.
        let obstacle = host.of(vm.id).join("from-trash");
        std::fs::create_dir_all(&obstacle).unwrap();
        restore().unwrap_err();
        manager.trash().sweep(pool.as_ref(), |_| Ok(ByteCount(u64::MAX))).unwrap();
        std::fs::remove_dir(&obstacle).unwrap();
        restore().unwrap();
        assert!(disk.exists().unwrap());
        assert_eq!(std::fs::read_dir(dir.path().join("nas").join(TRASH)).unwrap().count(), 0);
    }

    #[test]
    fn long_listing_is_cut_and_hides_no_other_pool() {
        let many = (None, (0..5_000).map(part).collect());
        let cut = listings(&[many, ("fast".parse().ok(), vec![part(0)])].into(), 64 << 10);
        assert!(tagged::encoded_len(&cut) <= 64 << 10);
        assert!(cut[0].parts.len() == 1 && cut[1].parts.len() > 500);
    }
}
