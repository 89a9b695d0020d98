//! How much disk placement may hand out, by what guests see of their disks.
//!
//! That is what is free, and what VMs' disks have of it already: a disk takes room only as its guest writes. What
//! the host's system, images and everybody else take is no VM's to have.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io, thread};

use novacron_protocol::host::Room;
use novacron_protocol::{ByteCount, Name};

use crate::copier::free_in;
use crate::images::overlay;
use crate::vm_files::VmFiles;

/// What `st_blocks` counts in, as stat(2) has it.
const STAT_BLOCK_BYTES: u64 = 512;
/// A change below is none: each one is a command that all members keep. Less than a host reserves.
const NEWS_MIN: ByteCount = ByteCount::gib(1);
/// On small disks, the share of them that is.
const NEWS_SHARE: u64 = 100;

/// What VMs' disks can have where they may be.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskRoom {
    /// Beside the VMs' other files.
    pub disk: ByteCount,
    pub pools: BTreeMap<Name, Room>,
}

/// Looks how much there is, again and again. A disk that was adopted may be on a file system that hangs: then what was
/// there before stands.
#[derive(Debug, Clone)]
pub struct DiskGauge {
    files: VmFiles,
    keepsakes: PathBuf,
    latest: Arc<Mutex<Option<DiskRoom>>>,
    is_looking: Arc<AtomicBool>,
}

/// How long whoever asks waits for news,
const PATIENCE: Duration = Duration::from_secs(2);
/// and for the first answer, without which a host has no room at all.
const PATIENCE_AT_FIRST: Duration = Duration::from_secs(30);

impl DiskGauge {
    /// Of the file systems that `files` are on. What is in `keepsakes`, beside the VMs' other files, gives way to VMs.
    pub fn new(files: VmFiles, keepsakes: PathBuf) -> Self {
        Self { files, keepsakes, latest: Arc::default(), is_looking: Arc::default() }
    }

    /// What there is now, or was when that could be told.
    pub fn read(&self) -> DiskRoom {
        if !self.is_looking.swap(true, Ordering::Relaxed) {
            let patience = if self.latest().is_some() { PATIENCE } else { PATIENCE_AT_FIRST };
            let (done_tx, done_rx) = sync_channel(1);
            let gauge = self.clone();
            let look = move || {
                match measure(&gauge.files, &gauge.keepsakes) {
                    Ok(room) => *gauge.latest() = Some(room),
                    Err(error) => tracing::warn!(%error, "cannot tell what is free"),
                }
                gauge.is_looking.store(false, Ordering::Relaxed);
                let _ = done_tx.send(());
            };
            match thread::Builder::new().name("disk-gauge".to_owned()).spawn(look) {
                Ok(_) => drop(done_rx.recv_timeout(patience)),
                Err(_) => self.is_looking.store(false, Ordering::Relaxed),
            }
        }
        self.latest().clone().unwrap_or_default()
    }

    fn latest(&self) -> MutexGuard<'_, Option<DiskRoom>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn measure(files: &VmFiles, keepsakes: &Path) -> io::Result<DiskRoom> {
    let device = |dir: &Path| fs::metadata(dir).map(|found| found.dev());
    let dirs = files.dirs();
    let own = device(dirs.own())?;
    let there = |(name, dir): (Option<_>, _)| Some((name?, dir, device(dir).ok()?));
    let pools: Vec<(&Name, &Path, u64)> = dirs.there().filter_map(there).collect();
    let numbers = numbered(own, pools.iter().map(|(.., device)| *device));
    let dirs_on = |number| {
        let pools = pools.iter().zip(&numbers).filter(move |(_, its)| **its == number);
        pools.map(|((_, dir, _), _)| *dir)
    };
    let kept: u64 = entries(keepsakes).unwrap_or_default().iter().map(|file| taken(file)).sum();
    let disk = room_in(dirs_on(0).chain([dirs.own()]))? + ByteCount(kept);
    let room = |((name, ..), number): (&(&Name, _, _), &u32)| {
        let disk = if *number == 0 { Ok(disk) } else { room_in(dirs_on(*number)) };
        let disk = disk.inspect_err(|error| tracing::warn!(pool = %name, %error, "it has no room"));
        Some(((*name).clone(), Room { file_system: *number, disk: disk.ok()? }))
    };
    let rooms = pools.iter().zip(&numbers).filter_map(room).collect();
    Ok(DiskRoom { disk, pools: rooms })
}

/// Numbers file systems by their devices: 0 is `own`, the others follow as they come.
fn numbered(own: u64, devices: impl Iterator<Item = u64>) -> Vec<u32> {
    let mut known = vec![own];
    let number = |device| {
        let at = known.iter().position(|its| *its == device).unwrap_or_else(|| {
            known.push(device);
            known.len() - 1
        });
        u32::try_from(at).expect("there are fewer pools")
    };
    devices.map(number).collect()
}

/// Of the one file system that `dirs` are on: what is free, and what VMs' disks in them have of it already.
fn room_in<'a>(dirs: impl Iterator<Item = &'a Path>) -> io::Result<ByteCount> {
    let (mut free, mut taken) = (0, 0);
    for dir in dirs {
        free = free_in(dir)?;
        taken += taken_by_disks(dir)?;
    }
    Ok(ByteCount(free + taken))
}

fn taken_by_disks(vms: &Path) -> io::Result<u64> {
    let mut sum = 0;
    // Volumes have a directory beside those of the VMs; copies of disks have one for each VM in there.
    for dir in entries(vms)? {
        let files = entries(&dir).unwrap_or_default();
        let deeper: Vec<_> = files.iter().flat_map(|it| entries(it).unwrap_or_default()).collect();
        for file in files.into_iter().chain(deeper) {
            if file.extension().is_some_and(|ending| ending == "qcow2") {
                // Snapshots in it may take more than a guest sees, and no other VM can have that.
                let seen = overlay::size_of(&file).unwrap_or_default();
                sum += taken(&file).min(seen.0);
            }
        }
    }
    Ok(sum)
}

/// What to say after `said`, when `found` is true now.
pub fn steady(said: ByteCount, found: ByteCount) -> ByteCount {
    let least = NEWS_MIN.0.min(said.0 / NEWS_SHARE);
    if said.0.abs_diff(found.0) <= least { said } else { found }
}

fn entries(dir: &Path) -> io::Result<Vec<std::path::PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

/// Bytes of its file system that a file takes, holes left out. Nothing of one that has just gone.
pub(crate) fn taken(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |found| found.blocks() * STAT_BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disks_count_and_those_as_far_as_they_are_written() {
        let vms = tempfile::tempdir().unwrap();
        let write = |dir: &str, name: &str, seen: u64, len: usize| {
            let mut content = vec![7; len];
            content[24..32].copy_from_slice(&seen.to_be_bytes());
            fs::create_dir_all(vms.path().join(dir)).unwrap();
            fs::write(vms.path().join(dir).join(name), content).unwrap();
        };
        write("a", "seed.iso", 1 << 20, 1 << 20);
        assert_eq!(taken_by_disks(vms.path()).unwrap(), 0);
        write("a", "disk.qcow2", 2 << 20, 3 << 20);
        assert_eq!(taken_by_disks(vms.path()).unwrap(), 2 << 20, "it has a snapshot");
        write("volumes", "b.qcow2", 1 << 40, 1 << 20);
        let thin = taken_by_disks(vms.path()).unwrap() - (2 << 20);
        assert!((1 << 20..2 << 20).contains(&thin), "{thin}");
        write("replicas/c", "1.disk.qcow2", 1 << 20, 1 << 20);
        assert_eq!(taken_by_disks(vms.path()).unwrap(), (3 << 20) + thin);
    }

    #[test]
    fn pools_on_one_file_system_share_its_number() {
        assert_eq!(numbered(7, [7, 9, 7, 8, 9].into_iter()), [0, 1, 0, 2, 1]);
    }

    #[test]
    fn a_pool_that_is_not_mounted_has_no_room_and_takes_none_from_others() {
        let dir = tempfile::tempdir().unwrap();
        let pool = |name: &str| (name.parse::<Name>().unwrap(), dir.path().join(name));
        let pools = BTreeMap::from([pool("a"), pool("b")]);
        pools.values().for_each(|dir| fs::create_dir(dir).unwrap());
        let files = VmFiles::open(dir.path(), dir.path().join("vms"), pools).unwrap();
        for name in ["a", "b"] {
            files.dirs().enter(Some(&pool(name).0)).unwrap();
        }
        let gauge = DiskGauge::new(files, dir.path().join("keepsakes"));
        let all = gauge.read();
        assert_eq!(all.pools.values().map(|room| room.file_system).collect::<Vec<_>>(), [0, 0]);
        fs::remove_dir_all(pool("b").1).unwrap();
        fs::create_dir(pool("b").1).unwrap();
        assert_eq!(gauge.read().pools.into_keys().collect::<Vec<_>>(), [pool("a").0]);
    }

    #[test]
    fn small_changes_are_no_news() {
        let gib = ByteCount::gib;
        assert_eq!(steady(gib(500), gib(499)), gib(500));
        assert_eq!(steady(gib(500), gib(498)), gib(498));
        assert_eq!(steady(gib(10), gib(9)), gib(9));
        assert_eq!(steady(ByteCount::ZERO, gib(9)), gib(9));
    }
}
