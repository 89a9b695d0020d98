//! Keeps the data of a VM or disk replica that is removed from this host.
//!
//! Disks become volumes. Files that cannot be attached to a VM, such as UEFI variables, are moved
//! to `retained/` in their storage directory. The agent never deletes files there.

use std::path::Path;
use std::{fs, io};

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::storage::replica::{ReplicaFile, ReplicaFileRole};
use novacron_protocol::vm::{DataDisk, DiskRetention};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, VmId};
use uuid::Uuid;

use super::disks::is_stored_as;
use super::replicas::{REPLICAS, file_name};
use super::{NVRAM, RETAINED, ROOT, TPM, VmFiles, is_deleted_with_vm};
use crate::backend::{PoolDisk, PoolKey};
use crate::disk::{StorageError, StorageResult, qemu_img};
use crate::files;

/// Files in a VM's directory that a guest may need in order to boot from its disks.
const FIRMWARE_STATE: &[&str] = &[NVRAM, TPM];

impl VmFiles {
    /// Turns the disks that must survive the removal of `vm` into standalone volumes. The VM must
    /// be off. A disk that was removed from the spec always survives, because detaching a disk must
    /// not destroy its data. Disks in shared pools stay where they are. Idempotent.
    ///
    /// # Errors
    /// If a pool is unavailable, or a disk cannot be flattened or moved.
    pub fn release_retained(&self, vm: &DesiredVm) -> StorageResult<()> {
        if self.copied_from(vm.id).is_some() {
            // This VM is a clone whose disks were never fully copied, so none of them is worth
            // keeping.
            return Ok(());
        }
        self.retain_unfinished_restore(vm)?;
        // An incoming migration clears the VM's directory when it starts and when it aborts. After
        // a control-plane restore, that directory may hold a forgotten copy with writes that exist
        // nowhere else.
        let is_incoming = matches!(vm.migration_role, MigrationRole::Destination { .. });
        let is_aborted = vm.retention == DiskRetention::DetachedOnly && !self.has_departed(vm.id);
        let keeps_all = vm.retention == DiskRetention::All
            || ((is_incoming || is_aborted) && self.was_resident(vm.id));
        for stored in self.data_disks(vm.id, &self.local_pools_of(vm.id)?)? {
            let is_deleted =
                |data: &DataDisk| is_stored_as(data, &stored) && is_deleted_with_vm(vm, data);
            if keeps_all || !vm.spec.disks.iter().any(is_deleted) {
                let name = stored.name.as_ref().map_or("", Name::as_str);
                self.volumes.detach(&stored, vm.project.as_ref(), (&vm.name, name))?;
            }
        }
        // An adopted VM boots from a volume, which may be unreadable without the keys in its TPM.
        let keeps_boot_disk = vm.boot.is_none() && vm.retention == DiskRetention::Volumes;
        if !keeps_all && !keeps_boot_disk {
            // A migration does not carry the state of a TPM that is switched off.
            if vm.retention == DiskRetention::DetachedOnly && !vm.spec.platform().tpm {
                self.retain_firmware(vm, &[TPM])?;
            }
            return Ok(());
        }
        let pool = vm.spec.root.pool.as_ref();
        if self.local_pools_of(vm.id)?.contains(&vm.spec.root.pool) {
            let root = self.disk(vm.id, None, pool)?;
            if root.exists()? {
                self.flatten_root(&root, &vm.name)?;
                self.volumes.detach(&root, vm.project.as_ref(), (&vm.name, ROOT))?;
            }
        }
        self.retain_snapshot_firmware(vm)?;
        self.retain_firmware(vm, FIRMWARE_STATE)
    }

    /// Makes the disk `root` independent of its image. That covers only the disk's current state,
    /// so the image of a file with snapshots is kept as `retained/<owner>.<image file>.image`.
    pub(super) fn flatten_root(&self, root: &PoolDisk, owner: &Name) -> StorageResult<()> {
        if let Some(file) = root.location().file()
            && let Some(base) = qemu_img::snapshot_base(file)?
        {
            let pool = root.pool.as_ref().filter(|_| root.backend.is_shared());
            let dir = self.dirs.require_mounted(pool)?.join(RETAINED);
            files::make_dir(&dir).map_err(keep_error)?;
            let name = format!("{owner}.{}.image", base.file_name().unwrap_or_default().display());
            link_or_copy(&base, &dir.join(name)).map_err(keep_error)?;
        }
        root.backend.flatten(&root.key)
    }

    /// Keeps the firmware state of each snapshot as `<snapshot>.nvram` and `<snapshot>.tpm`.
    fn retain_snapshot_firmware(&self, vm: &DesiredVm) -> StorageResult<()> {
        for (name, path) in self.snapshot_firmware_files(vm.id).map_err(keep_error)? {
            let Ok(Some(state)) = self.snapshot_firmware(vm.id, &name) else {
                // A corrupt file must not block the VM's removal.
                self.retain_file(&path, None, &vm.name, &format!("{name}.firmware"))?;
                continue;
            };
            for (ending, content) in [("nvram", state.nvram), ("tpm", state.tpm)] {
                let Some(content) = content else { continue };
                let part = path.with_extension(ending);
                files::replace(&part, &content, files::Fsync::Yes).map_err(keep_error)?;
                self.retain_file(&part, None, &vm.name, &format!("{name}.{ending}"))?;
            }
            files::remove(&path).map_err(keep_error)?;
        }
        Ok(())
    }

    /// Moves the TPM state into the VM's directory, then keeps the files there that have `names`.
    fn retain_firmware(&self, vm: &DesiredVm, names: &[&str]) -> StorageResult<()> {
        self.move_tpm_out(vm.id, &self.of(vm.id).join(TPM)).map_err(keep_error)?;
        for file in names {
            let path = self.of(vm.id).join(file);
            if path.try_exists().map_err(keep_error)? {
                self.retain_file(&path, None, &vm.name, file)?;
            }
        }
        Ok(())
    }

    /// Keeps the file at `path`, if it exists, from an unused disk replica of `vm`.
    ///
    /// A data disk becomes a volume. The root disk cannot, because it is an overlay on an image
    /// that this host may not have.
    pub(crate) fn retain_replica_file(
        &self,
        vm: VmId,
        project: Option<&Name>,
        file: &ReplicaFile,
        path: &Path,
    ) -> StorageResult<()> {
        if !path.try_exists().map_err(keep_error)? {
            return Ok(());
        }
        let owner: Name = format!("replica-{vm}").parse().expect("a UUID is valid in a name");
        files::restrict_access(path);
        match &file.role {
            ReplicaFileRole::Data(name) => {
                let stored = path.file_name().unwrap_or_default().to_string_lossy();
                let key = PoolKey::new(format!("{REPLICAS}/{vm}"), stored);
                let disk = self.dirs.disk(file.pool.as_ref(), key)?;
                self.volumes.detach(&disk, project, (&owner, name.as_str()))
            }
            role => self.retain_file(path, file.pool.as_ref(), &owner, &file_name(role)),
        }
    }

    /// Moves `path` to `retained/<owner>.<unique id>.<file>` in `pool`.
    pub(super) fn retain_file(
        &self,
        path: &Path,
        pool: Option<&Name>,
        owner: &Name,
        file: &str,
    ) -> StorageResult<()> {
        let dir = self.dirs.require_mounted(pool)?.join(RETAINED);
        files::make_dir(&dir).map_err(keep_error)?;
        let to = dir.join(format!("{owner}.{}.{file}", Uuid::now_v7()));
        files::rename_durably(path, &to).map_err(keep_error)?;
        tracing::info!(path = %to.display(), "kept a file of a removed VM or replica");
        Ok(())
    }
}

/// Durably creates `to` with the content of the immutable file `from`, unless `to` exists.
fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    if to.try_exists()? {
        return Ok(());
    }
    let draft = to.with_extension("draft");
    files::remove(&draft)?;
    if fs::hard_link(from, &draft).is_err() {
        let mut copy = fs::File::create_new(&draft)?;
        files::restrict_access(&draft);
        io::copy(&mut fs::File::open(from)?, &mut copy)?;
        copy.sync_all()?;
    }
    files::rename_durably(&draft, to)
}

fn keep_error(error: io::Error) -> StorageError {
    StorageError::Refused(format!("cannot keep the VM's files: {error}"))
}

#[cfg(test)]
mod tests {
    use novacron_protocol::storage::image::{FileRole, ImageFile};
    use novacron_protocol::{ByteCount, HostId};

    use super::super::DISK;
    use super::*;
    use crate::testing::{desired_vm, vm_files};

    /// Removes `vm`, whose directory holds a root disk and the files `others`. Returns the number
    /// of volumes and the content of the other files that were kept.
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
        let volumes = vms.volumes().watch().borrow().len();
        let kept = fs::read_dir(dir.path().join("vms").join(RETAINED)).into_iter().flatten();
        (volumes, kept.map(|entry| fs::read_to_string(entry.unwrap().path()).unwrap()).collect())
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

    #[test]
    fn snapshot_of_a_kept_root_disk_can_be_recovered() {
        let dir = tempfile::tempdir().unwrap();
        let vms = vm_files(dir.path());
        let vm = DesiredVm { retention: DiskRetention::All, ..desired_vm(1) };
        let image = ImageFile {
            role: FileRole::RawDisk,
            virtual_size: ByteCount(512),
            ..vm.boot.clone().unwrap().files.remove(0)
        };
        let (base, out) = (dir.path().join("base"), dir.path().join("out"));
        fs::write(&base, [7; 512]).unwrap();
        vms.make_on(&vm, Some((image.clone(), base.clone()))).unwrap();
        qemu_img::add_snapshot(&vms.of(vm.id).join(DISK), "old").unwrap();
        vms.save_nvram(vm.id, b"before").unwrap();
        vms.save_snapshot_firmware(vm.id, &"old".parse().unwrap()).unwrap();
        vms.save_nvram(vm.id, b"after").unwrap();
        vms.release_retained(&vm).unwrap();
        vms.remove(vm.id).unwrap();
        fs::remove_file(base).unwrap();

        let find = |subdir: &str, ending: &str| {
            let entries = fs::read_dir(dir.path().join("vms").join(subdir)).unwrap();
            entries
                .map(|it| it.unwrap().path())
                .find(|it| it.to_string_lossy().ends_with(ending))
                .unwrap()
        };
        assert_eq!(fs::read(find(RETAINED, "old.nvram")).unwrap(), b"before");
        let volume = find("volumes", "qcow2");
        qemu_img::set_backing_file(&volume, &image, &find(RETAINED, "image")).unwrap();
        let mut convert = std::process::Command::new("qemu-img");
        convert.args(["convert", "-l", "snapshot.name=old"]).arg(volume).arg(&out);
        assert!(convert.status().unwrap().success());
        assert_eq!(fs::read(out).unwrap(), [7; 512]);
    }
}
