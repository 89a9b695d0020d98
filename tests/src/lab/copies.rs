//! Watches that a VM never has two QEMU processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::hypervisor;

/// Background thread that tracks the maximum number of QEMU processes of one VM.
#[derive(Debug)]
pub struct CopyMonitor {
    max_copies: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<()>>,
}

impl CopyMonitor {
    pub fn start(uuid: String) -> Self {
        let (max_copies, stop) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let thread = thread::spawn({
            let (max_copies, stop) = (Arc::clone(&max_copies), Arc::clone(&stop));
            move || {
                while !stop.load(Ordering::Relaxed) {
                    max_copies.fetch_max(hypervisor::copies(&uuid)?, Ordering::Relaxed);
                    thread::sleep(Duration::from_millis(20));
                }
                Ok(())
            }
        });
        Self { max_copies, stop, thread }
    }

    /// Checks that the VM has run, and never twice.
    ///
    /// # Errors
    /// If it has not, or the processes could not be listed.
    pub fn check(&self) -> Result<()> {
        ensure!(!self.thread.is_finished(), "monitor thread has exited");
        ensure!(self.max_copies.load(Ordering::Relaxed) == 1, "the VM ran twice at the same time");
        Ok(())
    }
}

impl Drop for CopyMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
