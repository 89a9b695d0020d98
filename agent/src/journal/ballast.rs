//! Disk space reserved so that the agent can still write its journal when the disk is full.
//!
//! Guests can fill the disk completely. Deleting a VM would free space, but the agent must journal
//! the deletion first. Other processes may take the reserved space as soon as it is released, so
//! the agent releases one chunk per write attempt.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::FallocateFlags;

/// A preallocated file that only reserves disk space.
#[derive(Debug, Clone)]
pub struct Ballast {
    path: PathBuf,
}

const FILE: &str = "ballast";
const LEN: u64 = 8 << 20;
/// When the disk is full, the file that reserves space for the journal shrinks by this many bytes
/// at a time. That is enough for one journal write.
const PIECE_LEN: u64 = 512 << 10;

impl Ballast {
    /// Returns a handle to the ballast file in `dir`, a placeholder file that reserves disk space
    /// for the journal. Does not create the file.
    pub fn of(dir: &Path) -> Self {
        Self { path: dir.join(FILE) }
    }

    /// Grows the file that reserves disk space for the journal back to its full size. Does nothing
    /// unless the disk has at least twice that much space free.
    pub fn fill(&self) {
        if let Err(error) = self.try_fill() {
            // Some file systems do not support fallocate.
            tracing::debug!(%error, "cannot reserve disk space for the journal");
        }
    }

    /// Releases 512 KiB of the disk space reserved for the journal. Returns `false` if no more
    /// space can be released.
    pub fn release_chunk(&self) -> bool {
        self.try_release_chunk().unwrap_or(false)
    }

    /// Runs `work`. Each time it fails because the disk is full, releases some reserved space and
    /// retries.
    ///
    /// # Errors
    /// The last error of `work`, if the cause is not a full disk or the reserved space is used up.
    pub fn retry_while_full<T, E>(
        &self,
        is_full: impl Fn(&E) -> bool,
        mut work: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        loop {
            match work() {
                Err(error) if is_full(&error) && self.release_chunk() => {}
                done => return done,
            }
        }
    }

    fn try_fill(&self) -> io::Result<()> {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&self.path)?;
        let held = file.metadata()?.len();
        let disk = rustix::fs::fstatvfs(&file)?;
        if held < LEN && disk.f_bavail.saturating_mul(disk.f_frsize) >= 2 * LEN {
            rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, LEN)?;
        }
        Ok(())
    }

    fn try_release_chunk(&self) -> io::Result<bool> {
        let file = File::options().write(true).open(&self.path)?;
        let held = file.metadata()?.len();
        if held == LEN {
            tracing::error!(
                "disk is full, using the agent's reserved space; delete VMs, volumes or other \
                 files on this host"
            );
        }
        file.set_len(held.saturating_sub(PIECE_LEN))?;
        // Fsync the truncated file, because some file systems do not make the freed blocks
        // available until then.
        file.sync_all()?;
        Ok(held > 0)
    }
}

/// Whether `error` means that the disk is full or the quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
