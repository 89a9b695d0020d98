//! Records what hosts have in the trash, and purges entries on request or when they expire.

mod backups;
mod restore;

use std::collections::BTreeSet;
use std::sync::Arc;

use novacron_protocol::storage::trash::{TrashKind, TrashListing, TrashPart, TrashUse};
use novacron_protocol::vm::{DiskOrigin, TargetState, VmState};
use novacron_protocol::{HostId, Millis, Name, ObjectId, VmId};

use crate::apply::transaction::Transaction;
use crate::command::TrashCommand;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::EventKind;
use crate::resources::host::HostKey;
use crate::resources::trash::{DeletedVm, TrashEntry, TrashPlace};
use crate::resources::vm::{Vm, VmKey};
use crate::store::default_project;

/// Entries that one command expires, which bounds its duration and its events.
const EXPIRED_MAX: usize = 1_000;

impl Transaction<'_> {
    pub(crate) fn execute_trash(&mut self, command: &TrashCommand) -> ApplyResult {
        match *command {
            TrashCommand::RestoreVm { entry, ref vm } => return self.restore_trashed_vm(entry, vm),
            TrashCommand::RestoreInPlace { entry, start, operation } => {
                return self.restore_trash_in_place(entry, start, operation);
            }
            TrashCommand::RestoreBackup { entry } => {
                self.restore_trashed_backup(&self.idle_entry(entry)?)?;
            }
            TrashCommand::Purge { entry } => {
                self.purge_entry(self.idle_entry(entry)?, "on request")?;
            }
            TrashCommand::SetRetention(retention) => {
                self.trash.set_retention(retention);
                self.emit(
                    EventKind::TrashConfigured,
                    None,
                    format!("the trash keeps deleted data for {retention}"),
                );
            }
            TrashCommand::Age(passed) => self.age_trash(passed),
        }
        Ok(Outcome::Done)
    }

    /// Returns an entry that is neither being filled, restored nor purged.
    fn idle_entry(&self, id: ObjectId) -> Result<TrashEntry, Rejection> {
        let entry = self.trash.entry(id);
        match (self.resources.vms.with_key(&VmKey::Trash(id)).next(), entry) {
            (Some(vm), _) if vm.status.target == TargetState::Absent => {
                Err(conflict!("the host of {vm} has not confirmed its deletion yet"))
            }
            (Some(vm), _) => Err(conflict!("{vm} is being restored from this trash entry")),
            (None, None) => Err(Rejection::not_found(format!("trash entry {id}"))),
            (None, Some(entry)) if entry.is_purging => Err(conflict!("{entry} is being purged")),
            (None, Some(entry)) => Ok(entry.clone()),
        }
    }

    fn purge_entry(&mut self, entry: TrashEntry, why: &str) -> Result<(), Rejection> {
        if entry.backup.is_some() {
            self.purge_trashed_backup(&entry)?;
        } else {
            self.put_entry(TrashEntry { is_purging: true, ..entry.clone() });
        }
        self.emit_for_entry(
            EventKind::TrashPurged,
            &entry,
            &format!("is purged from the trash {why}"),
        );
        Ok(())
    }

    /// Stores `entry`, and tells its hosts if their list of purges changes.
    fn put_entry(&mut self, entry: TrashEntry) {
        let purging =
            self.trash.entry(entry.id).into_iter().chain([&entry]).filter(|it| it.is_purging);
        let hosts =
            purging.flat_map(|it| it.parts.keys()).filter_map(|place| self.trash_host(place));
        for host in BTreeSet::from_iter(hosts.map(|host| host.meta.id)) {
            self.touch_host(host);
        }
        self.trash.put(entry);
    }

    fn emit_for_entry(&mut self, kind: EventKind, entry: &TrashEntry, text: &str) {
        self.emit_in(Some(entry.project.clone()), kind, None, format!("{entry} {text}"));
    }

    fn age_trash(&mut self, passed: Millis) {
        self.trash.age.0 += passed.0;
        let expired =
            self.trash.entries().filter(|it| self.trash.remaining(it) == Some(Millis::ZERO));
        let expired = expired.filter_map(|entry| self.idle_entry(entry.id).ok()).take(EXPIRED_MAX);
        for entry in Vec::from_iter(expired) {
            // A backup that does not fit into the catalog waits for the next tick.
            let _ = self.purge_entry(entry, "because its time has ended");
        }
        let on_hosts = self.trash.entries().filter(|entry| entry.backup.is_none());
        let mut needed = BTreeSet::from_iter(on_hosts.filter_map(|entry| entry.vm));
        needed.extend(self.hosts().flat_map(|host| host.status.retained_replicas.keys()));
        for (id, deleted) in &self.trash.deleted_vms.clone() {
            let is_needed =
                needed.contains(id) || self.hosts_with(&HostKey::Leftover(*id)).next().is_some();
            if !is_needed && self.trash.remaining_from(deleted.age) == Millis::ZERO {
                self.trash.deleted_vms.remove(id);
            }
        }
    }

    /// Keeps the record of a VM that is about to be removed, for the entries that hosts report.
    pub(crate) fn remember_deleted(&mut self, id: VmId) {
        let Some(vm) = self.vm(id).filter(|_| !self.is_from_0_2) else { return };
        let status = &vm.status;
        let is_purged =
            status.target == TargetState::Absent && status.trash.is_none() && !status.keeps_disks;
        let has_copies = status.replicas.iter().next().is_some() || !status.former_hosts.is_empty();
        // A host without a platform runs no guests, and has no files.
        let has_files =
            !is_purged && self.host_of(vm).is_some_and(|host| host.platform().is_some());
        let is_listed = status.trash.is_some_and(|entry| self.trash.entry(entry).is_some());
        // The host may never have taken the disks out of the trash.
        let source = match status.origin {
            DiskOrigin::Trash(entry, TrashUse::Undelete) if is_purged => {
                self.trash.entry(entry).cloned()
            }
            _ => None,
        };
        if has_copies || has_files || is_listed || status.rollbacks > 0 {
            // A backup can be restored with the id of a VM that is still in the trash.
            let known = self.trash.deleted_vms.get(&id).into_iter().flat_map(|it| it.records());
            // The host may not have listed the entry of the latest deletion yet.
            let has_entry = |(age, it): &(usize, &Vm)| {
                it.status.trash.is_some_and(|entry| *age == 0 || self.trash.entry(entry).is_some())
            };
            let earlier = known.enumerate().filter(has_entry).map(|(_, it)| it.clone()).collect();
            let deleted =
                DeletedVm { vm: vm.clone(), earlier, age: self.trash.next_age(), is_purged };
            self.trash.deleted_vms.insert(id, Arc::new(deleted));
        }
        if let Some(entry) = source {
            self.put_entry(TrashEntry { is_purging: true, ..entry });
        }
    }

    /// Brings the entries in line with the `listings` of a host.
    pub(crate) fn observe_trash(&mut self, host: HostId, listings: &[TrashListing]) {
        for TrashListing { pool, parts } in listings {
            let place = self.host(host).and_then(|host| self.trash_place(host, pool.as_ref()));
            let Some(place) = place else { continue };
            self.drop_parts(&place, &parts.iter().map(|part| part.id).collect());
            for part in parts {
                self.observe_part(&place, part);
            }
        }
    }

    fn observe_part(&mut self, place: &TrashPlace, part: &TrashPart) {
        // A host must not add itself to the entry of another host.
        let is_own = |known: &TrashEntry| {
            (known.kind, known.vm) == (part.kind, part.vm)
                && known.host().zip(place.host()).is_none_or(|(its, this)| its == this)
        };
        let mut entry = match self.trash.entry(part.id) {
            _ if part.kind == TrashKind::Backup => return,
            Some(known) if known.parts.get(place) == Some(part) || !is_own(known) => return,
            Some(known) => known.clone(),
            None => self.entry_for(part),
        };
        entry.parts.insert(place.clone(), part.clone());
        if part.is_evicted && !entry.is_purging {
            let text = "was purged from the trash early, because its pool is short of space";
            self.emit_for_entry(EventKind::TrashEvicted, &entry, text);
            entry.is_purging = !entry.is_kept();
        }
        self.put_entry(entry);
        // A host's listing can arrive just after the restore was accepted. A guest that runs by then
        // is left alone.
        let seen = part.vm.and_then(|vm| self.vm(vm)?.status.seen.as_ref());
        let host = part.vm.and_then(|vm| self.vm(vm)?.status.host);
        if host.is_some_and(|host| self.is_recovering(host))
            || seen.is_none_or(|it| it.state != VmState::Running)
        {
            self.repeat_deletion(part.id);
        }
        if let Some(vm) = part.vm.filter(|_| part.kind == TrashKind::OldCopy) {
            self.avoid_damaged_backup(vm);
        }
    }

    fn entry_for(&mut self, part: &TrashPart) -> TrashEntry {
        let live = part.vm.and_then(|vm| self.vm(vm));
        let deleted =
            part.vm.and_then(|vm| self.trash.deleted_vms.get(&vm)).filter(|_| live.is_none());
        let vm = live.or(deleted.map(|deleted| &deleted.vm));
        let is_named = part.name.is_some() || part.is_kept;
        let project = match vm {
            // A host that keeps a replica by itself does not know the VM's project.
            Some(vm) if part.name.is_none() && part.project.is_none() => {
                Some(vm.meta.project.clone())
            }
            _ if is_named => part.project.clone(),
            Some(vm) => Some(vm.meta.project.clone()),
            None => self.project_for_unknown_owner(),
        };
        let project = project.unwrap_or_else(default_project);
        let name = part.name.clone().or(vm.map(|vm| vm.meta.name.clone())).unwrap_or_else(|| {
            format!("vm-{}", part.vm.map_or(part.id.as_uuid(), VmId::as_uuid))
                .parse()
                .expect("a UUID is valid in a name")
        });
        let mut entry = self.new_trash_entry(part.id, part.kind, (&project, &name), part.vm);
        entry.is_purging = !part.is_kept && deleted.is_some_and(|deleted| deleted.is_purged);
        if !entry.is_purging {
            if is_named {
                self.recreate_listed_project(&project);
            }
            let text = if part.is_kept {
                "stays in the trash until it is purged"
            } else {
                "is in the trash"
            };
            self.emit_for_entry(EventKind::TrashAdded, &entry, text);
        }
        entry
    }

    /// Forgets the parts in `place`, except those of the `listed` entries.
    fn drop_parts(&mut self, place: &TrashPlace, listed: &BTreeSet<ObjectId>) {
        let gone = self.trash.entries_in(place).filter(|entry| !listed.contains(&entry.id));
        for mut entry in Vec::from_iter(gone.cloned()) {
            entry.parts.remove(place);
            if entry.parts.is_empty() {
                self.emit_for_entry(EventKind::TrashRemoved, &entry, "has left the trash");
            }
            self.put_entry(entry);
        }
    }

    /// Forgets the trash of a host or pool that leaves the cluster. Deletes no file.
    pub(crate) fn forget_trash(&mut self, is_gone: impl Fn(&TrashPlace) -> bool) {
        for place in Vec::from_iter(self.trash.places.keys().filter(|it| is_gone(it)).cloned()) {
            self.drop_parts(&place, &BTreeSet::new());
        }
    }

    /// Purges the trash of a project that is being deleted. A later project with its name could
    /// otherwise read it.
    pub(crate) fn empty_trash_of(&mut self, project: &Name) -> Result<(), Rejection> {
        let own = self.trash.entries().filter(|it| it.project == *project && !it.is_purging);
        let own = Vec::from_iter(own.cloned());
        if let Some(entry) = own.iter().find(|it| it.is_kept() || it.backup.is_some()) {
            return Err(conflict!(
                "cannot delete project {project}: its trash has {entry}; empty it with `novacron trash purge --all --project {project}`"
            ));
        }
        for (id, deleted) in &self.trash.deleted_vms.clone() {
            if deleted.vm.meta.project == *project {
                self.trash
                    .deleted_vms
                    .insert(*id, Arc::new(DeletedVm { is_purged: true, ..(**deleted).clone() }));
            }
        }
        own.into_iter().try_for_each(|entry| self.purge_entry(entry, "with its project"))
    }
}
