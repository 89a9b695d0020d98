//! Metadata files in a VM's directory. They record:
//!
//! - the backing images, storage pools and data disks that the VM uses
//! - whether a clone or incoming migration is unfinished, and whether the VM migrated away
//! - the epoch in which this host last defined the VM
//! - the revision at which the guest was saved for a host shutdown
//! - a digest of the domain XML, used to detect changes made outside NovaCron

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::Path;

use novacron_protocol::encoding::record;
use novacron_protocol::vm::DataDisk;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Digest, Generation, Name, VmId};

use super::{COPYING, VmFiles};
use crate::files::{self, make_dir};
use crate::hypervisor::DefinitionDigest;

const BASES: &str = "bases";
pub(super) const POOLS: &str = "pools";
const DATA_DISKS: &str = "disks";
const DEPARTED: &str = "departed";
const ARRIVING: &str = "arriving";
const EPOCH: &str = "epoch";
const SAVED: &str = "saved";
const DEFINITION: &str = "definition";
const DEFINITION_FORMAT: u16 = 2;

impl VmFiles {
    /// Marks the disks of `vm` as an incomplete clone of `source`.
    ///
    /// # Errors
    /// If the marker cannot be written.
    pub fn mark_copying(&self, vm: VmId, source: VmId) -> io::Result<()> {
        make_dir(&self.of(vm))?;
        files::replace(&self.of(vm).join(COPYING), source.to_string().as_bytes(), files::Fsync::Yes)
    }

    /// Removes the marker file that flags a cloned VM's disks as incomplete.
    ///
    /// # Errors
    /// If the marker cannot be removed durably.
    pub fn mark_copied(&self, vm: VmId) -> io::Result<()> {
        fs::remove_file(self.of(vm).join(COPYING))?;
        File::open(self.of(vm))?.sync_all()
    }

    /// If `vm` is an unfinished clone, returns its source VM.
    pub fn copied_from(&self, vm: VmId) -> Option<VmId> {
        fs::read_to_string(self.of(vm).join(COPYING)).ok()?.parse().ok()
    }

    /// Marks the files of `vm` as an incomplete incoming migration.
    ///
    /// # Errors
    /// If the marker cannot be written.
    pub fn mark_arriving(&self, vm: VmId) -> io::Result<()> {
        files::replace(&self.of(vm).join(ARRIVING), b"", files::Fsync::No)
    }

    /// Whether `vm` has the marker of an incomplete incoming migration.
    pub(super) fn is_arriving(&self, vm: VmId) -> bool {
        self.of(vm).join(ARRIVING).exists()
    }

    /// Marks the incoming migration of `vm` as complete.
    ///
    /// # Errors
    /// If the marker cannot be removed.
    pub fn mark_arrived(&self, vm: VmId) -> io::Result<()> {
        files::remove(&self.of(vm).join(ARRIVING))
    }

    /// Records that a migration has copied the VM's disks to another host. The marker is not
    /// fsynced, because the guest is paused meanwhile. If it is lost, the disks are kept in
    /// the trash.
    pub(crate) fn mark_departed(&self, vm: VmId) -> io::Result<()> {
        File::create(self.of(vm).join(DEPARTED)).map(drop)
    }

    /// Undoes [`Self::mark_departed`]. Call this before the guest runs on this host.
    pub(crate) fn clear_departed(&self, vm: VmId) -> io::Result<()> {
        let removed = files::optional(fs::remove_file(self.of(vm).join(DEPARTED)))?;
        removed.map_or(Ok(()), |()| File::open(self.of(vm))?.sync_all())
    }

    /// Whether a migration has copied the VM's disks to another host since the guest last ran here.
    pub(super) fn has_departed(&self, vm: VmId) -> bool {
        self.of(vm).join(DEPARTED).exists()
    }

    /// Records the VM's revision when its guest is saved, or removes the record for `None`.
    pub(crate) fn record_saved_revision(
        &self,
        vm: VmId,
        revision: Option<Generation>,
    ) -> io::Result<()> {
        let path = self.of(vm).join(SAVED);
        match revision {
            Some(revision) => {
                files::replace(&path, revision.0.to_string().as_bytes(), files::Fsync::Yes)
            }
            None => files::remove(&path),
        }
    }

    /// Reads that record. A damaged one yields revision 0, which no VM has.
    pub(crate) fn saved_revision(&self, vm: VmId) -> io::Result<Option<Generation>> {
        let text = files::optional(fs::read_to_string(self.of(vm).join(SAVED)))?;
        Ok(text.map(|text| Generation(text.parse().unwrap_or_default())))
    }

    /// Whether `disk` has existed on this host since it was added to the VM's spec.
    pub(super) fn had_data_disk(&self, vm: VmId, disk: &Name) -> io::Result<bool> {
        let recorded = read_or_empty(&self.of(vm).join(DATA_DISKS))?;
        Ok(recorded.lines().any(|line| names_disk(line, disk)))
    }

    /// Records that `disk` exists, so that its loss is not mistaken for a request for a new disk.
    pub(super) fn record_data_disk(&self, vm: VmId, disk: &DataDisk) -> io::Result<()> {
        if self.had_data_disk(vm, &disk.name)? {
            return Ok(());
        }
        let path = self.of(vm).join(DATA_DISKS);
        let text = [read_or_empty(&path)?, disk_line(disk)].concat();
        files::replace(&path, text.as_bytes(), files::Fsync::Yes)
    }

    /// Drops the records of data disks that left the VM's spec, so that their names can be reused.
    pub(super) fn forget_detached_disks(&self, vm: &DesiredVm) -> io::Result<()> {
        let path = self.of(vm.id).join(DATA_DISKS);
        let recorded = read_or_empty(&path)?;
        let is_in_spec =
            |line: &&str| vm.spec.disks.iter().any(|disk| names_disk(line, &disk.name));
        let text: String = recorded.split_inclusive('\n').filter(is_in_spec).collect();
        if text == recorded {
            return Ok(());
        }
        files::replace(&path, text.as_bytes(), files::Fsync::Yes)
    }

    /// Saves the digest of the VM's domain definition, used to detect changes made outside
    /// NovaCron. The file is not fsynced, because a missing digest is recreated.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn record_definition(&self, vm: VmId, definition: &DefinitionDigest) -> io::Result<()> {
        let bytes = record::encode(DEFINITION_FORMAT, definition).map_err(io::Error::other)?;
        files::replace(&self.of(vm).join(DEFINITION), &bytes, files::Fsync::No)
    }

    /// Whether the files of `vm` date from a time when the VM belonged to this host. Only the VM's
    /// owner saves a digest of the domain definition.
    pub(super) fn was_resident(&self, vm: VmId) -> bool {
        self.of(vm).join(DEFINITION).exists()
    }

    /// Records the epoch of a VM that has a standby host. If the journal is lost, only this record
    /// shows that the host has taken the VM over.
    pub(crate) fn record_epoch(&self, vm: &DesiredVm) -> io::Result<()> {
        let (path, text) = (self.of(vm.id).join(EPOCH), vm.epoch.to_string());
        if vm.failover.is_none() || read_or_empty(&path).is_ok_and(|recorded| recorded == text) {
            return Ok(());
        }
        files::replace(&path, text.as_bytes(), files::Fsync::Yes)
    }

    /// Lists the VMs whose files date from a time when they belonged to this host, each with its
    /// recorded epoch. That is 0 if the record is missing or damaged.
    pub(crate) fn resident_epochs(&self) -> io::Result<BTreeMap<VmId, u64>> {
        let mut epochs = BTreeMap::new();
        for entry in fs::read_dir(self.dirs.default_dir())? {
            let Ok(vm) = entry?.file_name().to_string_lossy().parse::<VmId>() else { continue };
            let recorded = fs::read_to_string(self.of(vm).join(EPOCH)).ok();
            if recorded.is_some() || self.was_resident(vm) {
                epochs.insert(vm, recorded.and_then(|text| text.parse().ok()).unwrap_or(0));
            }
        }
        Ok(epochs)
    }

    /// Returns the saved digest of the VM's domain definition, or `None` if it is missing or
    /// corrupt.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn recorded_definition(&self, vm: VmId) -> io::Result<Option<DefinitionDigest>> {
        let bytes = files::optional(fs::read(self.of(vm).join(DEFINITION)))?;
        Ok(bytes.and_then(|bytes| record::decode(DEFINITION_FORMAT, &bytes).ok()))
    }

    /// Returns the digests of the image files used by any VM directory, including those of VMs no
    /// longer assigned to this host, and by the trash.
    ///
    /// # Errors
    /// If a VM's `bases` file cannot be read or parsed.
    pub fn bases(&self) -> io::Result<Vec<Digest>> {
        let mut bases = Vec::new();
        for entry in fs::read_dir(self.dirs.default_dir())? {
            bases.extend(read_bases(&entry?.path())?);
        }
        // A VM's entry is written before its directory is removed.
        bases.extend(self.trash().bases().map_err(io::Error::other)?);
        Ok(bases)
    }

    /// Adds the digests of the VM's image files to its `bases` file, which protects those images
    /// from garbage collection. Earlier entries stay, because an existing disk may still use
    /// an earlier image as its backing file.
    pub(super) fn add_bases(&self, vm: &DesiredVm) -> io::Result<()> {
        self.keep_images(vm.id, vm.images().flat_map(|image| &image.files).map(|file| file.digest))
    }

    /// Removes the earlier entries, for a VM that has no snapshots and no disk on an earlier image.
    pub(super) fn reset_bases(&self, vm: &DesiredVm) -> io::Result<()> {
        let files = vm.images().flat_map(|image| &image.files);
        let text: String = files.map(|file| format!("{}\n", file.digest)).collect();
        files::replace(&self.of(vm.id).join(BASES), text.as_bytes(), files::Fsync::Yes)
    }

    /// Protects image files from garbage collection for as long as the VM is on this host.
    pub(crate) fn keep_images(
        &self,
        vm: VmId,
        digests: impl IntoIterator<Item = Digest>,
    ) -> io::Result<()> {
        let dir = self.of(vm);
        make_dir(&dir)?;
        let path = dir.join(BASES);
        let recorded = read_or_empty(&path)?;
        let mut text = recorded.clone();
        for digest in digests {
            let line = format!("{digest}\n");
            if !text.contains(&line) {
                text.push_str(&line);
            }
        }
        if text == recorded {
            return Ok(());
        }
        files::replace(&path, text.as_bytes(), files::Fsync::Yes)
    }

    /// Returns the storage pools in which `vm` may have files. Operations on the VM access only
    /// these pools, so a hung file system in another pool cannot block them.
    pub(super) fn pools_of(&self, vm: VmId) -> io::Result<BTreeSet<Name>> {
        let dir = self.of(vm);
        match fs::read_to_string(dir.join(POOLS)) {
            // The VM's list of pools is missing, so assume that any local pool may hold
            // its files.
            Err(error) if error.kind() == io::ErrorKind::NotFound && dir.is_dir() => {
                let pools = self.dirs.names().into_iter();
                Ok(pools.filter(|pool| !self.dirs.is_shared(Some(pool))).collect())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            read => read?.lines().map(|line| line.parse().map_err(io::Error::other)).collect(),
        }
    }

    pub(crate) fn add_pools(&self, vm: VmId, pools: &BTreeSet<&Name>) -> io::Result<()> {
        // A restore and the VM's own task both get here. If one found the other's new directory
        // without its list, it would record every local pool.
        static ADDING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let _adding = ADDING.lock();
        let recorded = self.pools_of(vm)?;
        let is_recorded = pools.iter().all(|pool| recorded.contains(*pool));
        if is_recorded && self.of(vm).join(POOLS).exists() {
            return Ok(());
        }
        make_dir(&self.of(vm))?;
        self.record_pools(vm, recorded.iter().chain(pools.iter().copied()).collect())
    }

    pub(super) fn forget_pools(&self, vm: VmId, left: &[Name]) -> io::Result<()> {
        let recorded = self.pools_of(vm)?;
        match left {
            [] => Ok(()),
            _ => {
                self.record_pools(vm, recorded.iter().filter(|pool| !left.contains(pool)).collect())
            }
        }
    }

    fn record_pools(&self, vm: VmId, pools: BTreeSet<&Name>) -> io::Result<()> {
        let text: String = pools.iter().map(|pool| format!("{pool}\n")).collect();
        // Skip the fsync if the VM uses no storage pools. Losing this list in a crash is safe,
        // because the agent then searches every pool for the VM's files.
        let sync = if pools.is_empty() { files::Fsync::No } else { files::Fsync::Yes };
        files::replace(&self.of(vm).join(POOLS), text.as_bytes(), sync)
    }
}

/// Returns the image files that the VM with the directory `dir` uses.
pub(super) fn read_bases(dir: &Path) -> io::Result<Vec<Digest>> {
    let text = read_or_empty(&dir.join(BASES))?;
    text.lines().map(|line| line.parse().map_err(io::Error::other)).collect()
}

fn disk_line(disk: &DataDisk) -> String {
    format!("{}/{}\n", disk.pool.as_ref().map_or("", Name::as_str), disk.name)
}

/// Whether a [`disk_line`] stands for `disk`, which may have moved to another pool since.
fn names_disk(line: &str, disk: &Name) -> bool {
    line.trim_end().split_once('/').is_some_and(|(_, name)| name == disk.as_str())
}

fn read_or_empty(path: &Path) -> io::Result<String> {
    Ok(files::optional(fs::read_to_string(path))?.unwrap_or_default())
}
