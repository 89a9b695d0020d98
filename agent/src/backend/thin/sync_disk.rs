//! A disk as one of the two copies of a synchronous replica.
//!
//! The label `pair=ID` ties a volume to its DRBD metadata, and only a volume without it can be written
//! directly. A revert, a replacement and an ordinary rename remove the label first, so metadata never
//! outlives the content that it describes.

use std::path::Path;
use std::sync::Arc;

use novacron_protocol::{ByteCount, ObjectId};
use uuid::Uuid;

use super::drbd::{CopyState, DrbdResource, DrbdStatus, DrbdStatuses, LinkStep};
use super::engine::{DrbdStep, Labels, ThinListing, ThinStep};
use super::mapper::LinearDevice;
use super::naming::{self, VolumeRole};
use super::pool::{ThinPoolHandle, cloning, renaming, unpairing};
use crate::backend::PoolKey;
use crate::disk::{StorageError, StorageResult};

/// Names the snapshot of a replica from before a resynchronisation. No user can choose this name.
const CHECKPOINT: &str = "_resync";

/// A disk, which need not exist. The methods that return a result block, and are idempotent.
#[derive(Debug, Clone)]
pub(crate) struct SyncDisk {
    pub(super) pool: Arc<ThinPoolHandle>,
    pub(crate) key: PoolKey,
}

impl SyncDisk {
    /// Returns the id that both copies have, unless the disk is no such copy. Does no I/O.
    pub(crate) fn pair(&self) -> Option<ObjectId> {
        naming::pair(self.pool.cached_listing()?.volumes.get(&self.name())?)
    }

    /// Returns `None` unless the disk is attached. Does not block.
    pub(crate) fn status(&self) -> Option<DrbdStatus> {
        DrbdStatuses::read().of(self.pair()?)
    }

    pub(crate) fn size(&self) -> StorageResult<Option<ByteCount>> {
        Ok(self.pool.listing()?.volumes.get(&self.name()).map(|it| it.size))
    }

    /// Makes the disk the current copy of a new pair, unless it is in one. A guest may have it open.
    pub(crate) fn begin(&self) -> StorageResult<()> {
        self.pool.change(|listing| {
            let (volume, pair) =
                (self.pool.find(listing, &self.name())?, ObjectId::from_uuid(Uuid::new_v4()));
            if naming::pair(volume).is_some() {
                return Ok(Vec::new());
            }
            let mut steps = self.initialization(pair, volume.size);
            steps.extend([
                self.step(pair, DrbdStep::Attach { is_replica: false }),
                self.step(pair, DrbdStep::Promote { force: true }),
                self.labelling(&volume.labels, Some(pair)),
                self.step(pair, DrbdStep::Open),
            ]);
            Ok(steps)
        })
    }

    /// Makes the disk a secondary copy of `pair` with at least `size`, and creates it if needed. Unless it
    /// was in that pair, or if it `restarts`, it is inconsistent.
    pub(crate) fn receive(
        &self,
        pair: ObjectId,
        size: ByteCount,
        restarts: bool,
    ) -> StorageResult<()> {
        if self.size()?.is_none() {
            let (name, labels) = (self.name(), VolumeRole::Disk.labels(&self.key));
            self.pool.change(|_| Ok(vec![ThinStep::Create { name, size, labels }]))?;
        }
        if restarts || self.pair() != Some(pair) {
            self.end()?;
            self.pool.change(|listing| {
                let volume = self.pool.find(listing, &self.name())?;
                let mut steps = self.initialization(pair, volume.size);
                steps.push(self.labelling(&volume.labels, Some(pair)));
                Ok(steps)
            })?;
        }
        self.pool.grow(&self.name(), size)?;
        self.attach(true)
    }

    /// Makes the disk an ordinary one again. A guest may have it open.
    pub(crate) fn end(&self) -> StorageResult<()> {
        self.pool.change(|listing| Ok(unpairing(listing, &self.name())))
    }

    /// Brings the disk up as a secondary, or attaches it again after a failure.
    pub(crate) fn attach(&self, is_replica: bool) -> StorageResult<()> {
        self.apply(&[DrbdStep::Attach { is_replica }])
    }

    /// Whether the disk of a primary has failed later than the other copy, and so has the last writes.
    /// A disk that cannot be read counts as having failed first.
    pub(crate) fn has_outlasted_peer(&self) -> bool {
        let has_no_data = |it: DrbdStatus| {
            it.is_primary && it.disk == CopyState::Diskless && it.peer_disk != CopyState::UpToDate
        };
        self.status().is_some_and(has_no_data) && self.apply(&[DrbdStep::CheckWentOnAlone]).is_ok()
    }

    /// Lets a guest write to the attached disk. Fails unless it or its connected peer is current.
    pub(crate) fn promote(&self) -> StorageResult<()> {
        self.apply(&[DrbdStep::Promote { force: false }, DrbdStep::Open, DrbdStep::Resize])
    }

    /// Like [`Self::promote`], while the peer is writing too.
    pub(crate) fn promote_beside_peer(&self) -> StorageResult<()> {
        self.change_link(LinkStep::Share(true))?;
        self.apply(&[DrbdStep::Promote { force: false }, DrbdStep::Open])?;
        self.change_link(LinkStep::Protect)
    }

    /// Whether a guest can open the disk. Does not block.
    pub(crate) fn is_open_to_guest(&self) -> bool {
        LinearDevice::of_volume(self.pool.location(), &self.name()).exists()
    }

    /// Whether the guest's device is known to lead straight to the volume. Does not block.
    pub(crate) fn is_bypassed(&self) -> bool {
        let guest = LinearDevice::of_volume(self.pool.location(), &self.name());
        guest.shows(Path::new(&self.pool.device(&self.name()))).unwrap_or(false)
    }

    /// Fails if the volume may lack writes that the other copy has. Does no I/O.
    pub(crate) fn check_current(&self) -> StorageResult<()> {
        self.pool.check_current(&self.name())
    }

    /// Whether `other` is another disk of this host, and in `pair`.
    pub(crate) fn has_rival(&self, other: &Self, pair: ObjectId) -> bool {
        other.pair() == Some(pair)
            && !(Arc::ptr_eq(&self.pool, &other.pool) && self.key == other.key)
    }

    pub(crate) fn change_link(&self, step: LinkStep) -> StorageResult<()> {
        self.pair().map_or(Ok(()), |pair| self.pool.change_link(pair, step))
    }

    /// Gives the disk the key `to`, as a secondary that keeps its pair and its connection.
    pub(crate) fn move_to(&self, to: &PoolKey) -> StorageResult<()> {
        self.pool.change(|listing| {
            let pair = naming::pair(self.pool.find(listing, &self.name())?);
            let demotion = pair.map(|pair| self.step(pair, DrbdStep::Demote));
            Ok(demotion
                .into_iter()
                .chain(renaming(&self.pool, listing, (&self.key, to), true)?)
                .collect())
        })
    }

    /// Makes a clone with the key `to` take this disk's place in its pair. This disk keeps its snapshots.
    pub(crate) fn hand_pair_to(&self, to: &PoolKey) -> StorageResult<()> {
        self.pool.change(|listing| {
            let (volume, clone) =
                (self.pool.find(listing, &self.name())?, VolumeRole::Disk.name(to));
            let Some(pair) = naming::pair(volume) else { return Ok(Vec::new()) };
            let mut steps =
                vec![self.step(pair, DrbdStep::Demote), self.step(pair, DrbdStep::Down)];
            if !listing.volumes.contains_key(&clone) {
                let labels = naming::with_pair(&VolumeRole::Disk.labels(to), Some(pair));
                steps.push(cloning(&self.name(), clone, labels));
            }
            steps.push(self.labelling(&volume.labels, None));
            Ok(steps)
        })
    }

    /// Makes an ordinary disk with the key `to` and the present content.
    pub(crate) fn clone_to(&self, to: &PoolKey) -> StorageResult<()> {
        self.pool.replace(&VolumeRole::Disk.name(to), true, |_, name| {
            Ok(cloning(&self.name(), name, VolumeRole::Disk.labels(to)))
        })
    }

    /// Takes or deletes the snapshot to which [`Self::return_to_checkpoint`] goes back. An existing one is
    /// never replaced.
    pub(crate) fn set_checkpoint(&self, exists: bool) -> StorageResult<()> {
        self.pool.change(|listing| {
            let Some((name, labels)) = self.checkpoint(listing) else { return Ok(Vec::new()) };
            Ok(match (listing.volumes.contains_key(&name), exists) {
                (false, true) => {
                    vec![ThinStep::Clone { from: self.name(), name, labels, is_active: false }]
                }
                (true, false) => vec![ThinStep::Remove(name)],
                _ => Vec::new(),
            })
        })
    }

    /// Makes the disk an ordinary one with the content of its checkpoint. Does nothing without one.
    pub(crate) fn return_to_checkpoint(&self) -> StorageResult<()> {
        let listing = self.pool.listing()?;
        let checkpoint = self.checkpoint(&listing).filter(|it| listing.volumes.contains_key(&it.0));
        checkpoint.map_or(Ok(()), |_| self.pool.revert(&self.name(), CHECKPOINT))
    }

    fn checkpoint(&self, listing: &ThinListing) -> Option<(String, Labels)> {
        naming::snapshot_volume(listing.volumes.get(&self.name())?, CHECKPOINT)
    }

    fn apply(&self, steps: &[DrbdStep]) -> StorageResult<()> {
        self.pool.change(|listing| {
            let pair = naming::pair(self.pool.find(listing, &self.name())?);
            let unpaired = || StorageError::Unavailable(format!("{} has no replica", self.name()));
            pair.map(|pair| steps.iter().map(|it| self.step(pair, *it)).collect())
                .ok_or_else(unpaired)
        })
    }

    fn initialization(&self, pair: ObjectId, size: ByteCount) -> Vec<ThinStep> {
        let (name, size) = (naming::metadata_volume(pair), DrbdResource::metadata_size(size));
        vec![
            ThinStep::Create { name, size, labels: Labels::new() },
            self.step(pair, DrbdStep::Initialize),
        ]
    }

    fn labelling(&self, old: &Labels, pair: Option<ObjectId>) -> ThinStep {
        ThinStep::Relabel { name: self.name(), old: old.clone(), new: naming::with_pair(old, pair) }
    }

    fn step(&self, pair: ObjectId, step: DrbdStep) -> ThinStep {
        ThinStep::Drbd { name: self.name(), pair, step }
    }

    fn name(&self) -> String {
        VolumeRole::Disk.name(&self.key)
    }
}
