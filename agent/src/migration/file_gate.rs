//! Ends the time in which a migration source may replace the VM's files on the destination.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

/// Lets writes pass until it is closed. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(super) struct FileGate {
    is_closed: Arc<Mutex<bool>>,
}

impl FileGate {
    /// Runs `write`, which must be quick, unless the gate is closed.
    pub(super) fn write(&self, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let is_closed = self.is_closed.lock();
        if *is_closed {
            return Err(io::Error::other("the destination no longer accepts files for this VM"));
        }
        write()
    }

    /// Waits for a write in progress, and refuses later ones. Returns whether the gate was open.
    pub(super) fn close(&self) -> bool {
        !std::mem::replace(&mut self.is_closed.lock(), true)
    }
}
