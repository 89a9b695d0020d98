//! Links to the disks and UEFI variables of adopted domains, which stay where they are.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use novacron_protocol::vm::unmanaged::UnmanagedDisk;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, VmId};

use super::{NVRAM, VmFiles, data_disk_file, disk};
use crate::disk::link::{self, DiskFormat};
use crate::disk::{StorageError, StorageResult};
use crate::files::{self, make_dir};

const ADOPTED: &str = "adopted";

impl VmFiles {
    /// Saves the original XML of a libvirt domain that NovaCron takes over, so that the takeover
    /// can be undone. The file is kept even after the VM is deleted.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save_definition(&self, vm: VmId, definition: &str) -> io::Result<()> {
        let dir = self.dirs.default_dir().join(ADOPTED);
        make_dir(&dir)?;
        files::replace(&dir.join(format!("{vm}.xml")), definition.as_bytes(), files::Fsync::Yes)
    }

    /// Creates a symlink in the directory of `vm` for each `(name, disk)` in `disks`. Used when
    /// NovaCron adopts (takes over) an existing libvirt domain.
    ///
    /// # Errors
    /// If a file is already managed by NovaCron, or the links cannot be created.
    pub fn link_disks(&self, vm: VmId, disks: &[(Name, UnmanagedDisk)]) -> StorageResult<()> {
        let is_ours = |file: &Path| {
            file.starts_with(self.dirs.default_dir())
                || self.dirs.directories().values().any(|dir| file.starts_with(dir))
        };
        if let Some(file) = disks.iter().map(|it| &it.1.file).find(|it| is_ours(Path::new(it))) {
            return Err(StorageError::Refused(format!("{file} is already managed by NovaCron")));
        }
        let mut targets = Vec::new();
        for (name, UnmanagedDisk { file, format, .. }) in disks {
            let target = match format == DiskFormat::Raw.as_str() {
                true => {
                    link::mark_raw(&self.dirs.default_dir().join(ADOPTED), file).map_err(disk)?
                }
                false => PathBuf::from(file),
            };
            targets.push((name.clone(), target));
        }
        for stored in self.data_disks(vm, &self.local_pools_of(vm)?)? {
            let path = stored.location().require_file()?.to_owned();
            let Some(name) = stored.name else { continue };
            let Ok(file) = fs::read_link(&path) else {
                let text = format!("a VM with the same id already has a disk {name}");
                return Err(StorageError::Refused(text));
            };
            // Remove only the disk symlinks that do not match `disks`. This call may be a retry of
            // one that succeeded, so the VM may already be using the matching symlinks.
            if !targets.contains(&(name, file)) {
                fs::remove_file(path).map_err(disk)?;
            }
        }
        let dir = self.of(vm);
        self.add_pools(vm, &BTreeSet::new()).map_err(disk)?;
        let link = |(name, file): &(Name, PathBuf)| {
            let path = dir.join(data_disk_file(name));
            if path.is_symlink() { Ok(()) } else { symlink(file, path) }
        };
        let linked = targets.iter().try_for_each(link);
        linked.and_then(|()| File::open(&dir)?.sync_all()).map_err(disk)
    }

    /// Links the VM's UEFI variable store to `file`, or removes the link of an earlier attempt. The
    /// link is replaced by a copy when the domain is next defined.
    ///
    /// # Errors
    /// If the VM has its own variable store, or the link cannot be created.
    pub fn link_nvram(&self, vm: VmId, file: Option<&str>) -> StorageResult<()> {
        let path = self.of(vm).join(NVRAM);
        if path.is_symlink() {
            fs::remove_file(&path).map_err(disk)?;
        }
        let linked = file.map_or(Ok(()), |file| symlink(file, path));
        linked.and_then(|()| File::open(self.of(vm))?.sync_all()).map_err(disk)
    }

    /// Pairs each file of an adopted disk of `vm` with the link to it in the VM's directory.
    ///
    /// # Errors
    /// If a storage pool is unavailable.
    pub fn linked_disk_paths(&self, vm: &DesiredVm) -> StorageResult<Vec<(String, String)>> {
        let mut pairs = Vec::new();
        for data in &vm.spec.disks {
            let location = self.data_disk(vm.id, data)?.location();
            if location.file().is_some_and(Path::is_symlink) {
                pairs.push((location.resolve().0.to_string(), location.to_string()));
            }
        }
        Ok(pairs)
    }
}
