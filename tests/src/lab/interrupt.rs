//! Removes test fleets on Ctrl-C or SIGTERM.
//!
//! A dedicated thread waits for the signal. After the signal, [`check`] prevents new processes from
//! starting. A process that was just starting is still killed, because teardown kills every process
//! in the fleet's network namespaces.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Result, bail};

pub(crate) static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Checks that the process is not shutting down.
///
/// # Errors
/// If a termination signal was received.
pub fn check() -> Result<()> {
    if INTERRUPTED.load(Ordering::SeqCst) {
        bail!("interrupted");
    }
    Ok(())
}

/// Whether a termination signal was received.
pub fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::SeqCst)
}

/// Blocks forever. Call this after Ctrl-C or SIGTERM, while the signal handler thread removes the
/// test fleets and exits the process.
pub fn wait_for_exit() -> ! {
    loop {
        thread::park();
    }
}
