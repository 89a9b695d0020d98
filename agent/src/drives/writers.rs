//! Finds out whether a process writes to a block device, as fuser(1) does.
//!
//! QEMU does not open a device exclusively, and takes its locks in a private `/dev`.

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;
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
    let is_writer = |link: &Path| {
        // Other files may be on a file system that hangs.
        fs::read_link(link).is_ok_and(|target| target.starts_with("/dev"))
            && link.symlink_metadata().is_ok_and(|it| it.mode() & WRITABLE != 0)
            && link
                .metadata()
                .is_ok_and(|it| it.file_type().is_block_device() && it.rdev() == device.rdev())
    };
    for process in fs::read_dir("/proc")? {
        // An entry may be no process, or one that has just ended.
        let mut links = fs::read_dir(process?.path().join("fd")).into_iter().flatten().flatten();
        if links.any(|link| is_writer(&link.path())) {
            return Ok(true);
        }
    }
    Ok(false)
}
