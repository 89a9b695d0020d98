//! Finds out whether a process writes to a block device, as fuser(1) does.
//!
//! QEMU does not open a device exclusively, and takes its locks in a private `/dev`.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Mode, OFlags};

use crate::files;

/// The permission that a link in `/proc/PID/fd` has if its file is open for writing; see proc_pid_fd(5).
const WRITABLE: u32 = 0o200;

/// Whether the kernel has `device` or one of its partitions for a mount, array, volume group or ZFS
/// pool; see `O_EXCL` in open(2).
pub(crate) fn is_claimed(device: &Path) -> bool {
    let exclusive = rustix::fs::open(device, OFlags::EXCL | OFlags::CLOEXEC, Mode::empty());
    exclusive.is_err_and(|error| error == rustix::io::Errno::BUSY)
}

/// Returns `false` if `device` does not exist. Needs the privilege to inspect all processes.
pub(crate) fn is_open(device: &Path) -> io::Result<bool> {
    let Some(device) = files::optional(fs::metadata(device))? else { return Ok(false) };
    Ok(open_devices()?.contains(&device.rdev()))
}

/// Returns the number of each block device that is open for writing. Needs the same privilege.
pub(crate) fn open_devices() -> io::Result<BTreeSet<u64>> {
    let written = |link: PathBuf| {
        // Other files may be on a file system that hangs.
        let is_written = fs::read_link(&link).is_ok_and(|target| target.starts_with("/dev"))
            && link.symlink_metadata().is_ok_and(|it| it.mode() & WRITABLE != 0);
        let file = is_written.then(|| link.metadata().ok())??;
        file.file_type().is_block_device().then(|| file.rdev())
    };
    let mut devices = BTreeSet::new();
    for process in fs::read_dir("/proc")? {
        // An entry may be no process, or one that has just ended.
        let links = fs::read_dir(process?.path().join("fd")).into_iter().flatten().flatten();
        devices.extend(links.filter_map(|link| written(link.path())));
    }
    Ok(devices)
}
