//! The files of a host: one disk per VM with its snapshots, replicas, and the trash.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use novacron_agent_core::disks::{self, Residence};
use novacron_agent_core::{TaskOutcome, VmTask};
use novacron_protocol::backup::catalog::ROOT_DISK;
use novacron_protocol::backup::restore::{DesiredRestore, RestorePurpose};
use novacron_protocol::storage::replica::ReplicationSide;
use novacron_protocol::storage::trash::{
    TrashKind, TrashListing, TrashPart, TrashUse, TrashedDisk, derived_id,
};
use novacron_protocol::vm::{DiskOrigin, DiskRetention, OneShotKind, TargetState};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::{ByteCount, Name, ObjectId, OperationId, Timestamp, VmId};

use super::ledger::{Content, Effect, Ledger, RETENTION, name_of};
use crate::env::rng::SimRng;
use crate::machine::Hypervisor;

pub(super) const DISK_SIZE: ByteCount = ByteCount::mib(8);

#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    pub(super) content: Content,
    /// When the guest last wrote, or this content was chosen for it. Only the checks know that.
    pub(super) current_at: Duration,
    snapshots: BTreeMap<Name, Content>,
}

#[derive(Debug, Default)]
struct VmFolder {
    disk: Option<Disk>,
    residence: Residence,
    restored_by: Option<OperationId>,
    from_trash: Option<ObjectId>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct StoredReplica {
    pub(super) content: Content,
    /// The time by the sender's clock.
    pub(super) at: Timestamp,
}

#[derive(Debug)]
struct TrashedFiles {
    vm: VmId,
    part: TrashPart,
    disk: Disk,
    since: Duration,
}

#[derive(Debug)]
pub(super) struct HostFiles {
    host: Name,
    rng: SimRng,
    vms: BTreeMap<VmId, VmFolder>,
    pub(super) replicas: BTreeMap<VmId, StoredReplica>,
    trash: BTreeMap<ObjectId, TrashedFiles>,
    is_trash_listed: bool,
}

impl HostFiles {
    pub(super) fn new(host: Name, rng: SimRng) -> Self {
        let (vms, replicas, trash) = Default::default();
        Self { host, rng, vms, replicas, trash, is_trash_listed: false }
    }

    pub(super) fn disk(&mut self, vm: VmId) -> Option<&mut Disk> {
        self.vms.get_mut(&vm)?.disk.as_mut()
    }

    pub(super) fn content(&self, vm: VmId) -> Option<Content> {
        Some(self.vms.get(&vm)?.disk.as_ref()?.content)
    }

    pub(super) fn vms(&self) -> impl Iterator<Item = VmId> {
        self.vms.keys().copied()
    }

    pub(super) fn trashed(&self) -> impl Iterator<Item = (ObjectId, VmId)> {
        self.trash.iter().map(|(id, entry)| (*id, entry.vm))
    }

    pub(super) fn copies(&self) -> impl Iterator<Item = Content> {
        let disks =
            self.vms.values().flat_map(|it| &it.disk).chain(self.trash.values().map(|it| &it.disk));
        disks.flat_map(Disk::contents).chain(self.replicas.values().map(|it| it.content))
    }

    /// Lists the trash if it has changed.
    pub(super) fn poll_listing(&mut self) -> Option<TrashListing> {
        let parts = self.trash.values().map(|entry| entry.part.clone());
        (!std::mem::replace(&mut self.is_trash_listed, true))
            .then(|| TrashListing { pool: None, parts: parts.collect() })
    }

    /// Drops the disk of `vm` if a migration has copied it away.
    pub(super) fn forget_departed(&mut self, vm: VmId) {
        if let Some(folder) = self.vms.get_mut(&vm).filter(|it| it.residence.has_departed) {
            folder.disk = None;
        }
    }

    pub(super) fn mark_resident(&mut self, vm: VmId) {
        self.folder(vm).residence.was_resident = true;
    }

    pub(super) fn execute(
        &mut self,
        hypervisor: &mut Hypervisor,
        vm: VmId,
        task: &VmTask,
        ledger: &mut Ledger,
    ) -> TaskOutcome {
        match task {
            _ if hypervisor.domains().is_none() => return TaskOutcome::Unreachable,
            VmTask::Prepare(desired) => {
                return self.prepare(desired, hypervisor.state(vm).is_some(), ledger);
            }
            VmTask::Action(OneShotKind::TakeSnapshot(_) | OneShotKind::Revert(_), desired) => {
                return self
                    .change_snapshots(desired, ledger)
                    .unwrap_or_else(|| refuse("no such disk or snapshot"));
            }
            VmTask::Start if self.content(vm).is_none() => {
                return refuse("the disk cannot be opened");
            }
            VmTask::Start => self.folder(vm).residence.has_departed = false,
            VmTask::Define(_) => self.mark_resident(vm),
            VmTask::Remove(desired) if !hypervisor.is_on(vm) => self.remove(desired, ledger),
            _ => {}
        }
        hypervisor.execute(vm, task)
    }

    fn prepare(&mut self, vm: &DesiredVm, has_domain: bool, ledger: &mut Ledger) -> TaskOutcome {
        let refusal = match vm.origin {
            DiskOrigin::Backup
                if vm.restore.as_ref().is_none_or(|it| !self.has_restored(vm.id, it)) =>
            {
                return TaskOutcome::Unavailable("the restore has not ended".to_owned());
            }
            DiskOrigin::Replica => self.promote(vm.id, ledger).err(),
            DiskOrigin::Trash(entry, mode) => self.take_from_trash(vm, entry, mode, ledger).err(),
            _ => None,
        };
        let folder = self.folder(vm.id);
        if refusal.is_some() || folder.disk.is_some() {
            return refusal.map_or(TaskOutcome::Done, refuse);
        }
        if disks::is_lost(vm, true, has_domain || folder.residence.was_resident) {
            let disks = vec![ROOT_DISK.parse().expect("the name is valid")];
            return TaskOutcome::DisksMissing { disks, reason: "disk root is missing".to_owned() };
        }
        let current_at =
            if vm.origin == DiskOrigin::Recreated { ledger.now } else { Duration::ZERO };
        folder.disk = Some(Disk { current_at, ..Disk::default() });
        self.note(vm.id, "gets a blank disk", ledger);
        TaskOutcome::Done
    }

    fn promote(&mut self, vm: VmId, ledger: &mut Ledger) -> Result<(), &'static str> {
        match (self.replicas.get(&vm).copied(), self.content(vm)) {
            (None, _) => {}
            (Some(_), Some(_)) => return Err("cannot promote the replica: a file already exists"),
            (Some(replica), None) => {
                self.replicas.remove(&vm);
                self.install(vm, Disk::with(replica.content), "its replica", ledger);
            }
        }
        Ok(())
    }

    fn take_from_trash(
        &mut self,
        vm: &DesiredVm,
        id: ObjectId,
        mode: TrashUse,
        ledger: &mut Ledger,
    ) -> Result<(), &'static str> {
        if self.folder(vm.id).from_trash == Some(id) {
            return Ok(());
        }
        if let Some(entry) = self.trash.remove(&id) {
            self.is_trash_listed = false;
            let replaced = self.install(vm.id, entry.disk, "the trash", ledger);
            let id = ObjectId::from_uuid(derived_id(id.as_uuid(), b"from-trash"));
            let is_kept = mode == TrashUse::Undelete || entry.part.is_kept;
            self.put_in_trash(vm.id, replaced, (id, TrashKind::ReplacedDisks, is_kept), ledger);
        } else if mode == TrashUse::Replace {
            return Err("the entry is no longer complete");
        }
        self.folder(vm.id).from_trash = Some(id);
        Ok(())
    }

    pub(super) fn has_restored(&self, vm: VmId, restore: &DesiredRestore) -> bool {
        self.vms.get(&vm).is_some_and(|folder| folder.restored_by == Some(restore.id))
    }

    pub(super) fn restore(
        &mut self,
        vm: &DesiredVm,
        restore: &DesiredRestore,
        content: Content,
        ledger: &mut Ledger,
    ) {
        let replaced = self.install(vm.id, Disk::with(content), "a backup", ledger);
        self.folder(vm.id).restored_by = Some(restore.id);
        ledger.record_effect(Effect::Restore(restore.id));
        let id = ObjectId::from_uuid(derived_id(restore.id.as_uuid(), &vm.epoch.to_le_bytes()));
        let is_kept = restore.purpose != RestorePurpose::InPlace;
        self.put_in_trash(vm.id, replaced, (id, TrashKind::ReplacedDisks, is_kept), ledger);
    }

    /// Gives `vm` another disk, and returns the previous one.
    fn install(&mut self, vm: VmId, disk: Disk, source: &str, ledger: &mut Ledger) -> Option<Disk> {
        ledger.summary.recoveries += 1;
        self.note(vm, format_args!("gets {:?} from {source}", disk.content), ledger);
        self.folder(vm).disk.replace(Disk { current_at: ledger.now, ..disk })
    }

    fn change_snapshots(&mut self, vm: &DesiredVm, ledger: &mut Ledger) -> Option<TaskOutcome> {
        let (disk, action) = self.disk(vm.id).zip(vm.action.as_ref())?;
        let effect = Effect::Action(vm.id, action.number);
        match &action.kind {
            OneShotKind::TakeSnapshot(name) if !disk.snapshots.contains_key(name) => {
                disk.snapshots.insert(name.clone(), disk.content);
            }
            OneShotKind::Revert(name) => {
                let old = std::mem::replace(&mut disk.content, *disk.snapshots.get(name)?);
                disk.current_at = ledger.now;
                ledger.erase(
                    vm.id,
                    old,
                    !ledger.effects.contains_key(&effect),
                    "a repeated revert",
                );
            }
            _ => return None,
        }
        ledger.record_effect(effect);
        self.note(vm.id, format_args!("{:?}", action.kind), ledger);
        Some(TaskOutcome::Done)
    }

    fn remove(&mut self, vm: &DesiredVm, ledger: &mut Ledger) {
        let Some(VmFolder { disk, residence, .. }) = self.vms.remove(&vm.id) else { return };
        let entry = match (vm.trash, disks::is_set_aside(vm, residence)) {
            (Some(id), is_kept) => (id, TrashKind::Vm, is_kept),
            (None, true) => (ObjectId::from_uuid(self.rng.uuid()), TrashKind::OldCopy, true),
            (None, false) => return self.erase(vm.id, disk, false, "its disk", ledger),
        };
        self.put_in_trash(vm.id, disk, entry, ledger);
        if let Some(trashed) = self.trash.get_mut(&entry.0) {
            trashed.part.epoch =
                (vm.retention == DiskRetention::All || vm.trash.is_some()).then_some(vm.epoch);
        }
    }

    pub(super) fn migrate(&mut self, vm: VmId, to: &mut Self, ledger: &mut Ledger) {
        self.folder(vm).residence.has_departed = true;
        let replaced = std::mem::replace(&mut to.folder(vm).disk, self.folder(vm).disk.clone());
        to.erase(vm, replaced, false, "the disk that a migration overwrites", ledger);
        to.note(vm, format_args!("arrives with {:?}", to.content(vm)), ledger);
    }

    pub(super) fn store_replica(&mut self, vm: VmId, replica: StoredReplica, ledger: &mut Ledger) {
        self.note(vm, format_args!("has a replica with {:?}", replica.content), ledger);
        if let Some(old) = self.replicas.insert(vm, replica) {
            ledger.erase(vm, old.content, false, format_args!("its replica on {}", self.host));
        }
    }

    /// Trashes the replicas that `set` no longer wants, and purges the entries that it names.
    pub(super) fn follow(&mut self, set: &DesiredSet, ledger: &mut Ledger) {
        for (vm, replica) in self.replicas.clone() {
            let is_promoting = |it: &DesiredVm| {
                it.id == vm && it.origin == DiskOrigin::Replica && it.target != TargetState::Absent
            };
            let is_kept = match set.replicas.iter().find(|it| it.vm == vm).map(|it| &it.side) {
                _ if set.vms.iter().any(is_promoting) => continue,
                Some(ReplicationSide::Receiver { .. }) => continue,
                side => matches!(side, Some(ReplicationSide::Retain(_))),
            };
            self.replicas.remove(&vm);
            let entry = (ObjectId::from_uuid(self.rng.uuid()), TrashKind::Replica, is_kept);
            self.put_in_trash(vm, Some(Disk::with(replica.content)), entry, ledger);
        }
        for id in &set.purges {
            let Some(entry) = self.trash.remove(id) else { continue };
            self.is_trash_listed = false;
            let has_expired = !entry.part.is_kept && ledger.now >= entry.since + RETENTION;
            let is_allowed = has_expired || ledger.purged_entries.contains(id);
            self.erase(entry.vm, Some(entry.disk), is_allowed, "a trash entry", ledger);
        }
    }

    fn put_in_trash(
        &mut self,
        vm: VmId,
        disk: Option<Disk>,
        (id, kind, is_kept): (ObjectId, TrashKind, bool),
        ledger: &mut Ledger,
    ) {
        let Some(disk) = disk else { return };
        self.note(
            vm,
            format_args!("trashes {:?} as {kind}, kept: {is_kept}", disk.content),
            ledger,
        );
        let name = name_of(vm).parse().ok().filter(|_| kind != TrashKind::Replica);
        let disks = vec![TrashedDisk { name: None, size: DISK_SIZE, volume: None }];
        let part = TrashPart { vm: Some(vm), name, is_kept, disks, ..TrashPart::new(id, kind) };
        let replaced = self.trash.insert(id, TrashedFiles { vm, part, disk, since: ledger.now });
        self.erase(vm, replaced.map(|it| it.disk), false, "an entry with the same id", ledger);
        self.is_trash_listed = false;
    }

    fn erase(
        &self,
        vm: VmId,
        disk: Option<Disk>,
        is_allowed: bool,
        what: &str,
        ledger: &mut Ledger,
    ) {
        for content in disk.iter().flat_map(Disk::contents).filter(|it| *it != Content::BLANK) {
            self.note(vm, format_args!("erases {content:?} with {what}"), ledger);
            ledger.erase(vm, content, is_allowed, format_args!("{what} on {}", self.host));
        }
    }

    fn folder(&mut self, vm: VmId) -> &mut VmFolder {
        self.vms.entry(vm).or_default()
    }

    fn note(&self, vm: VmId, event: impl Display, ledger: &mut Ledger) {
        ledger.note(format!("  {}: {} {event}", self.host, name_of(vm)));
    }
}

impl Disk {
    fn with(content: Content) -> Self {
        Self { content, ..Self::default() }
    }

    fn contents(&self) -> impl Iterator<Item = Content> {
        self.snapshots.values().copied().chain([self.content])
    }
}

fn refuse(reason: &str) -> TaskOutcome {
    TaskOutcome::Rejected(reason.to_owned())
}
