//! The files of a capture: the disks that it reads, its scratch files and its socket.
//!
//! Scratch files are in `novacron-scratch/<vm>/` of their disk's local pool, or else of the
//! default directory. The latter folder exists as long as QEMU may have a part of the capture.
//!
//! libvirt does not know these files, and the agent cannot give them to QEMU's user. They are
//! therefore writable by everyone, and protected by random names in parents that cannot be listed.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use novacron_protocol::storage::replica::ReplicaFile;
use novacron_protocol::vm::DataDisk;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, VmId};
use uuid::Uuid;

use super::disks::{is_link, is_stored_as};
use super::replicas::{replica_file, vms_in};
use super::{VmFiles, disk};
use crate::disk::{DiskLocation, StorageError, StorageResult, qemu_img};
use crate::files::{self, make_dir};

/// `packaging/apparmor/libvirt-qemu` names both directories.
const SCRATCH: &str = "novacron-scratch";
const SOCKETS: &str = "/run/novacron/captures";
/// Marker file of a VM whose disks may have dirty bitmaps.
const TRACKED: &str = "tracked";

impl VmFiles {
    pub(crate) fn mark_tracked(&self, vm: VmId) -> io::Result<()> {
        if self.is_tracked(vm) {
            return Ok(());
        }
        files::replace(&self.of(vm).join(TRACKED), &[], files::Fsync::Yes)
    }

    pub(crate) fn is_tracked(&self, vm: VmId) -> bool {
        self.of(vm).join(TRACKED).exists()
    }

    /// Lists the disks of `vm`. Omits an empty disk that will be created at the VM's next start.
    pub(crate) fn captured_disks(
        &self,
        vm: &DesiredVm,
    ) -> StorageResult<Vec<(ReplicaFile, DiskLocation)>> {
        // Only a VM that has been prepared is captured, so waiting would not bring its files.
        self.require_files(vm.id).map_err(|_| {
            StorageError::Refused(format!(
                "the VM's files are missing from {}",
                self.of(vm.id).display()
            ))
        })?;
        self.check_tpm_not_lost(vm)?;
        let is_new = |data: &&DataDisk| {
            data.volume.is_none()
                && vm.boot.as_ref().is_none_or(|boot| boot.data_disk(&data.name).is_none())
                && matches!(self.had_data_disk(vm.id, &data.name), Ok(false))
        };
        let mut disks = Vec::new();
        self.register_pools(vm)?;
        for stored in self.disks(vm)? {
            let (location, is_this) = (stored.location(), |data| is_stored_as(data, &stored));
            if stored.exists()? {
                disks.push((replica_file(&stored), location));
            } else if is_link(&stored) || !vm.spec.disks.iter().filter(is_new).any(is_this) {
                // The target of a link may be on a file system that is not mounted yet.
                if !is_link(&stored) {
                    self.check_not_lost(vm, &stored)?;
                }
                return Err(StorageError::Unavailable(format!("disk {location} is missing")));
            }
        }
        Ok(disks)
    }

    /// Creates an empty scratch disk for a disk in `pool`, and returns its path.
    pub(crate) fn make_scratch(
        &self,
        vm: VmId,
        pool: Option<&Name>,
        size_bytes: u64,
    ) -> StorageResult<PathBuf> {
        let pool = self.dirs.for_files(pool);
        let dir = self.dirs.require_mounted(pool)?.join(SCRATCH).join(vm.to_string());
        make_dir(&self.scratch_dir(vm)).and_then(|()| make_dir(&dir)).map_err(disk)?;
        let path = dir.join(Uuid::new_v4().simple().to_string());
        qemu_img::create_temporary(&path, size_bytes)?;
        fs::set_permissions(&path, Permissions::from_mode(0o666)).map_err(disk)?;
        Ok(path)
    }

    /// Returns a path at which QEMU can create a socket.
    pub(crate) fn make_capture_socket(&self, vm: VmId) -> io::Result<PathBuf> {
        let dir = Path::new(SOCKETS).join(format!("{vm}/{}", Uuid::new_v4().simple()));
        make_dir(&dir)?;
        files::share_socket_dir(&dir)?;
        Ok(dir.join("nbd"))
    }

    /// Returns the path of the file that exists while a capture may have frozen the guest.
    pub(crate) fn freeze_marker(&self, vm: VmId) -> PathBuf {
        self.scratch_dir(vm).join("frozen")
    }

    pub(crate) fn has_scratch(&self, vm: VmId) -> bool {
        self.scratch_dir(vm).exists()
    }

    pub(crate) fn vms_with_scratch(&self) -> Vec<VmId> {
        vms_in(&self.dirs.default_dir().join(SCRATCH))
    }

    /// Removes the scratch files and the socket of the VM's capture.
    pub(crate) fn remove_scratch(&self, vm: VmId) -> io::Result<()> {
        files::remove_all(&Path::new(SOCKETS).join(vm.to_string()))?;
        for (_, dir) in self.dirs.mounted().filter(|(pool, _)| pool.is_some()) {
            files::remove_all(&dir.join(SCRATCH).join(vm.to_string()))?;
        }
        files::remove_all(&self.scratch_dir(vm))
    }

    fn scratch_dir(&self, vm: VmId) -> PathBuf {
        self.dirs.default_dir().join(SCRATCH).join(vm.to_string())
    }
}
