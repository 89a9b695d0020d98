//! What is noted in a VM's directory beside its files: what they stand on, which pools have some, whether they are
//! whole, and what its domain was defined from.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use novacron_protocol::vm::DesiredVm;
use novacron_protocol::{Digest, Name, VmId, record};

use super::{COPYING, VmFiles, make_dir};
use crate::files;
use crate::hypervisor::Definition;

const BASES: &str = "bases";
const POOLS: &str = "pools";
const ARRIVING: &str = "arriving";
const DEFINITION: &str = "definition";
const DEFINITION_FORMAT: u16 = 2;

impl VmFiles {
    /// Notes that the disks of `vm` are being copied from `source`: what there is of them is not whole.
    pub fn note_copying(&self, vm: VmId, source: VmId) -> io::Result<()> {
        make_dir(&self.of(vm))?;
        files::replace(&self.of(vm).join(COPYING), source.to_string().as_bytes(), files::Sync::Yes)
    }

    /// All disks of `vm` are whole.
    pub fn note_copied(&self, vm: VmId) -> io::Result<()> {
        fs::remove_file(self.of(vm).join(COPYING))?;
        File::open(self.of(vm))?.sync_all()
    }

    /// The VM that the disks of `vm` are being copied from, also when nobody does that any more.
    pub fn copied_from(&self, vm: VmId) -> Option<VmId> {
        fs::read_to_string(self.of(vm).join(COPYING)).ok()?.parse().ok()
    }

    /// Notes that `vm` comes from another host: what there is of it here is not whole.
    pub fn note_arriving(&self, vm: VmId) -> io::Result<()> {
        files::replace(&self.of(vm).join(ARRIVING), b"", files::Sync::No)
    }

    /// Whether [`Self::note_arriving`] stands.
    pub(super) fn is_arriving(&self, vm: VmId) -> bool {
        self.of(vm).join(ARRIVING).exists()
    }

    /// All of `vm` is here.
    pub fn note_arrived(&self, vm: VmId) -> io::Result<()> {
        files::remove(&self.of(vm).join(ARRIVING))
    }

    /// Notes what the domain of `vm` is defined from. No power cut is worth a wait: without the note it counts as
    /// being as it should.
    pub fn note_definition(&self, vm: VmId, definition: &Definition) -> io::Result<()> {
        let bytes = record::seal(DEFINITION_FORMAT, definition).map_err(io::Error::other)?;
        files::replace(&self.of(vm).join(DEFINITION), &bytes, files::Sync::No)
    }

    /// What [`Self::note_definition`] noted last. A note that is damaged is none.
    pub fn noted_definition(&self, vm: VmId) -> io::Result<Option<Definition>> {
        match fs::read(self.of(vm).join(DEFINITION)) {
            Ok(bytes) => Ok(record::open(DEFINITION_FORMAT, &bytes).ok()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Digests of the image files that any VM's files here stand on, wanted or not.
    pub fn bases(&self) -> io::Result<Vec<Digest>> {
        let mut bases = Vec::new();
        for entry in fs::read_dir(self.dirs.own())? {
            for line in read_or_empty(&entry?.path().join(BASES))?.lines() {
                bases.push(line.parse().map_err(io::Error::other)?);
            }
        }
        Ok(bases)
    }

    /// Adds: a VM's disk keeps standing on the image that it was made from.
    pub(super) fn add_bases(&self, vm: &DesiredVm) -> io::Result<()> {
        let dir = self.of(vm.id);
        make_dir(&dir)?;
        let path = dir.join(BASES);
        let noted = read_or_empty(&path)?;
        let mut text = noted.clone();
        for file in vm.boot.files.iter().chain(vm.iso.iter().flat_map(|iso| &iso.files)) {
            let line = format!("{}\n", file.digest);
            if !text.contains(&line) {
                text.push_str(&line);
            }
        }
        if text == noted {
            return Ok(());
        }
        files::replace(&path, text.as_bytes(), files::Sync::Yes)
    }

    /// The pools that `vm` may have something in. Whoever works on one VM touches no other: it may hang.
    pub(super) fn pools_of(&self, vm: VmId) -> io::Result<BTreeSet<Name>> {
        let dir = self.of(vm);
        match fs::read_to_string(dir.join(POOLS)) {
            // It was made before this was noted.
            Err(error) if error.kind() == io::ErrorKind::NotFound && dir.is_dir() => {
                Ok(self.dirs.pools().map(|(pool, _)| pool.clone()).collect())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            read => read?.lines().map(|line| line.parse().map_err(io::Error::other)).collect(),
        }
    }

    pub(super) fn add_pools(&self, vm: VmId, pools: &BTreeSet<&Name>) -> io::Result<()> {
        let noted = self.pools_of(vm)?;
        let is_noted = pools.iter().all(|pool| noted.contains(*pool));
        if is_noted && self.of(vm).join(POOLS).exists() {
            return Ok(());
        }
        make_dir(&self.of(vm))?;
        self.note_pools(vm, noted.iter().chain(pools.iter().copied()).collect())
    }

    pub(super) fn forget_pools(&self, vm: VmId, left: &[Name]) -> io::Result<()> {
        let noted = self.pools_of(vm)?;
        match left {
            [] => Ok(()),
            _ => self.note_pools(vm, noted.iter().filter(|pool| !left.contains(pool)).collect()),
        }
    }

    fn note_pools(&self, vm: VmId, pools: BTreeSet<&Name>) -> io::Result<()> {
        let text: String = pools.iter().map(|pool| format!("{pool}\n")).collect();
        // An empty note that is lost is none, and then all are looked at.
        let sync = if pools.is_empty() { files::Sync::No } else { files::Sync::Yes };
        files::replace(&self.of(vm).join(POOLS), text.as_bytes(), sync)
    }
}

fn read_or_empty(path: &Path) -> io::Result<String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read,
    }
}
