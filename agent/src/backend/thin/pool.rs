//! The agent's view of one pool: its latest listing, and changes that survive a power cut.
//!
//! Neither LVM nor ZFS can rename over a volume. A replacement therefore first gets the name of the old
//! volume with the ending [`SUCCESSOR`]. It takes over if that one is gone, and is discarded otherwise.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use novacron_protocol::storage::pool::PoolBackend;
use novacron_protocol::{ByteCount, ObjectId};
use parking_lot::{Mutex, MutexGuard};

use super::drbd::{CopyState, DrbdResource, DrbdStatuses, LinkStep};
use super::engine::{DrbdStep, LOCKED, Labels, ThinEngine, ThinListing, ThinStep, ThinVolume};
use super::naming::{self, SUCCESSOR, VolumeRole};
use super::service::{PoolService, engine_of};
use crate::backend::{PoolKey, PoolOwner};
use crate::disk::{StorageError, StorageResult};

/// Time to wait for the changes of other threads.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// The pools in use. A disk that is read from a domain's XML must share the listing of its backend.
static POOLS: Mutex<Vec<Weak<ThinPoolHandle>>> = Mutex::new(Vec::new());

/// A thin pool or dataset. Only this process changes NovaCron's volumes in it.
#[derive(Debug, derive_more::Display)]
#[display("{location}")]
pub(super) struct ThinPoolHandle {
    location: PoolBackend,
    engine: Box<dyn ThinEngine>,
    /// It is locked from the planning of a change until the listing shows the result.
    service: Mutex<PoolService>,
    link_service: Mutex<PoolService>,
    /// The latest listing, and whether it is still valid. It shows no change that is half done.
    cached: Mutex<Option<(Arc<ThinListing>, bool)>>,
    /// The drafts that threads are filling.
    drafts: Mutex<BTreeSet<String>>,
}

/// The name of a volume that is being filled. Dropping it removes the volume, unless that was renamed.
pub(super) struct ThinDraft<'a> {
    pool: &'a ThinPoolHandle,
    name: String,
}

impl ThinDraft<'_> {
    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

impl Drop for ThinDraft<'_> {
    fn drop(&mut self) {
        // If this fails, the next activation tries again.
        let _ = self.pool.change(|listing| Ok(removal(listing, &self.name)));
        self.pool.drafts.lock().remove(&self.name);
    }
}

impl ThinPoolHandle {
    /// Does no I/O. Fails if `location` is invalid.
    pub(super) fn of(location: &PoolBackend) -> StorageResult<Arc<Self>> {
        let mut pools = POOLS.lock();
        pools.retain(|pool| pool.strong_count() > 0);
        if let Some(known) =
            pools.iter().filter_map(Weak::upgrade).find(|it| it.location == *location)
        {
            return Ok(known);
        }
        let (engine, (service, link_service, cached, drafts)) =
            (engine_of(location)?, Default::default());
        let pool = Arc::new(Self {
            location: location.clone(),
            engine,
            service,
            link_service,
            cached,
            drafts,
        });
        pools.push(Arc::downgrade(&pool));
        Ok(pool)
    }

    pub(super) const fn location(&self) -> &PoolBackend {
        &self.location
    }

    pub(super) fn device(&self, name: &str) -> String {
        self.engine.device(name)
    }

    /// See [`crate::backend::StorageBackend::activate`].
    pub(super) fn activate(&self, host: ObjectId) -> StorageResult<PoolOwner> {
        let (mut service, host) = (self.lock()?, host.to_string());
        let is_unlocked = self.valid_listing().is_some_and(|it| it.is_active);
        let unlocked = if is_unlocked { Ok(()) } else { service.unlock(&self.location) };
        // An array may do without a drive that cannot be unlocked.
        let listing = match (self.send(&mut service, Vec::new()), unlocked) {
            (Err(error), Err(cause)) if error.to_string().ends_with(LOCKED) => Err(cause),
            (Ok(listing), Err(error)) => {
                tracing::warn!(pool = %self, %error, "cannot unlock all drives");
                Ok(listing)
            }
            (listing, _) => listing,
        }?;
        if let Some(other) = listing.owner.as_ref().filter(|owner| **owner != host) {
            return Ok(PoolOwner::OtherHost { release: self.engine.release_command(other) });
        }
        // Snapshots and some drafts never get a device, so ZFS would wait for one in vain.
        let inactive = listing.volumes.iter().filter(|(name, volume)| {
            !volume.is_active && naming::snapshot_name(volume).is_none() && !naming::is_draft(name)
        });
        let inactive = Vec::from_iter(inactive.map(|(name, _)| name.clone()));
        let mut steps = Vec::from_iter(listing.owner.is_none().then_some(ThinStep::SetOwner(host)));
        if !listing.is_active || !inactive.is_empty() {
            steps.push(ThinStep::Activate(inactive));
        }
        let listing = match steps.is_empty() {
            true => listing,
            false => self.send(&mut service, steps)?,
        };
        self.recover(&mut service, listing).map(|_| PoolOwner::ThisHost)
    }

    /// Returns the volumes. It does I/O only after a failure. If the pool is lost while a guest goes on from
    /// its replica, they are those from before.
    pub(super) fn listing(&self) -> StorageResult<Arc<ThinListing>> {
        let listing = self.valid_listing().map_or_else(|| self.current(&mut *self.lock()?), Ok);
        listing.or_else(|error| {
            self.cached_listing().filter(|_| self.depends_on_replica()).ok_or(error)
        })
    }

    /// Whether a volume has failed below a guest, which uses its replica instead. Does no I/O.
    pub(super) fn depends_on_replica(&self) -> bool {
        let (Some(listing), all) = (self.cached_listing(), DrbdStatuses::read()) else {
            return false;
        };
        let mut statuses = listing.volumes.values().filter_map(|it| all.of(naming::pair(it)?));
        statuses.any(|it| it.is_primary && it.disk == CopyState::Diskless)
    }

    /// Like [`Self::listing`], but accepts one that may be outdated.
    pub(super) fn latest_listing(&self) -> StorageResult<Arc<ThinListing>> {
        self.cached_listing().map_or_else(|| self.listing(), Ok)
    }

    /// Like [`Self::latest_listing`], but never does I/O.
    pub(super) fn cached_listing(&self) -> Option<Arc<ThinListing>> {
        self.cached.lock().clone().map(|(listing, _)| listing)
    }

    pub(super) fn find<'a>(
        &self,
        listing: &'a ThinListing,
        name: &str,
    ) -> StorageResult<&'a ThinVolume> {
        let missing = || StorageError::Refused(format!("{} does not exist", self.device(name)));
        listing.volumes.get(name).ok_or_else(missing)
    }

    /// Fails if the volume `name` may lack writes that its synchronous replica has. Does no I/O.
    pub(super) fn check_current(&self, name: &str) -> StorageResult<()> {
        let pair = self.cached_listing().and_then(|it| naming::pair(it.volumes.get(name)?));
        match pair.and_then(|pair| DrbdStatuses::read().of(pair)) {
            Some(it) if !it.is_primary || it.disk != CopyState::UpToDate => {
                Err(StorageError::Unavailable(
                    "the disk may lack writes that its replica has".to_owned(),
                ))
            }
            _ => Ok(()),
        }
    }

    /// Runs `work` while no volume changes.
    pub(super) fn inspect<T>(
        &self,
        work: impl FnOnce(&ThinListing) -> StorageResult<T>,
    ) -> StorageResult<T> {
        let mut service = self.lock()?;
        work(&*self.current(&mut service)?)
    }

    /// Takes the steps that `plan` returns, up to the first that fails.
    pub(super) fn change(
        &self,
        plan: impl FnOnce(&ThinListing) -> StorageResult<Vec<ThinStep>>,
    ) -> StorageResult<()> {
        let mut service = self.lock()?;
        let steps = plan(&*self.current(&mut service)?)?;
        if steps.is_empty() { Ok(()) } else { self.send(&mut service, steps).map(drop) }
    }

    /// Atomically creates or replaces the volume `name`. `make` returns the one step that makes a
    /// complete volume with the name that it is given.
    pub(super) fn replace(
        &self,
        name: &str,
        removes_snapshots: bool,
        make: impl FnOnce(&ThinListing, String) -> StorageResult<ThinStep>,
    ) -> StorageResult<()> {
        self.change(|listing| {
            let (name, successor) = (name.to_owned(), format!("{name}{SUCCESSOR}"));
            let Some(old) = listing.volumes.get(&name) else {
                return Ok(vec![make(listing, name)?]);
            };
            let mut steps = vec![make(listing, successor.clone())?];
            steps.extend(unpairing(listing, &name));
            steps.extend([
                ThinStep::Remove(name.clone()),
                ThinStep::Rename { from: successor, to: name },
            ]);
            steps.extend(snapshot_removal(listing, old).filter(|_| removes_snapshots));
            Ok(steps)
        })
    }

    pub(super) fn grow(&self, name: &str, size: ByteCount) -> StorageResult<()> {
        self.change(|listing| {
            let growth = |name: &str, size| -> StorageResult<_> {
                let is_small = self.find(listing, name)?.size < size;
                Ok(is_small.then(|| ThinStep::Grow { name: name.to_owned(), size }))
            };
            let (data, pair) = (growth(name, size)?, naming::pair(self.find(listing, name)?));
            let Some(pair) = pair else {
                return Ok(Vec::from_iter(data));
            };
            let metadata =
                growth(&naming::metadata_volume(pair), DrbdResource::metadata_size(size))?;
            let resize = ThinStep::Drbd { name: name.to_owned(), pair, step: DrbdStep::Resize };
            Ok(metadata.into_iter().chain(data).chain([resize]).collect())
        })
    }

    /// Replaces the content of the volume `name` with that of one of its snapshots.
    pub(super) fn revert(&self, name: &str, snapshot: &str) -> StorageResult<()> {
        self.replace(name, false, |listing, successor| {
            let disk = self.find(listing, name)?;
            let found = naming::snapshot_volume(disk, snapshot)
                .filter(|it| listing.volumes.contains_key(&it.0));
            let missing = || {
                StorageError::Refused(format!("{} has no snapshot {snapshot}", self.device(name)))
            };
            Ok(cloning(
                &found.ok_or_else(missing)?.0,
                successor,
                naming::with_pair(&disk.labels, None),
            ))
        })
    }

    pub(super) fn change_link(&self, pair: ObjectId, step: LinkStep) -> StorageResult<()> {
        self.link_service.lock().change_link(&self.location, pair, step)
    }

    /// Whether a process has the volume `name` open for writing.
    pub(super) fn is_open(&self, name: &str) -> StorageResult<bool> {
        self.lock()?.is_open(&self.location, name)
    }

    pub(super) fn new_draft(&self) -> ThinDraft<'_> {
        let name = naming::new_draft();
        self.drafts.lock().insert(name.clone());
        ThinDraft { pool: self, name }
    }

    fn lock(&self) -> StorageResult<MutexGuard<'_, PoolService>> {
        let hung = || StorageError::Unavailable(format!("{self} does not respond"));
        self.service.try_lock_for(LOCK_TIMEOUT).ok_or_else(hung)
    }

    fn valid_listing(&self) -> Option<Arc<ThinListing>> {
        self.cached.lock().clone().filter(|(_, is_valid)| *is_valid).map(|(listing, _)| listing)
    }

    fn current(&self, service: &mut PoolService) -> StorageResult<Arc<ThinListing>> {
        match self.valid_listing() {
            Some(listing) => Ok(listing),
            None => {
                self.send(service, Vec::new()).and_then(|listing| self.recover(service, listing))
            }
        }
    }

    /// Finishes or undoes the changes that a failure has interrupted.
    fn recover(
        &self,
        service: &mut PoolService,
        listing: Arc<ThinListing>,
    ) -> StorageResult<Arc<ThinListing>> {
        let (mut steps, renames): (Vec<_>, Vec<_>) = (listing.volumes.keys())
            .filter_map(|name| succession(&listing, name))
            .partition(|step| matches!(step, ThinStep::Remove(_)));
        let listing = if renames.is_empty() { listing } else { self.send(service, renames)? };
        let drafts = self.drafts.lock().clone();
        let abandoned =
            listing.volumes.keys().filter(|it| naming::is_draft(it) && !drafts.contains(*it));
        steps.extend(abandoned.cloned().map(ThinStep::Remove));
        let paired = BTreeSet::from_iter(listing.volumes.values().filter_map(naming::pair));
        for name in listing.volumes.keys() {
            if let Some(pair) = naming::pair_of_metadata(name).filter(|it| !paired.contains(it)) {
                let down = ThinStep::Drbd { name: name.clone(), pair, step: DrbdStep::Down };
                steps.extend([down, ThinStep::Remove(name.clone())]);
            }
        }
        if steps.is_empty() {
            return Ok(listing);
        }
        // A copy that an earlier agent began may still be writing, and a degraded volume group removes
        // nothing. That must not block the pool.
        self.send(service, steps).or_else(|_| self.send(service, Vec::new()))
    }

    fn send(
        &self,
        service: &mut PoolService,
        steps: Vec<ThinStep>,
    ) -> StorageResult<Arc<ThinListing>> {
        let result = service.apply(&self.location, steps).map(Arc::new);
        let mut cached = self.cached.lock();
        *cached = match &result {
            Ok(listing) => {
                let is_settled = listing.volumes.keys().all(|name| !name.ends_with(SUCCESSOR));
                Some((Arc::clone(listing), is_settled))
            }
            Err(_) => cached.take().map(|(listing, _)| (listing, false)),
        };
        result
    }
}

/// Returns the step that makes the active volume `name` as a clone of `from`.
pub(super) fn cloning(from: &str, name: String, labels: Labels) -> ThinStep {
    ThinStep::Clone { from: from.to_owned(), name, labels, is_active: true }
}

/// Returns the steps that remove the volume `name`, if it exists, and its snapshots. The volume comes
/// last, so that another attempt finds the remaining snapshots.
pub(super) fn removal(listing: &ThinListing, name: &str) -> Vec<ThinStep> {
    let Some(volume) = listing.volumes.get(name) else { return Vec::new() };
    let steps = unpairing(listing, name).into_iter().chain(snapshot_removal(listing, volume));
    steps.chain([ThinStep::Remove(name.to_owned())]).collect()
}

/// Returns the steps that take the volume `name` out of its synchronous replica's pair, if it is in one.
pub(super) fn unpairing(listing: &ThinListing, name: &str) -> Vec<ThinStep> {
    let volume = listing.volumes.get(name).and_then(|it| Some((it, naming::pair(it)?)));
    let Some((ThinVolume { labels, .. }, pair)) = volume else { return Vec::new() };
    let (name, new) = (name.to_owned(), naming::with_pair(labels, None));
    vec![
        ThinStep::Relabel { name: name.clone(), old: labels.clone(), new },
        ThinStep::Drbd { name, pair, step: DrbdStep::Down },
        ThinStep::Remove(naming::metadata_volume(pair)),
    ]
}

/// Returns the steps that give the disk `from` the key `to`. If it `keeps_pair`, it must be a secondary.
pub(super) fn renaming(
    pool: &ThinPoolHandle,
    listing: &ThinListing,
    (from, to): (&PoolKey, &PoolKey),
    keeps_pair: bool,
) -> StorageResult<Vec<ThinStep>> {
    let (old_name, new_name) = (VolumeRole::Disk.name(from), VolumeRole::Disk.name(to));
    let labels = &pool.find(listing, &old_name)?.labels;
    let (old, steps) = match keeps_pair {
        true => (labels.clone(), Vec::new()),
        false => (naming::with_pair(labels, None), unpairing(listing, &old_name)),
    };
    if listing.volumes.contains_key(&new_name) {
        return Err(StorageError::Refused(format!("{} exists already", pool.device(&new_name))));
    }
    // With both keys, the volume is listed correctly before and after it gets its new name.
    let new = naming::with_keys(&old, [from, to]);
    let relabel = (new != old).then(|| ThinStep::Relabel { name: old_name.clone(), old, new });
    Ok(steps
        .into_iter()
        .chain(relabel)
        .chain([ThinStep::Rename { from: old_name, to: new_name }])
        .collect())
}

fn snapshot_removal(listing: &ThinListing, disk: &ThinVolume) -> impl Iterator<Item = ThinStep> {
    let own = listing.volumes.iter().filter(|(_, volume)| naming::is_snapshot_of(volume, disk));
    own.map(|(name, _)| ThinStep::Remove(name.clone()))
}

/// Returns what becomes of the volume `name`, if it is a successor that was left behind.
fn succession(listing: &ThinListing, name: &str) -> Option<ThinStep> {
    let old = name.strip_suffix(SUCCESSOR)?;
    Some(match listing.volumes.contains_key(old) {
        true => ThinStep::Remove(name.to_owned()),
        false => ThinStep::Rename { from: name.to_owned(), to: old.to_owned() },
    })
}
