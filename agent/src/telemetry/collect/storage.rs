//! Reads the size and free space of local file systems and storage pools.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::telemetry::Readings;
use novacron_protocol::{ByteCount, Name};
use sysinfo::{Disk, DiskRefreshKind, Disks};

use super::reader::{DEVICES_MAX, DISCOVERY_INTERVAL, SharedUsage};
use crate::storage::pools::StoragePools;

pub(super) struct StorageReader {
    pools: Arc<StoragePools>,
    usage: SharedUsage,
    /// Mount points with their device numbers.
    mounts: Vec<(PathBuf, Option<u64>)>,
    next_discovery: Duration,
}

impl StorageReader {
    pub(super) fn new(pools: Arc<StoragePools>, usage: SharedUsage) -> Self {
        Self { pools, usage, mounts: Vec::new(), next_discovery: Duration::ZERO }
    }

    /// Reads all file systems at the monotonic time `now`.
    pub(super) fn read(&mut self, now: Duration) -> Readings {
        if now >= self.next_discovery {
            self.next_discovery = now + DISCOVERY_INTERVAL;
            self.mounts = local_mounts();
        }
        let mut readings = Readings::default();
        // After an unmount, the path belongs to the parent file system.
        for (mount, _) in self.mounts.iter().filter(|(path, device)| device_of(path) == *device) {
            let Some((avail, size)) = space(mount) else { continue };
            let label = mount.to_string_lossy();
            readings.gauge("novacron_host_filesystem_avail_bytes", &[&label], avail as f64);
            readings.gauge("novacron_host_filesystem_size_bytes", &[&label], size as f64);
        }
        let is_taken = self.pools.names().iter().any(|name| name.as_str() == "default");
        let default_label = if is_taken { "(default)" } else { "default" };
        for (name, dir) in self.pools.mounted() {
            // A pool can be on a file server that does not respond.
            let found =
                if name.is_some() { self.pools.probe(&dir, space).flatten() } else { space(&dir) };
            let Some((avail, size)) = found else { continue };
            let label = name.as_ref().map_or(default_label, Name::as_str);
            readings.gauge("novacron_host_pool_avail_bytes", &[label], avail as f64);
            readings.gauge("novacron_host_pool_size_bytes", &[label], size as f64);
            if name.is_none() {
                self.usage.lock().disk_used = ByteCount(size.saturating_sub(avail));
            }
        }
        for (name, space) in self.pools.device_pool_space() {
            readings.gauge("novacron_host_pool_avail_bytes", &[name.as_str()], space.free.0 as f64);
            readings.gauge(
                "novacron_host_pool_size_bytes",
                &[name.as_str()],
                space.capacity.0 as f64,
            );
        }
        readings
    }
}

/// Returns the shortest mount point of each local file system. The agent's systemd sandbox adds
/// many bind mounts.
fn local_mounts() -> Vec<(PathBuf, Option<u64>)> {
    let disks = Disks::new_with_refreshed_list_specifics(DiskRefreshKind::nothing());
    let mut local: Vec<&Disk> = disks.iter().flatten().filter(|disk| is_local(disk)).collect();
    local.sort_by_key(|disk| disk.mount_point().as_os_str().len());
    let mut seen = BTreeSet::new();
    local.retain(|disk| seen.insert(disk.name().to_owned()));
    let paths = local.into_iter().take(DEVICES_MAX).map(Disk::mount_point);
    paths.map(|path| (path.to_owned(), device_of(path))).collect()
}

fn is_local(disk: &Disk) -> bool {
    // Read-only images are always full, and a FUSE server can hang.
    let is_excluded = matches!(disk.file_system().to_str(), Some("erofs" | "udf" | "fuse"));
    let is_on_disk = Path::new(disk.name()).starts_with("/dev") || disk.file_system() == "zfs";
    !is_excluded && (is_on_disk || disk.mount_point() == Path::new("/"))
}

fn device_of(path: &Path) -> Option<u64> {
    rustix::fs::stat(path).ok().map(|stat| stat.st_dev)
}

/// Returns the available and total bytes of the file system at `path`. Unlike sysinfo, this does
/// not repeat the previous values after an error.
fn space(path: &Path) -> Option<(u64, u64)> {
    let stats = rustix::fs::statvfs(path).ok().filter(|stats| stats.f_blocks > 0)?;
    stats.f_bavail.checked_mul(stats.f_frsize).zip(stats.f_blocks.checked_mul(stats.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::super::reader::last_row;
    use super::*;
    use crate::testing::vm_files;

    #[test]
    fn pool_is_reported_until_its_directory_disappears() {
        let dir = tempfile::tempdir().unwrap();
        let pools = Arc::clone(vm_files(dir.path()).dirs());
        std::fs::create_dir_all(pools.default_dir()).unwrap();
        let mut reader = StorageReader::new(pools, SharedUsage::default());
        let row = last_row([reader.read(Duration::ZERO)]);
        let avail = row["novacron_host_pool_avail_bytes default"];
        assert!(avail > 0.0 && avail <= row["novacron_host_pool_size_bytes default"]);
        dir.close().unwrap();
        let row = last_row([reader.read(Duration::ZERO)]);
        assert!(!row.contains_key("novacron_host_pool_avail_bytes default"));
    }
}
