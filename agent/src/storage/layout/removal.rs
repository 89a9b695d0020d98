//! Decides what becomes of the data of a VM that is removed from this host.
//!
//! | Removal | Disks | Firmware state and snapshots |
//! |---|---|---|
//! | Deleted by a user | Trash; attached volumes stay volumes | Trash |
//! | Deleted, keeping the disks | Volumes | Trash, until purged |
//! | Taken away, as in a failover | Trash, until purged | Trash, until purged |
//! | Purged, or migrated away | Deleted | Deleted |

use std::collections::BTreeSet;
use std::fs;

use novacron_agent_core::disks::{self, Residence};
use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::vm::DiskRetention;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, ObjectId, VmId};
use uuid::Uuid;

use super::disks::is_stored_as;
use super::trashed::{NewEntry, is_incomplete, keep_error};
use super::{NVRAM, SAVED_SNAPSHOTS, SNAPSHOTS, TPM, VmFiles, is_deleted_with_vm, pools_in};
use crate::disk::StorageResult;
use crate::files::{self, Fsync};

/// File with the id of the entry that an unfinished removal has begun to fill.
const ENTRY_ID: &str = "trash-entry";

impl VmFiles {
    pub(super) fn is_set_aside(&self, vm: &DesiredVm) -> bool {
        let (was_resident, has_departed) = (self.was_resident(vm.id), self.has_departed(vm.id));
        disks::is_set_aside(vm, Residence { was_resident, has_departed })
    }

    /// Whether the removal of `vm` keeps its snapshots.
    pub(crate) fn keeps_snapshots(&self, vm: &DesiredVm) -> bool {
        vm.trash.is_some() || self.is_set_aside(vm)
    }

    /// Moves what must survive the removal of `vm` to the trash, or turns it into volumes. The VM
    /// must be off. A disk that was removed from the spec always becomes a volume. Disks in shared
    /// pools stay where they are. Idempotent.
    ///
    /// # Errors
    /// If a pool is unavailable, or a disk cannot be flattened or moved.
    pub fn release_retained(&self, vm: &DesiredVm) -> StorageResult<()> {
        // The disks of an unfinished clone are not worth keeping.
        if self.copied_from(vm.id).is_some() {
            return Ok(());
        }
        self.find_unrecorded_disks(vm)?;
        let (pools, is_set_aside) = (self.local_pools_of(vm.id)?, self.is_set_aside(vm));
        let kind = if vm.retention == DiskRetention::Volumes || vm.trash.is_some() {
            TrashKind::Vm
        } else {
            TrashKind::OldCopy
        };
        let mut entry = NewEntry::of(vm, vm.trash.unwrap_or_else(|| self.entry_id(vm.id)), kind);
        // A forgotten copy that makes way for a migration is not of the VM's current epoch.
        entry.part.epoch =
            (vm.retention == DiskRetention::All || vm.trash.is_some()).then_some(vm.epoch);
        self.end_unfinished_restore(vm, &pools)?;
        self.sort_disks(vm, &pools, &mut entry)?;
        // An adopted VM boots from a volume, which may be unreadable without the keys in its TPM.
        let keeps_boot_disk = (vm.retention == DiskRetention::All && !is_set_aside)
            || (vm.boot.is_none() && vm.retention == DiskRetention::Volumes);
        let state: &[&str] = match vm.retention {
            _ if self.keeps_snapshots(vm) || keeps_boot_disk => {
                &[NVRAM, TPM, SAVED_SNAPSHOTS, SNAPSHOTS]
            }
            // A migration does not carry the state of a TPM that is switched off.
            DiskRetention::DetachedOnly if !vm.spec.platform().tpm => &[TPM],
            _ => &[],
        };
        self.add_existing(&mut entry, (vm.id, None), state)?;
        // Without their metadata, this directory holds nothing of use.
        let has_data = entry.files.iter().any(|(_, name)| name != SNAPSHOTS);
        entry.part.is_kept |= has_data && (keeps_boot_disk || vm.trash.is_none());
        if !has_data && (vm.trash.is_none() || !self.of(vm.id).is_dir()) {
            return entry.volumes.iter().try_for_each(|disk| self.make_volume(&entry, disk));
        }
        if vm.trash.is_none() {
            let (path, id) = (self.of(vm.id).join(ENTRY_ID), entry.part.id.to_string());
            files::replace(&path, id.as_bytes(), Fsync::Yes).map_err(keep_error)?;
        }
        self.store_entry(&entry)
    }

    /// Records the pools in which a reinstalled host still has disks of `vm`, if those are to be kept.
    fn find_unrecorded_disks(&self, vm: &DesiredVm) -> StorageResult<()> {
        if self.of(vm.id).is_dir() || !self.keeps_snapshots(vm) {
            return Ok(());
        }
        let (known, mut found) = (self.dirs.names(), BTreeSet::new());
        for pool in pools_in(vm)
            .into_iter()
            .filter(|it| known.contains(*it) && !self.dirs.is_shared(Some(it)))
        {
            match self.dirs.require(Some(pool)).and_then(|it| it.list(&vm.id.to_string())) {
                Ok(files) => found.extend(files.first().map(|_| pool)),
                // The disks may have the last writes before a failover.
                Err(error) if vm.trash.is_none() => return Err(error),
                Err(_) => {}
            }
        }
        if found.is_empty() { Ok(()) } else { self.add_pools(vm.id, &found).map_err(keep_error) }
    }

    /// Adds the disks in `pools` to the files or the volumes of `entry`, unless they are deleted.
    fn sort_disks(
        &self,
        vm: &DesiredVm,
        pools: &[Option<Name>],
        entry: &mut NewEntry,
    ) -> StorageResult<()> {
        let mut disks = self.data_disks(vm.id, pools)?;
        if pools.contains(&vm.spec.root.pool) {
            let root = self.disk(vm.id, None, vm.spec.root.pool.as_ref())?;
            disks.extend(root.exists()?.then_some(root));
        }
        for stored in disks {
            let data = vm.spec.disks.iter().find(|data| is_stored_as(data, &stored));
            let is_deleted = data
                .map_or(vm.retention != DiskRetention::All, |data| is_deleted_with_vm(vm, data));
            if let (Some(name), None) = (&stored.name, data) {
                self.volumes.detach(&stored, vm.project.as_ref(), (&vm.name, name.as_str()))?;
            } else if self.is_set_aside(vm) || (!is_deleted && is_incomplete(&stored)) {
                // An incomplete disk cannot become a volume, but holds the guest's writes.
                entry.part.is_kept = true;
                entry.add(stored);
            } else if !is_deleted {
                entry.volumes.push(stored);
            } else if vm.trash.is_some() {
                entry.add(stored);
            }
        }
        Ok(())
    }

    fn entry_id(&self, vm: VmId) -> ObjectId {
        let begun =
            fs::read_to_string(self.of(vm).join(ENTRY_ID)).ok().and_then(|it| it.parse().ok());
        begun.unwrap_or_else(|| ObjectId::from_uuid(Uuid::now_v7()))
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::migration::MigrationRole;
    use novacron_protocol::vm::DataDisk;
    use novacron_protocol::{ByteCount, HostId};

    use super::super::DISK;
    use super::*;
    use crate::disk::{RETAINED, qemu_img};
    use crate::testing::{desired_vm, vm_files};

    /// Removes `vm`, whose directory holds a root disk and the files `others`. Returns the number
    /// of disks and the content of the other files that were kept.
    fn kept_after_removal(vm: &DesiredVm, others: &[&str]) -> (usize, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        let vms = vm_files(dir.path());
        vms.add_bases(vm).unwrap();
        qemu_img::ensure_empty(&vms.of(vm.id).join(DISK), ByteCount::mib(1)).unwrap();
        for file in others {
            fs::write(vms.of(vm.id).join(file), file).unwrap();
        }
        vms.release_retained(vm).unwrap();
        vms.release_retained(vm).expect("a retry succeeds");
        vms.remove(vm.id).unwrap();
        let kept = fs::read_dir(dir.path().join("vms").join(RETAINED)).into_iter().flatten();
        let kept =
            kept.map(|it| it.unwrap().path()).filter(|it| it.extension().unwrap() != "entry");
        let (disks, rest): (Vec<_>, Vec<_>) =
            kept.partition(|it| it.extension().unwrap() == "qcow2");
        (disks.len(), rest.iter().map(|path| fs::read_to_string(path).unwrap()).collect())
    }

    #[test]
    fn uefi_variables_are_kept_with_the_root_disk() {
        let mut vm = desired_vm(1);
        assert_eq!(kept_after_removal(&vm, &[NVRAM]), (0, vec![]));
        vm.retention = DiskRetention::All;
        assert_eq!(kept_after_removal(&vm, &[NVRAM]), (1, vec![NVRAM.to_owned()]));
    }

    #[test]
    fn firmware_state_is_kept_when_an_adopted_vm_is_deleted() {
        let mut vm = DesiredVm { boot: None, retention: DiskRetention::Volumes, ..desired_vm(1) };
        let volume = Some(novacron_protocol::VolumeId::from_uuid(Uuid::nil()));
        let disk = DataDisk::new("vda".parse().unwrap(), ByteCount::mib(1));
        vm.spec.disks.push(DataDisk { volume, ..disk });
        assert!(kept_after_removal(&vm, &[NVRAM]).1.contains(&NVRAM.to_owned()));
    }

    #[test]
    fn migration_source_keeps_only_tpm_state_that_did_not_move() {
        let mut vm = desired_vm(1);
        assert_eq!(kept_after_removal(&vm, &[NVRAM, TPM]), (0, vec![TPM.to_owned()]));
        vm.spec.tpm = Some(true);
        assert_eq!(kept_after_removal(&vm, &[NVRAM, TPM]), (0, vec![]));
    }

    #[test]
    fn incoming_migration_keeps_a_forgotten_copy_but_not_a_partial_one() {
        let mut vm = desired_vm(1);
        let from = HostId::from_uuid(Uuid::nil());
        vm.migration_role = MigrationRole::Destination { attempt: 1, from };
        assert_eq!(kept_after_removal(&vm, &[]).0, 0);
        assert_eq!(kept_after_removal(&vm, &["definition"]).0, 1);
    }

    #[test]
    fn aborted_migration_keeps_a_forgotten_copy() {
        let vm = desired_vm(1);
        assert_eq!(kept_after_removal(&vm, &["definition"]).0, 1);
        assert_eq!(kept_after_removal(&vm, &["definition", "departed"]).0, 0);
    }

    #[test]
    fn tpm_state_of_an_adopted_vm_is_kept_after_its_disks_were_detached() {
        let vm = DesiredVm { boot: None, retention: DiskRetention::Volumes, ..desired_vm(1) };
        assert_eq!(kept_after_removal(&vm, &[TPM]).1, [TPM]);
    }
}
