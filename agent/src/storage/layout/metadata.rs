//! Metadata files in a VM's directory. They record:
//!
//! - the backing images and storage pools that the VM uses
//! - whether a clone or incoming migration is unfinished
//! - a digest of the domain XML, used to detect changes made outside NovaCron

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use novacron_protocol::encoding::record;
use novacron_protocol::vm::DesiredVm;
use novacron_protocol::{Digest, Name, VmId};

use super::{COPYING, VmFiles};
use crate::files;
use crate::files::make_dir;
use crate::hypervisor::DefinitionDigest;

const BASES: &str = "bases";
const POOLS: &str = "pools";
const ARRIVING: &str = "arriving";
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
    /// longer assigned to this host.
    ///
    /// # Errors
    /// If a VM's `bases` file cannot be read or parsed.
    pub fn bases(&self) -> io::Result<Vec<Digest>> {
        let mut bases = Vec::new();
        for entry in fs::read_dir(self.dirs.default_dir())? {
            for line in read_or_empty(&entry?.path().join(BASES))?.lines() {
                bases.push(line.parse().map_err(io::Error::other)?);
            }
        }
        Ok(bases)
    }

    /// Adds the digests of the VM's image files to its `bases` file, which protects those images
    /// from garbage collection. Entries are never removed, because an existing disk may still use
    /// an earlier image as its backing file.
    pub(super) fn add_bases(&self, vm: &DesiredVm) -> io::Result<()> {
        let dir = self.of(vm.id);
        make_dir(&dir)?;
        let path = dir.join(BASES);
        let recorded = read_or_empty(&path)?;
        let mut text = recorded.clone();
        for file in vm.images().flat_map(|image| &image.files) {
            let line = format!("{}\n", file.digest);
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
            // The VM's list of pools is missing, so assume that any pool may hold its files.
            Err(error) if error.kind() == io::ErrorKind::NotFound && dir.is_dir() => {
                Ok(self.dirs.pools().map(|(pool, _)| pool.clone()).collect())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            read => read?.lines().map(|line| line.parse().map_err(io::Error::other)).collect(),
        }
    }

    pub(super) fn add_pools(&self, vm: VmId, pools: &BTreeSet<&Name>) -> io::Result<()> {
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

fn read_or_empty(path: &Path) -> io::Result<String> {
    Ok(files::optional(fs::read_to_string(path))?.unwrap_or_default())
}
