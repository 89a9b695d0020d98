//! Tests whether the hosts of a shared directory see each other's byte-range locks, with which QEMU
//! keeps a second writer from a disk. NFS 3 with `nolock` or `local_lock` grants every lock.
//!
//! The pool's manager keeps a file locked and rewrites it regularly. A host that cannot lock the
//! file has working locks. A host that can lock it while it keeps changing has not.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use novacron_protocol::storage::pool::LockSupport;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use uuid::Uuid;

/// Number of changes of an unlocked file after which locks count as broken. A single one also
/// occurs when the manager restarts.
const UNLOCKED_CHANGES_MAX: u32 = 3;

/// One host's part in the test.
#[derive(Debug, Default)]
pub(super) struct LockTest {
    /// The locked file, if this host is the manager.
    held: Option<File>,
    content: Option<[u8; 16]>,
    unlocked_changes: u32,
    result: LockSupport,
}

impl LockTest {
    /// Tries to lock the file at `path`, and returns the latest conclusive result.
    pub(super) fn step(&mut self, path: &Path, is_manager: bool) -> LockSupport {
        if let Err(error) = self.try_step(path, is_manager) {
            tracing::debug!(path = %path.display(), %error, "cannot test locks");
        }
        self.result
    }

    fn try_step(&mut self, path: &Path, is_manager: bool) -> io::Result<()> {
        // Open the file again each time, because a remount or an outage loses the lock.
        self.held = None;
        let mut options = File::options();
        options.read(true).write(is_manager).create(is_manager).truncate(false).mode(0o600);
        let mut file = options.open(path)?;
        let operation = match is_manager {
            true => FlockOperation::NonBlockingLockExclusive,
            false => FlockOperation::NonBlockingLockShared,
        };
        match fcntl_lock(&file, operation) {
            Err(Errno::AGAIN | Errno::ACCESS) => {
                *self = Self { result: LockSupport::Working, ..Self::default() };
            }
            Err(Errno::NOLCK | Errno::NOSYS | Errno::OPNOTSUPP) => {
                self.result = LockSupport::Broken;
            }
            Err(error) => return Err(error.into()),
            Ok(()) if is_manager => {
                let file = self.held.insert(file);
                file.write_all_at(Uuid::new_v4().as_bytes(), 0)?;
                file.sync_data()?;
            }
            Ok(()) => {
                let mut content = [0; 16];
                file.read_exact(&mut content)?;
                let has_changed = self.content.replace(content).is_some_and(|old| old != content);
                self.unlocked_changes += u32::from(has_changed);
                if self.unlocked_changes >= UNLOCKED_CHANGES_MAX {
                    self.result = LockSupport::Broken;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// POSIX locks of one process never conflict, just like those of hosts with `nolock`.
    #[test]
    fn invisible_lock_is_broken_only_while_the_manager_is_active() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let (mut manager, mut host) = (LockTest::default(), LockTest::default());
        manager.step(&path, true);
        for _ in 0..=UNLOCKED_CHANGES_MAX {
            assert_eq!(host.step(&path, false), LockSupport::Unknown);
        }
        for _ in 0..UNLOCKED_CHANGES_MAX {
            assert_eq!(host.step(&path, false), LockSupport::Unknown);
            manager.step(&path, true);
        }
        assert_eq!(host.step(&path, false), LockSupport::Broken);
    }
}
