//! Reads a converted disk while `qemu-img` still writes it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use novacron_protocol::limits::CHUNK_BYTES;

/// Length of the file's tail that may be incomplete. `qemu-img convert` writes 2 MiB at a time.
const UNSETTLED_BYTES: u64 = 4 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The output file of a running conversion.
#[derive(Debug)]
pub struct GrowingFile {
    pub(crate) file: File,
    /// Set when the conversion ends.
    pub(crate) succeeded: OnceLock<bool>,
}

impl GrowingFile {
    /// Whether the conversion has succeeded.
    pub fn is_complete(&self) -> bool {
        self.succeeded.get() == Some(&true)
    }

    /// Waits until chunk number `index` of [`CHUNK_BYTES`] is written, and returns it. A chunk with
    /// qcow2 tables may change later. Returns `None` after the last full chunk or any failure.
    pub fn chunk(&self, index: u64) -> Option<Vec<u8>> {
        let offset = index * CHUNK_BYTES;
        loop {
            match self.succeeded.get() {
                Some(false) => return None,
                None if self.file.metadata().ok()?.len()
                    < offset + CHUNK_BYTES + UNSETTLED_BYTES =>
                {
                    thread::sleep(POLL_INTERVAL);
                }
                _ => break,
            }
        }
        let mut content = vec![0; CHUNK_BYTES as usize];
        self.file.read_exact_at(&mut content, offset).ok()?;
        Some(content)
    }
}
