//! The cluster's record of deleted and replaced data that can be brought back.
//!
//! Entries follow from the listings of hosts, so they survive a restore of the control plane. Only
//! backups, and the specs of deleted VMs, are known to the control plane alone.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use novacron_protocol::storage::trash::{TrashKind, TrashPart, TrashedDisk};
use novacron_protocol::{ByteCount, HostId, Millis, Name, ObjectId, Timestamp, VmId};
use serde::{Deserialize, Serialize};

use crate::resources::backup::catalog::Backup;
use crate::resources::vm::Vm;

const DEFAULT_RETENTION: Millis = Millis(7 * 86_400_000);

/// All entries, and what is needed to expire and restore them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trash {
    pub(crate) retention: Option<Millis>,
    /// The time that leaders have measured with their monotonic clocks while the trash had content.
    /// Entries expire by it, so neither a wrong wall clock nor an outage shortens their life.
    pub(crate) age: Millis,
    pub(crate) entries: OrdMap<ObjectId, Arc<TrashEntry>>,
    /// The entries that have a part in each place.
    pub(crate) places: OrdMap<TrashPlace, OrdSet<ObjectId>>,
    pub(crate) deleted_vms: OrdMap<VmId, Arc<DeletedVm>>,
}

/// A pool as one host, or all hosts, see it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TrashPlace {
    /// `None` is the host's default directory.
    Local(HostId, Option<Name>),
    Shared(Name),
}

/// Something that is restored or purged as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{kind} {name}")]
pub struct TrashEntry {
    pub id: ObjectId,
    pub kind: TrashKind,
    /// Not unique.
    pub name: Name,
    pub project: Name,
    pub vm: Option<VmId>,
    /// When the control plane learned of the entry. For display only.
    pub since: Timestamp,
    /// The trash's age from which the entry's retention counts.
    pub(crate) age: Millis,
    /// Whether the hosts were told to remove the files.
    pub is_purging: bool,
    pub parts: BTreeMap<TrashPlace, TrashPart>,
    /// The former catalog entry. Its manifest stays in the repository.
    pub backup: Option<Box<Backup>>,
}

/// The last record of a VM whose data is in the trash, or may yet arrive there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletedVm {
    pub(crate) vm: Vm,
    /// The records from earlier deletions of a VM with this id, while the trash has their entries.
    pub(crate) earlier: Vec<Vm>,
    /// See [`TrashEntry::age`].
    pub(crate) age: Millis,
    /// Whether its owner wants no copy to stay, so that its replica is purged too.
    pub(crate) is_purged: bool,
}

impl DeletedVm {
    /// All records, newest first.
    pub(crate) fn records(&self) -> impl Iterator<Item = &Vm> {
        [&self.vm].into_iter().chain(&self.earlier)
    }
}

impl Trash {
    /// How long deleted data stays. Zero switches the trash off.
    pub fn retention(&self) -> Millis {
        self.retention.unwrap_or(DEFAULT_RETENTION)
    }

    /// The interval at which the leader adds to the age.
    pub fn tick(&self) -> Millis {
        match self.retention() {
            Millis::ZERO => Millis(60_000),
            retention => Millis((retention.0 / 100).clamp(1_000, 600_000)),
        }
    }

    /// Whether anything is waiting to expire.
    pub fn is_ageing(&self) -> bool {
        !self.entries.is_empty() || !self.deleted_vms.is_empty()
    }

    /// The age for a new entry. The tick in progress began before the entry existed.
    pub(crate) fn next_age(&self) -> Millis {
        Millis(self.age.0 + self.tick().0)
    }

    pub(crate) fn set_retention(&mut self, retention: Millis) {
        self.retention = Some(retention);
        // The tick in progress may have become shorter.
        let age = self.next_age();
        for entry in Vec::from_iter(self.entries().filter(|it| it.age > age).cloned()) {
            self.put(TrashEntry { age, ..entry });
        }
    }

    pub(crate) fn remaining_from(&self, age: Millis) -> Millis {
        Millis((age.0 + self.retention().0).saturating_sub(self.age.0))
    }

    /// The time until `entry` is purged, or `None` if only a user purges it.
    pub fn remaining(&self, entry: &TrashEntry) -> Option<Millis> {
        (!entry.is_kept()).then(|| self.remaining_from(entry.age))
    }

    /// All entries, in id order.
    pub fn entries(&self) -> impl Iterator<Item = &TrashEntry> {
        self.entries.values().map(|entry| &**entry)
    }

    pub fn entry(&self, id: ObjectId) -> Option<&TrashEntry> {
        self.entries.get(&id).map(|entry| &**entry)
    }

    pub(crate) fn entries_in<'a>(
        &'a self,
        place: &TrashPlace,
    ) -> impl Iterator<Item = &'a TrashEntry> + use<'a> {
        self.places.get(place).into_iter().flatten().filter_map(|id| self.entry(*id))
    }

    /// Finds an entry that must stay, and that has a part in a place for which `is_at` is true.
    pub(crate) fn kept_at(&self, is_at: impl Fn(&TrashPlace) -> bool) -> Option<&TrashEntry> {
        let mut entries =
            self.places.keys().filter(|it| is_at(it)).flat_map(|it| self.entries_in(it));
        entries.find(|entry| entry.is_kept() && !entry.is_purging)
    }

    /// Stores `entry`, or removes it if nothing of it is left.
    pub(crate) fn put(&mut self, entry: TrashEntry) {
        self.remove(entry.id);
        for place in entry.parts.keys() {
            self.places.entry(place.clone()).or_default().insert(entry.id);
        }
        if !entry.parts.is_empty() || entry.backup.is_some() {
            self.entries.insert(entry.id, Arc::new(entry));
        }
    }

    pub(crate) fn remove(&mut self, id: ObjectId) {
        for place in self.entries.remove(&id).iter().flat_map(|entry| entry.parts.keys()) {
            let others = self.places.remove(place).map(|ids| ids.without(&id));
            self.places
                .extend(others.filter(|ids| !ids.is_empty()).map(|ids| (place.clone(), ids)));
        }
    }
}

impl TrashPlace {
    pub fn host(&self) -> Option<HostId> {
        match self {
            Self::Local(host, _) => Some(*host),
            Self::Shared(_) => None,
        }
    }

    pub fn pool(&self) -> Option<&Name> {
        match self {
            Self::Local(_, pool) => pool.as_ref(),
            Self::Shared(pool) => Some(pool),
        }
    }
}

impl TrashEntry {
    /// Whether the entry stays until a user purges it.
    pub fn is_kept(&self) -> bool {
        self.parts.values().any(|part| part.is_kept)
    }

    /// The host that has the local parts.
    pub fn host(&self) -> Option<HostId> {
        self.parts.keys().find_map(TrashPlace::host)
    }

    /// The space that the entry takes. For a backup, that is what it once added to its repository.
    pub fn size(&self) -> ByteCount {
        let stored =
            self.backup.as_ref().and_then(|it| Some(it.status.statistics.as_ref()?.stored));
        self.parts.values().map(|part| part.size).chain(stored).sum()
    }

    /// The disks, each with its pool.
    pub fn disks(&self) -> impl Iterator<Item = (Option<&Name>, &TrashedDisk)> {
        self.parts
            .iter()
            .flat_map(|(place, part)| part.disks.iter().map(|disk| (place.pool(), disk)))
    }

    /// Whether the entry has the data disk `name`, or the root disk for `None`, in `pool`.
    pub(crate) fn has_disk(&self, (pool, name): (Option<&Name>, Option<&Name>)) -> bool {
        self.disks().any(|(its, disk)| its == pool && disk.name.as_ref() == name)
    }
}
