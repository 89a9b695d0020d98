//! Measures the disk capacity that the scheduler may allocate, in guest-visible bytes.
//!
//! Disks are thin-provisioned, so capacity is the free space plus the space that VM disks already
//! use. Space used by the host OS, images and other files is excluded.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use std::{fs, io, thread};

use novacron_protocol::host::PoolCapacity;
use novacron_protocol::storage::encryption::EncryptionReport;
use novacron_protocol::{ByteCount, Name};
use parking_lot::Mutex;

use crate::backend::directory::{allocated_by_disks, entries};
use crate::disk::{allocated_bytes, free_in};
use crate::storage::layout::VmFiles;

/// The agent does not report disk capacity changes up to this size, because each report costs a
/// Raft log entry. The reported capacity can thus be slightly too high. The space reserved for the
/// host OS serves as a safety margin.
const CHANGE_MIN: ByteCount = ByteCount::gib(1);
/// A change in disk capacity is reported if it exceeds either `capacity / CHANGE_DIVISOR` or
/// [`CHANGE_MIN`].
const CHANGE_DIVISOR: u64 = 100;

/// Disk capacity available to VMs on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskCapacity {
    /// Capacity of the default VM directory.
    pub disk: ByteCount,
    pub pools: BTreeMap<Name, PoolCapacity>,
    pub encryption: EncryptionReport,
}

/// Measures disk capacity on demand. Falls back to the previous measurement if any file system that
/// holds a VM disk hangs.
#[derive(Debug, Clone)]
pub struct DiskGauge {
    files: VmFiles,
    migration_cache: PathBuf,
    latest: Arc<Mutex<Option<DiskCapacity>>>,
    is_measuring: Arc<AtomicBool>,
}

/// Time to wait for a new disk capacity measurement before using the previous one.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to wait for the first disk capacity measurement. It is long because the host reports zero
/// capacity without a measurement.
const FIRST_MEASURE_TIMEOUT: Duration = Duration::from_secs(30);

impl DiskGauge {
    /// Creates a gauge that measures the disk capacity of this host's VM storage.
    ///
    /// `migration_cache` is the directory that caches pages of VMs that migrated away. Its space
    /// counts as free, because the cache is evicted when VMs need the space.
    pub fn new(files: VmFiles, migration_cache: PathBuf) -> Self {
        Self { files, migration_cache, latest: Arc::default(), is_measuring: Arc::default() }
    }

    /// Measures the disk capacity. Returns the previous result if the measurement fails, times out
    /// or is already running.
    pub fn read(&self) -> DiskCapacity {
        if !self.is_measuring.swap(true, Ordering::Relaxed) {
            let time_limit =
                if self.latest.lock().is_some() { MEASURE_TIMEOUT } else { FIRST_MEASURE_TIMEOUT };
            let (done_tx, done_rx) = sync_channel(1);
            let gauge = self.clone();
            let run_measurement = move || {
                match measure(&gauge.files, &gauge.migration_cache) {
                    Ok(room) => *gauge.latest.lock() = Some(room),
                    Err(error) => tracing::warn!(%error, "cannot measure disk capacity"),
                }
                gauge.is_measuring.store(false, Ordering::Relaxed);
                let _ = done_tx.send(());
            };
            match thread::Builder::new().name("disk-gauge".to_owned()).spawn(run_measurement) {
                Ok(_) => drop(done_rx.recv_timeout(time_limit)),
                Err(_) => self.is_measuring.store(false, Ordering::Relaxed),
            }
        }
        self.latest.lock().clone().unwrap_or_default()
    }
}

fn measure(files: &VmFiles, migration_cache: &Path) -> io::Result<DiskCapacity> {
    let device = |dir: &Path| fs::metadata(dir).map(|found| found.dev());
    let dirs = files.dirs();
    let own = device(dirs.default_dir())?;
    let mounted: Vec<_> = dirs.mounted().collect();
    let pools: Vec<(&Name, &Path, u64)> = mounted
        .iter()
        .filter_map(|(name, dir)| Some((name.as_ref()?, dir.as_path(), device(dir).ok()?)))
        .collect();
    let numbers = numbered(own, pools.iter().map(|(.., device)| *device));
    let dirs_on = |number| {
        let pools = pools.iter().zip(&numbers).filter(move |(_, its)| **its == number);
        pools.map(|((_, dir, _), _)| *dir)
    };
    let cache_bytes: u64 =
        entries(migration_cache).unwrap_or_default().iter().map(|file| allocated_bytes(file)).sum();
    let disk = capacity_of(dirs_on(0).chain([dirs.default_dir()]))? + ByteCount(cache_bytes);
    let room = |((name, ..), number): (&(&Name, _, _), &u32)| {
        let disk = if *number == 0 { Ok(disk) } else { capacity_of(dirs_on(*number)) };
        let disk = disk.inspect_err(
            |error| tracing::warn!(pool = %name, %error, "cannot measure pool capacity"),
        );
        Some(((*name).clone(), PoolCapacity { file_system: *number, disk: disk.ok()? }))
    };
    let unused_numbers = numbers.iter().max().map_or(1, |last| last + 1)..;
    let others = dirs.device_pool_space().into_iter().zip(unused_numbers);
    let others = others.map(|((name, space), file_system)| {
        (name, PoolCapacity { file_system, disk: space.capacity })
    });
    let rooms = pools.iter().zip(&numbers).filter_map(room).chain(others).collect();
    Ok(DiskCapacity { disk, pools: rooms, encryption: files.encryption_report() })
}

/// Numbers the file systems of the storage pools, given their device IDs. Pools on the same file
/// system get the same number. `own`, the device of the default VM directory, gets 0. The others
/// get 1, 2, ... in order of first appearance.
fn numbered(own: u64, devices: impl Iterator<Item = u64>) -> Vec<u32> {
    let mut known = vec![own];
    let number = |device| {
        let at = known.iter().position(|its| *its == device).unwrap_or_else(|| {
            known.push(device);
            known.len() - 1
        });
        u32::try_from(at).expect("the number of pools fits in u32")
    };
    devices.map(number).collect()
}

/// Returns the free space plus the space used by VM disks in `dirs`, which share one file system.
fn capacity_of<'a>(dirs: impl Iterator<Item = &'a Path>) -> io::Result<ByteCount> {
    let (mut free, mut taken) = (0, 0);
    for dir in dirs {
        free = free_in(dir)?;
        taken += allocated_by_disks(dir)?;
    }
    Ok(ByteCount(free + taken))
}

/// Returns the disk capacity to report: the new measurement (`found`) if it differs significantly
/// from the value last `reported`, otherwise that last value.
pub fn with_hysteresis(reported: ByteCount, found: ByteCount) -> ByteCount {
    let least = CHANGE_MIN.0.min(reported.0 / CHANGE_DIVISOR);
    if reported.0.abs_diff(found.0) <= least { reported } else { found }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allocated_bytes_of_disks_count() {
        let vms = tempfile::tempdir().unwrap();
        let write = |dir: &str, name: &str, seen: u64, len: usize| {
            let mut content = vec![7; len];
            // The magic, version 2, and no backing file.
            content[..20].copy_from_slice(b"QFI\xfb\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\0\0");
            content[24..32].copy_from_slice(&seen.to_be_bytes());
            fs::create_dir_all(vms.path().join(dir)).unwrap();
            fs::write(vms.path().join(dir).join(name), content).unwrap();
        };
        write("a", "seed.iso", 1 << 20, 1 << 20);
        assert_eq!(allocated_by_disks(vms.path()).unwrap(), 0);
        write("a", "disk.qcow2", 2 << 20, 3 << 20);
        assert_eq!(
            allocated_by_disks(vms.path()).unwrap(),
            2 << 20,
            "snapshot space must not count"
        );
        write("volumes", "b.qcow2", 1 << 40, 1 << 20);
        let thin = allocated_by_disks(vms.path()).unwrap() - (2 << 20);
        assert!((1 << 20..2 << 20).contains(&thin), "{thin}");
        write("replicas/c", "1.disk.qcow2", 1 << 20, 1 << 20);
        assert_eq!(allocated_by_disks(vms.path()).unwrap(), (3 << 20) + thin);
    }

    #[test]
    fn pools_on_one_file_system_share_its_number() {
        assert_eq!(numbered(7, [7, 9, 7, 8, 9].into_iter()), [0, 1, 0, 2, 1]);
    }

    #[test]
    fn unmounted_pool_reports_no_capacity() {
        let dir = tempfile::tempdir().unwrap();
        let pool = |name: &str| (name.parse::<Name>().unwrap(), dir.path().join(name));
        let files = crate::testing::with_local_pools(dir.path(), &["a", "b"]);
        let gauge = DiskGauge::new(files, dir.path().join("migration-cache"));
        let all = gauge.read();
        assert_eq!(all.pools.values().map(|room| room.file_system).collect::<Vec<_>>(), [0, 0]);
        fs::remove_dir_all(pool("b").1).unwrap();
        fs::create_dir(pool("b").1).unwrap();
        assert_eq!(gauge.read().pools.into_keys().collect::<Vec<_>>(), [pool("a").0]);
    }

    #[test]
    fn small_capacity_changes_are_not_reported() {
        let gib = ByteCount::gib;
        assert_eq!(with_hysteresis(gib(500), gib(499)), gib(500));
        assert_eq!(with_hysteresis(gib(500), gib(498)), gib(498));
        assert_eq!(with_hysteresis(gib(10), gib(9)), gib(9));
        assert_eq!(with_hysteresis(ByteCount::ZERO, gib(9)), gib(9));
    }
}
