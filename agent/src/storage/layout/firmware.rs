//! A VM's firmware state: its UEFI variables and the permanent state of its TPM.
//!
//! The variables are in the VM's directory. The TPM state is in libvirt's directory, because
//! libvirt before 10.10 accepts no other location. libvirt's snapshots include neither, so each
//! snapshot has a copy in `snapshots/<name>.firmware`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use bincode::{Decode, Encode};
use novacron_protocol::encoding::record;
use novacron_protocol::vm::DiskOrigin;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, VmId};

use super::{NVRAM, SNAPSHOTS, VmFiles, disk, is_incoming};
use crate::disk::{StorageError, StorageResult};
use crate::files::{self, Fsync};

/// Holds the TPM state and the saved memory of guests.
pub(super) const LIBVIRT_DIR: &str = "/var/lib/libvirt";
/// Directory in which libvirt keeps the swtpm state of each domain, by UUID.
pub(super) const SWTPM_DIR: &str = "/var/lib/libvirt/swtpm";
/// Marks a VM whose TPM has had state. A reinstallation that spares the VM's directory loses that state.
const HAS_TPM: &str = "has-tpm";
const FORMAT: u16 = 1;
/// Maximum number of reads of a file that keeps changing.
const READS_MAX: usize = 100;

/// A copy of a VM's firmware state. A part is `None` if the VM has never started with it.
///
/// This type has no `Debug`, because the TPM state holds the guest's keys.
#[derive(Encode, Decode)]
pub(crate) struct FirmwareState {
    pub(crate) nvram: Option<Vec<u8>>,
    pub(crate) tpm: Option<Vec<u8>>,
}

impl FirmwareState {
    /// Decodes the file that holds a snapshot's firmware state.
    pub(super) fn parse(bytes: &[u8]) -> io::Result<Self> {
        record::decode(FORMAT, bytes).map_err(io::Error::other)
    }
}

impl VmFiles {
    /// Reads the VM's current firmware state. The VM may be running.
    pub(crate) fn firmware(&self, vm: VmId) -> io::Result<FirmwareState> {
        Ok(FirmwareState { nvram: read_stable(&self.of(vm).join(NVRAM))?, tpm: self.tpm(vm)? })
    }

    /// Replaces the firmware state of a VM that is off. libvirt recreates a missing part at the
    /// next start.
    pub(crate) fn set_firmware(&self, vm: VmId, state: &FirmwareState) -> io::Result<()> {
        match &state.nvram {
            Some(nvram) => self.save_nvram(vm, nvram)?,
            None => files::remove(&self.of(vm).join(NVRAM))?,
        }
        match &state.tpm {
            Some(tpm) => self.save_tpm(vm, tpm),
            None => self.remove_tpm(vm),
        }
    }

    /// Saves the VM's current firmware state as that of the snapshot `name`.
    pub(crate) fn save_snapshot_firmware(&self, vm: VmId, name: &Name) -> io::Result<()> {
        let bytes = record::encode(FORMAT, &self.firmware(vm)?).map_err(io::Error::other)?;
        write(&self.snapshot_firmware_file(vm, name), &bytes)
    }

    /// Reads the firmware state of the snapshot `name`. A snapshot taken outside NovaCron has none.
    pub(crate) fn snapshot_firmware(
        &self,
        vm: VmId,
        name: &Name,
    ) -> io::Result<Option<FirmwareState>> {
        let bytes = files::optional(fs::read(self.snapshot_firmware_file(vm, name)))?;
        bytes.map(|bytes| FirmwareState::parse(&bytes)).transpose()
    }

    /// Lists the snapshots that have firmware state, each with the file that holds it.
    pub(crate) fn snapshot_firmware_files(&self, vm: VmId) -> io::Result<Vec<(Name, PathBuf)>> {
        let entries = files::optional(fs::read_dir(self.of(vm).join(SNAPSHOTS)))?;
        let entries: Vec<fs::DirEntry> =
            entries.into_iter().flatten().collect::<io::Result<_>>()?;
        let named = |entry: &fs::DirEntry| {
            let name: Name = entry.file_name().to_str()?.strip_suffix(".firmware")?.parse().ok()?;
            Some((name, entry.path()))
        };
        Ok(entries.iter().filter_map(named).collect())
    }

    /// Stores the `content` of a file that [`Self::snapshot_firmware_files`] listed on another
    /// host.
    pub(crate) fn receive_snapshot_firmware(
        &self,
        vm: VmId,
        name: &Name,
        content: &[u8],
    ) -> io::Result<()> {
        write(&self.snapshot_firmware_file(vm, name), content)
    }

    pub(crate) fn remove_snapshot_firmware(&self, vm: VmId, name: &Name) -> io::Result<()> {
        files::remove(&self.snapshot_firmware_file(vm, name))
    }

    /// Makes the file `from` the VM's TPM state, unless it was already moved. The file may be on
    /// another file system.
    pub(crate) fn move_tpm_in(&self, vm: VmId, from: &Path) -> io::Result<()> {
        if !from.try_exists()? && self.tpm_file(vm).try_exists()? {
            return Ok(());
        }
        self.save_tpm(vm, &fs::read(from)?)?;
        fs::remove_file(from)?;
        // If the file reappeared after a power loss, it would overwrite the guest's later changes.
        from.parent().map_or(Ok(()), |dir| fs::File::open(dir)?.sync_all())
    }

    /// Moves the VM's TPM state, if it has any, to the file `to`.
    pub(super) fn move_tpm_out(&self, vm: VmId, to: &Path) -> io::Result<()> {
        if let Some(tpm) = self.tpm(vm)? {
            write(to, &tpm)?;
        }
        self.remove_tpm(vm)
    }

    /// Removes the whole state directory, because libvirt sets up a new TPM only if it is missing.
    pub(super) fn remove_tpm(&self, vm: VmId) -> io::Result<()> {
        files::remove(&self.of(vm).join(HAS_TPM))?;
        files::remove_all(&self.swtpm_dir.join(vm.to_string()))
    }

    /// Records that the VM's TPM has state, if that is so.
    pub(crate) fn record_tpm(&self, vm: VmId) -> io::Result<()> {
        let is_new = self.tpm_file(vm).exists() && !self.of(vm).join(HAS_TPM).exists();
        if is_new && self.of(vm).is_dir() { self.expect_tpm(vm) } else { Ok(()) }
    }

    pub(super) fn expect_tpm(&self, vm: VmId) -> io::Result<()> {
        files::replace(&self.of(vm).join(HAS_TPM), b"", Fsync::Yes)
    }

    pub(super) fn is_tpm_lost(&self, vm: VmId) -> bool {
        self.of(vm).join(HAS_TPM).exists() && matches!(self.tpm_file(vm).try_exists(), Ok(false))
    }

    /// Fails with [`StorageError::Refused`] if the state of the VM's TPM is gone. A new TPM would lack
    /// the keys of encrypted disks, and would displace the state in the replica and the backups.
    pub(crate) fn check_tpm_not_lost(&self, vm: &DesiredVm) -> StorageResult<()> {
        if !vm.spec.platform().tpm || is_incoming(vm) {
            return Ok(());
        }
        self.record_tpm(vm.id).map_err(|error| StorageError::Unavailable(error.to_string()))?;
        if !self.is_tpm_lost(vm.id) {
            return Ok(());
        }
        if vm.origin == DiskOrigin::Recreated {
            return self.remove_tpm(vm.id).map_err(disk);
        }
        Err(StorageError::Refused(format!(
            "the TPM state is missing from {}; put it back, or see `novacron vm recover --help`",
            self.tpm_file(vm.id).display()
        )))
    }

    pub(super) fn tpm_file(&self, vm: VmId) -> PathBuf {
        self.swtpm_dir.join(format!("{vm}/tpm2/tpm2-00.permall"))
    }

    #[cfg(test)]
    pub(crate) fn with_swtpm_dir(self, dir: &Path) -> Self {
        Self { swtpm_dir: dir.into(), ..self }
    }

    fn tpm(&self, vm: VmId) -> io::Result<Option<Vec<u8>>> {
        read_stable(&self.tpm_file(vm))
    }

    /// Writes the TPM state. libvirt gives the file to swtpm's user when the VM starts.
    pub(crate) fn save_tpm(&self, vm: VmId, state: &[u8]) -> io::Result<()> {
        self.prepare_tpm_dir(vm)?;
        write(&self.tpm_file(vm), state)
    }

    fn snapshot_firmware_file(&self, vm: VmId, name: &Name) -> PathBuf {
        self.of(vm).join(format!("{SNAPSHOTS}/{name}.firmware"))
    }
}

/// Reads a file until two reads agree, because a running guest may update it in place.
fn read_stable(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut previous = files::optional(fs::read(path))?;
    for _ in 1..READS_MAX {
        let current = files::optional(fs::read(path))?;
        if current == previous {
            return Ok(current);
        }
        previous = current;
    }
    Err(io::Error::other(format!("the guest keeps changing {}", path.display())))
}

/// Durably replaces a private file, creating its directory if needed.
fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), files::make_dir)?;
    files::replace(path, content, Fsync::Yes)
}

#[cfg(test)]
mod tests {
    use crate::testing::{vm_files, vm_id};

    #[test]
    fn moving_tpm_state_in_twice_keeps_later_changes() {
        let dir = tempfile::tempdir().unwrap();
        let (vms, vm, replica) = (vm_files(dir.path()), vm_id(1), dir.path().join("replica"));
        vms.move_tpm_in(vm, &replica).expect_err("lost state must not become a new TPM");
        std::fs::write(&replica, "old").unwrap();
        vms.move_tpm_in(vm, &replica).unwrap();
        assert_eq!(vms.tpm(vm).unwrap().unwrap(), b"old");
        vms.save_tpm(vm, b"new").unwrap();
        vms.move_tpm_in(vm, &replica).unwrap();
        assert_eq!(vms.tpm(vm).unwrap().unwrap(), b"new");
    }
}
