//! What a VM has on this host's disks: `<vms_dir>/<id>/` with its disks, its seed, its console's log,
//! the digests of the image files that it stands on, and the pools that it has disks in; `<pool>/<id>/` with those
//! disks. A disk that was adopted is a link there, and stays where it was; what its domain was is in
//! `<vms_dir>/adopted/`.

mod notes;
mod replicas;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::iter;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_protocol::image::{FileRole, ImageFile};
use novacron_protocol::limits::CONSOLE_TAIL_BYTES_MAX;
use novacron_protocol::migration::Motion;
use novacron_protocol::vm::{DataDisk, DesiredVm, Firmware, Keeps, MacAddress, NetworkCard};
use novacron_protocol::{Name, VmId};

use crate::disk_dirs::DiskDirs;
use crate::hypervisor::{CardLink, DiskKind, DomainCard, DomainDisk, DomainSpec, KernelBoot};
use crate::images::{ImageError, ImageStore, blocking, overlay};
use crate::volumes::Volumes;
use crate::{files, seed};

pub(crate) use replicas::file_name;

/// The directories of all VMs.
#[derive(Debug, Clone)]
pub struct VmFiles {
    dirs: Arc<DiskDirs>,
    volumes: Volumes,
}

/// The hypervisor's user reaches its files through these directories and may not list them.
pub const DIR_MODE: u32 = 0o711;
/// A console's log that is longer is put aside before the next start, and the one put aside
/// before goes. libvirt's own log daemon does so at 2 MiB; this is for hosts without it.
const CONSOLE_LOG_BYTES_MAX: u64 = 8 << 20;
const DISK: &str = "disk.qcow2";
/// What the root disk is called where it is one of several.
const ROOT: &str = "root";
const SEED: &str = "seed.iso";
/// The variables of its UEFI.
const NVRAM: &str = "nvram.fd";
const CONSOLE: &str = "console.log";
/// From the VM's last host.
const CONSOLE_BEFORE: &str = "console.before";
const COPYING: &str = "copying";
const ADOPTED: &str = "adopted";

/// A disk of a VM that is to be made of another's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskCopy {
    pub from: PathBuf,
    pub to: PathBuf,
    /// The image that both stand on.
    pub base: Option<(ImageFile, PathBuf)>,
}

impl VmFiles {
    /// Uses `dir`, which is made if it is not there, and `pools`. In `data_dir` it is noted which of them were used.
    pub fn open(data_dir: &Path, dir: PathBuf, pools: BTreeMap<Name, PathBuf>) -> io::Result<Self> {
        make_dir(&dir)?;
        let dirs = Arc::new(DiskDirs::open(data_dir, dir, pools)?);
        let volumes = Volumes::open(Arc::clone(&dirs));
        Ok(Self { dirs, volumes })
    }

    /// Where disks may be.
    pub(crate) fn dirs(&self) -> &Arc<DiskDirs> {
        &self.dirs
    }

    /// Has the disks of `vm` be used, unless a file system is not there that they are on. Comes before anything is
    /// made: what a VM has in a pool is only found again by the pools that are noted.
    fn enter_dirs(&self, vm: &DesiredVm) -> Result<(), ImageError> {
        let pools = pools_in(vm);
        for pool in iter::once(None).chain(pools.iter().copied().map(Some)) {
            self.dirs.enter(pool)?;
        }
        self.add_pools(vm.id, &pools).map_err(|error| disk(&error))
    }

    /// Disks that no VM has.
    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    /// What the domain of `vm` is made from.
    pub fn domain_spec(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> Result<DomainSpec, ImageError> {
        let spec = &vm.spec;
        let path = |role| vm.boot.file(role).map(|file| images.path(file.digest));
        let kernel = path(FileRole::Kernel).map(|kernel| KernelBoot {
            kernel,
            initrd: path(FileRole::Initrd),
            cmdline: vm.boot.cmdline.clone(),
        });
        Ok(DomainSpec {
            name: vm.name.clone(),
            revision: vm.revision,
            cpus_max: spec.cpus_max.unwrap_or(spec.cpus),
            memory_max: spec.memory_limit(),
            cpu_model: spec.cpu_model.clone(),
            machine: spec.machine.clone(),
            firmware: spec.firmware,
            nvram: (spec.firmware == Firmware::Uefi).then(|| self.of(vm.id).join(NVRAM)),
            display: spec.display,
            kernel,
            disks: self.domain_disks(vm, images)?,
            leaving: self.detached(vm)?.into_iter().map(|(.., path)| real(path)).collect(),
            cards: cards(vm),
            console_log: Some(self.of(vm.id).join(CONSOLE)),
            ..DomainSpec::new(vm.id, spec.cpus, spec.memory)
        })
    }

    fn domain_disks(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> Result<Vec<DomainDisk>, ImageError> {
        let mut disks = Vec::new();
        let root = &vm.spec.root;
        if vm.boot.disk().is_some() {
            let own = DomainDisk::own(self.dir_of(vm.id, root.pool.as_ref())?.join(DISK));
            disks.push(DomainDisk { bus: root.bus, cache: root.cache, size: vm.spec.disk, ..own });
        }
        for disk in &vm.spec.disks {
            let own = DomainDisk::own(real(self.data_disk(vm.id, disk)?));
            let (name, size) = (Some(disk.name.clone()), Some(disk.size));
            disks.push(DomainDisk { bus: disk.bus, cache: disk.cache, name, size, ..own });
        }
        let raw = |kind, path| DomainDisk { kind, ..DomainDisk::own(path) };
        if seed::is_read(vm) {
            disks.push(raw(DiskKind::Seed, self.of(vm.id).join(SEED)));
        }
        if let Some(cd) = vm.iso.as_ref().and_then(|iso| iso.file(FileRole::RawDisk)) {
            disks.push(raw(DiskKind::Cd, images.path(cd.digest)));
        }
        Ok(disks)
    }

    /// Notes what the VM will stand on. Comes first, so that no file is collected that it is about to use.
    pub async fn note_bases(&self, vm: &DesiredVm) -> Result<(), ImageError> {
        let (files, vm) = (self.clone(), vm.clone());
        blocking(move || {
            files.enter_dirs(&vm)?;
            files.add_bases(&vm).map_err(|error| disk(&error))
        })
        .await
    }

    /// Has all files of a VM that are its own; its images are there. Safe to repeat.
    pub async fn make(&self, vm: &DesiredVm, images: &ImageStore) -> Result<(), ImageError> {
        let base = vm.boot.disk().map(|image| (image.clone(), images.path(image.digest)));
        let (files, vm) = (self.clone(), vm.clone());
        blocking(move || files.make_on(&vm, base)).await
    }

    /// `base` is the image that the root disk stands on.
    fn make_on(
        &self,
        vm: &DesiredVm,
        base: Option<(ImageFile, PathBuf)>,
    ) -> Result<(), ImageError> {
        let dir = self.of(vm.id);
        put_console_aside(&dir.join(CONSOLE)).map_err(|error| disk(&error))?;
        if let Some((image, base)) = base {
            let dir = self.dir_of(vm.id, vm.spec.root.pool.as_ref())?;
            make_dir(&dir).map_err(|error| disk(&error))?;
            overlay::ensure(&dir.join(DISK), &image, &base, vm.spec.disk)?;
        }
        for data in &vm.spec.disks {
            self.make_data_disk(vm, data)?;
        }
        let (path, seed) = (dir.join(SEED), seed::of(vm));
        match seed {
            Some(seed) if fs::read(&path).ok().as_ref() != Some(&seed) => {
                files::replace(&path, &seed, files::Sync::Yes).map_err(|error| disk(&error))?;
                files::close_to_others(&path);
            }
            _ => {}
        }
        Ok(())
    }

    /// The disks that `vm` gets from `source`; none when it has them.
    pub fn copies(
        &self,
        vm: &DesiredVm,
        source: VmId,
        images: &ImageStore,
    ) -> Result<Vec<DiskCopy>, ImageError> {
        self.enter_dirs(vm)?;
        if !self.of(source).is_dir() {
            let text = "the VM that it is to be a copy of is not on this host any more";
            return Err(ImageError::Refused(text.to_owned()));
        }
        let mut copies = Vec::new();
        if let Some(image) = vm.boot.disk() {
            let pool = vm.spec.root.pool.as_ref();
            let place = |vm| self.dir_of(vm, pool).map(|dir| dir.join(DISK));
            let base = Some((image.clone(), images.path(image.digest)));
            copies.push(DiskCopy { from: place(source)?, to: place(vm.id)?, base });
        }
        for disk in &vm.spec.disks {
            let (from, to) = (self.data_disk(source, disk)?, self.data_disk(vm.id, disk)?);
            copies.push(DiskCopy { from: real(from), to, base: None });
        }
        if copies.iter().any(|copy| copy.to.exists()) {
            return Ok(Vec::new());
        }
        // An empty disk in its place would be taken for a copy.
        if let Some(missing) = copies.iter().find(|copy| !copy.from.exists()) {
            let path = missing.from.display();
            let text = format!("the VM that it is to be a copy of has no disk {path} yet");
            return Err(ImageError::Unavailable(text));
        }
        Ok(copies)
    }

    /// The variables of the VM's UEFI, if it has some.
    pub fn nvram(&self, vm: VmId) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.of(vm).join(NVRAM)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    /// Has `nvram` be what the UEFI of a VM begins with, which never ran here.
    pub fn keep_nvram(&self, vm: VmId, nvram: &[u8]) -> io::Result<()> {
        let path = self.of(vm).join(NVRAM);
        files::replace(&path, nvram, files::Sync::Yes)?;
        files::close_to_others(&path);
        Ok(())
    }

    /// Makes the disk that a copy goes into, with nothing in it yet.
    pub fn make_empty(&self, copy: &DiskCopy) -> Result<(), ImageError> {
        let size = overlay::size_of(&copy.from)?;
        if let Some(dir) = copy.to.parent() {
            make_dir(dir).map_err(|error| disk(&error))?;
        }
        match &copy.base {
            Some((image, base)) => overlay::ensure(&copy.to, image, base, Some(size)),
            None => overlay::ensure_empty(&copy.to, size),
        }
    }

    /// Has on the disk what was written to the disks of `vm` so far, by whomever, and no longer in the page cache.
    pub fn write_out_disks(&self, vm: VmId) -> io::Result<()> {
        let dirs =
            self.dirs.there().filter_map(|(_, dir)| fs::read_dir(dir.join(vm.to_string())).ok());
        let files = dirs.flatten().flatten().map(|entry| entry.path());
        let mut disks =
            files.filter(|file| file.extension().is_some_and(|ending| ending == "qcow2"));
        disks.try_for_each(|disk| {
            let disk = fs::File::open(disk)?;
            disk.sync_data()?;
            Ok(rustix::fs::fadvise(&disk, 0, None, rustix::fs::Advice::DontNeed)?)
        })
    }

    /// Disks that go with `vm` when it is removed, and were on their way here when that broke off; the largest
    /// first. None of a VM that was here.
    pub fn stranded(&self, vm: &DesiredVm) -> Vec<PathBuf> {
        if !self.is_arriving(vm.id) || vm.keeps == Keeps::All {
            return Vec::new();
        }
        let root = self.dir_of(vm.id, vm.spec.root.pool.as_ref()).map(|dir| dir.join(DISK));
        let data = vm.spec.disks.iter().filter(|disk| goes(vm, disk));
        let data = data.map(|disk| self.data_disk(vm.id, disk));
        let is_file = |path: &PathBuf| path.is_file() && !path.is_symlink();
        let mut disks: Vec<PathBuf> =
            [root].into_iter().chain(data).flatten().filter(is_file).collect();
        disks.sort_by_key(|path| Reverse(fs::metadata(path).map_or(0, |file| file.len())));
        disks
    }

    /// Names and paths of all places that a domain's files are in.
    pub fn places(&self, vm: VmId, images: &ImageStore) -> Vec<(String, String)> {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let pools = self
            .dirs
            .pools()
            .map(|(name, pool)| (format!("pool/{name}"), text(&pool.join(vm.to_string()))));
        let own =
            [("vm".to_owned(), text(&self.of(vm))), ("images".to_owned(), text(images.dir()))];
        own.into_iter().chain(pools).collect()
    }

    /// Makes the disks that a running VM does not have yet. Those that it has are open, and its
    /// hypervisor's to change.
    pub fn make_new_disks(&self, vm: &DesiredVm) -> Result<(), ImageError> {
        self.enter_dirs(vm)?;
        for data in &vm.spec.disks {
            if !self.data_disk(vm.id, data)?.exists() {
                self.make_data_disk(vm, data)?;
            }
        }
        Ok(())
    }

    /// Has a disk of `vm`: the one that is there, or the volume that it is to be, or a new one.
    fn make_data_disk(&self, vm: &DesiredVm, data: &DataDisk) -> Result<(), ImageError> {
        let (path, pool) = (self.data_disk(vm.id, data)?, data.pool.as_ref());
        make_dir(&self.dir_of(vm.id, pool)?).map_err(|error| disk(&error))?;
        if path.is_symlink() && !path.exists() {
            // Its file system may not be there yet.
            let text = format!("disk {} is not there: {}", data.name, real(path).display());
            return Err(ImageError::Unavailable(text));
        }
        // What comes from another host is written into an empty disk.
        let comes = matches!(vm.motion, Motion::Arriving { .. });
        if let Some(volume) = data.volume.filter(|_| !comes && !path.exists()) {
            self.volumes.take(volume, pool, &path)?;
        }
        let sized = overlay::ensure_empty(&path, data.size);
        match fs::read_link(&path) {
            // It may be where only the hypervisor writes.
            Ok(file) => sized.map_err(|error| {
                let (file, size) = (file.display(), data.size.0);
                let text =
                    format!("{error}; make it larger yourself: qemu-img resize {file} {size}");
                ImageError::Refused(text)
            }),
            Err(_) => sized,
        }
    }

    /// Keeps what an adopted domain was defined from, for whoever takes it back. It outlives the VM.
    pub fn keep_definition(&self, vm: VmId, definition: &str) -> io::Result<()> {
        let dir = self.dirs.own().join(ADOPTED);
        make_dir(&dir)?;
        files::replace(&dir.join(format!("{vm}.xml")), definition.as_bytes(), files::Sync::Yes)
    }

    /// Has disks that somebody else made, each a name and a file, be those of `vm`, which is not a VM yet. They
    /// stay where they are.
    pub fn link_disks(&self, vm: VmId, disks: &[(Name, String)]) -> Result<(), ImageError> {
        let is_ours = |file: &Path| {
            let mut dirs = self.dirs.pools().map(|(_, dir)| dir).chain([self.dirs.own()]);
            dirs.any(|dir| file.starts_with(dir))
        };
        if let Some((_, file)) = disks.iter().find(|(_, file)| is_ours(Path::new(file))) {
            return Err(ImageError::Refused(format!("{file} is a disk of NovaCron's own")));
        }
        for (_, name, path) in self.data_disks(vm)? {
            let Ok(file) = fs::read_link(&path) else {
                let text = format!("there is a disk {name} of another VM with its id");
                return Err(ImageError::Refused(text));
            };
            // Of an earlier try, which may have made a VM of it after all: what is right stays.
            if !disks.iter().any(|(it, at)| *it == name && Path::new(at) == file) {
                fs::remove_file(path).map_err(|error| disk(&error))?;
            }
        }
        let dir = self.of(vm);
        self.add_pools(vm, &BTreeSet::new()).map_err(|error| disk(&error))?;
        let link = |(name, file): &(Name, String)| {
            let path = dir.join(data_disk_file(name));
            if path.is_symlink() { Ok(()) } else { symlink(file, path) }
        };
        let linked = disks.iter().try_for_each(link);
        linked.and_then(|()| File::open(&dir)?.sync_all()).map_err(|error| disk(&error))
    }

    /// Disks of `vm` that are links, each with where it is on a host with the places `theirs`.
    pub fn moves(
        &self,
        vm: &DesiredVm,
        theirs: &[(String, String)],
    ) -> Result<Vec<(String, String)>, ImageError> {
        let mut moves = Vec::new();
        for data in &vm.spec.disks {
            let Ok(file) = fs::read_link(self.data_disk(vm.id, data)?) else { continue };
            let place = data.pool.as_ref().map_or("vm".to_owned(), |pool| format!("pool/{pool}"));
            let there = theirs.iter().find(|(name, _)| *name == place);
            let to = |(_, dir): &(String, String)| format!("{dir}/{}", data_disk_file(&data.name));
            moves.extend(there.map(|there| (file.to_string_lossy().into_owned(), to(there))));
        }
        Ok(moves)
    }

    /// Makes volumes of the data disks that `vm` has here and should not have any more. Refused for those that a
    /// guest still has open: until they are released, no other disk can have their names.
    pub fn release_detached(&self, vm: &DesiredVm) -> Result<(), ImageError> {
        let mut held = Vec::new();
        for (pool, name, path) in self.detached(vm)? {
            if overlay::is_open(&path) {
                held.push(name.to_string());
                continue;
            }
            self.volumes.keep(&path, pool.as_ref(), (&vm.name, name.as_str()))?;
        }
        match held.is_empty() {
            true => self.leave_pools(vm),
            false => Err(ImageError::Refused(format!("still in use: disk {}", held.join(", ")))),
        }
    }

    /// Has `vm` wait no more for pools that it has nothing in.
    fn leave_pools(&self, vm: &DesiredVm) -> Result<(), ImageError> {
        let wanted = pools_in(vm);
        let mut left = Vec::new();
        for (pool, dir) in self.all_dirs_of(vm.id)? {
            let Some(pool) = pool.filter(|pool| !wanted.contains(pool)) else { continue };
            match fs::remove_dir(dir) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {}
                _ => left.push(pool),
            }
        }
        self.forget_pools(vm.id, &left).map_err(|error| disk(&error))
    }

    /// The data disks that `vm` has here and should not have any more.
    fn detached(&self, vm: &DesiredVm) -> Result<Vec<(Option<Name>, Name, PathBuf)>, ImageError> {
        let mut disks = self.data_disks(vm.id)?;
        disks.retain(|(pool, name, _)| {
            !vm.spec.disks.iter().any(|disk| disk.name == *name && disk.pool == *pool)
        });
        Ok(disks)
    }

    /// Makes volumes of the disks that stay when `vm` is removed. Nobody has them open. Only a disk that the spec
    /// names can be an old copy, or the VM's own: any other was detached, and is the only one.
    pub fn release_kept(&self, vm: &DesiredVm) -> Result<(), ImageError> {
        if self.copied_from(vm.id).is_some() {
            // None of them is whole.
            return Ok(());
        }
        for (pool, name, path) in self.data_disks(vm.id)? {
            let is_it = |disk: &DataDisk| disk.name == name && disk.pool == pool;
            if !vm.spec.disks.iter().any(|disk| is_it(disk) && goes(vm, disk)) {
                self.volumes.keep(&path, pool.as_ref(), (&vm.name, name.as_str()))?;
            }
        }
        let pool = vm.spec.root.pool.as_ref();
        let root = self.dir_of(vm.id, pool)?.join(DISK);
        if vm.keeps == Keeps::All && root.exists() {
            overlay::stand_alone(&root)?;
            self.volumes.keep(&root, pool, (&vm.name, ROOT))?;
        }
        Ok(())
    }

    /// The directories with disks of `vm`, each with its pool: refused for now while a file system is not there. A pool
    /// that this host does not have any more is none.
    fn all_dirs_of(&self, vm: VmId) -> Result<Vec<(Option<Name>, PathBuf)>, ImageError> {
        let mut pools = self.pools_of(vm).map_err(|error| disk(&error))?;
        pools.retain(|pool| self.dirs.of(Some(pool)).is_ok());
        let all = iter::once(None).chain(pools.into_iter().map(Some));
        all.map(|pool| Ok((pool.clone(), self.dir_of(vm, pool.as_ref())?))).collect()
    }

    /// All data disks that `vm` has on this host, each with its pool and its name.
    fn data_disks(&self, vm: VmId) -> Result<Vec<(Option<Name>, Name, PathBuf)>, ImageError> {
        let mut disks = Vec::new();
        for (pool, dir) in self.all_dirs_of(vm)? {
            let entries = match fs::read_dir(dir) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entries => entries.map_err(|error| disk(&error))?,
            };
            for entry in entries {
                let entry = entry.map_err(|error| disk(&error))?;
                let name = entry.file_name().to_str().and_then(data_disk_name);
                disks.extend(name.map(|name| (pool.clone(), name, entry.path())));
            }
        }
        Ok(disks)
    }

    /// Removes all of a VM's files; none is no error.
    pub fn remove(&self, vm: VmId) -> Result<(), ImageError> {
        let dirs = self.all_dirs_of(vm)?;
        let mut pools = dirs.iter().filter(|(pool, _)| pool.is_some());
        let removed = pools.try_for_each(|(_, dir)| files::remove_all(dir));
        removed
            .and_then(|()| self.remove_own(vm))
            .map_err(|error| ImageError::Refused(format!("cannot remove the VM's files: {error}")))
    }

    /// Removes what is in no pool.
    fn remove_own(&self, vm: VmId) -> io::Result<()> {
        if self.copied_from(vm).is_some() {
            // The note goes last: without it half of a copy would count as whole.
            for entry in fs::read_dir(self.of(vm))? {
                let entry = entry?;
                if entry.file_name() != COPYING {
                    files::remove(&entry.path())?;
                }
            }
        }
        files::remove_all(&self.of(vm))
    }

    /// The newest `max` bytes of a VM's console.
    pub fn console_tail(&self, vm: VmId, max: u32) -> io::Result<Vec<u8>> {
        let max = u64::from(max).min(CONSOLE_TAIL_BYTES_MAX as u64);
        let dir = self.of(vm);
        let here = tail(&dir.join(CONSOLE), max)?;
        let mut all = tail(&dir.join(CONSOLE_BEFORE), max - here.len() as u64).unwrap_or_default();
        all.extend(here);
        Ok(all)
    }

    /// Keeps what a VM wrote to its console on the host that it came from.
    pub fn keep_console(&self, vm: VmId, before: &[u8]) -> io::Result<()> {
        files::replace(&self.of(vm).join(CONSOLE_BEFORE), before, files::Sync::No)
    }

    fn of(&self, vm: VmId) -> PathBuf {
        self.dirs.own().join(vm.to_string())
    }

    /// Where disks of `vm` are that are in `pool`. Refused for now while its file system is not there.
    fn dir_of(&self, vm: VmId, pool: Option<&Name>) -> Result<PathBuf, ImageError> {
        Ok(self.dirs.enter(pool)?.join(vm.to_string()))
    }

    fn data_disk(&self, vm: VmId, disk: &DataDisk) -> Result<PathBuf, ImageError> {
        let dir = self.dir_of(vm, disk.pool.as_ref())?;
        Ok(dir.join(data_disk_file(&disk.name)))
    }
}

/// The pools that the spec of `vm` has disks in.
fn pools_in(vm: &DesiredVm) -> BTreeSet<&Name> {
    let data = vm.spec.disks.iter().map(|disk| &disk.pool);
    data.chain([&vm.spec.root.pool]).flatten().collect()
}

/// Whether nothing of `disk` stays when `vm` is removed.
fn goes(vm: &DesiredVm, disk: &DataDisk) -> bool {
    match vm.keeps {
        Keeps::Nothing => true,
        Keeps::Volumes => disk.volume.is_none(),
        Keeps::All => false,
    }
}

/// What a data disk's file is called.
fn data_disk_file(name: &Name) -> String {
    format!("data-{name}.qcow2")
}

/// Where a hypervisor finds the disk at `path`.
fn real(path: PathBuf) -> PathBuf {
    fs::read_link(&path).unwrap_or(path)
}

/// The name of a data disk, from that of its file.
fn data_disk_name(file: &str) -> Option<Name> {
    file.strip_prefix("data-")?.strip_suffix(".qcow2")?.parse().ok()
}

/// The network cards that `vm` should have.
pub(crate) fn cards(vm: &DesiredVm) -> Vec<DomainCard> {
    vm.spec.networks.iter().enumerate().map(|(at, card)| plug(vm.id, at, card)).collect()
}

fn plug(vm: VmId, at: usize, card: &NetworkCard) -> DomainCard {
    let link = match (&card.bridge, &card.network) {
        (Some(bridge), _) => CardLink::Bridge(bridge.clone()),
        (None, Some(network)) => CardLink::Network(network.clone()),
        (None, None) => CardLink::HostDefault,
    };
    let mac = card.mac.unwrap_or_else(|| MacAddress::of_card(vm, at));
    DomainCard { mac, link, vlan: card.vlan, model: card.model }
}

/// The newest `max` bytes of a file.
fn tail(path: &Path, max: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let len = file.metadata()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(max)))?;
    let mut tail = Vec::new();
    file.take(max).read_to_end(&mut tail)?;
    Ok(tail)
}

fn put_console_aside(console: &Path) -> io::Result<()> {
    match fs::metadata(console) {
        Ok(found) if found.len() > CONSOLE_LOG_BYTES_MAX => {
            fs::rename(console, console.with_extension("log.0"))
        }
        _ => Ok(()),
    }
}

/// Makes `dir` so that others can reach into it and not list it.
pub fn make_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(DIR_MODE))
}

fn disk(error: &io::Error) -> ImageError {
    ImageError::Refused(format!("cannot make the VM's files: {error}"))
}

#[cfg(test)]
mod tests;
