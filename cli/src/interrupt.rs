//! Ctrl-C handling. Operations continue on the server, so the CLI prints a hint before exiting.

use std::io::{self, Write as _};
use std::process;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::thread;

use signal_hook::consts::SIGINT;
use signal_hook::iterator::Signals;

use crate::output;

type Cleanup = Box<dyn FnOnce() + Send>;

/// Hint to print and cleanup to run on Ctrl-C.
static HINT: Mutex<Option<(String, Cleanup)>> = Mutex::new(None);
static WATCH: Once = Once::new();
/// True while the CLI ignores Ctrl-C because a child process, such as an editor, is using the
/// terminal.
static IGNORED: AtomicBool = AtomicBool::new(false);

/// Exit code of a command interrupted by SIGINT: 128 + 2, by shell convention.
const INTERRUPTED: i32 = 130;

/// Guard that makes Ctrl-C print a hint before exiting.
#[derive(Debug)]
#[must_use = "the hint is cleared when this guard is dropped"]
pub(crate) struct InterruptHint(());

impl InterruptHint {
    pub(crate) fn set(hint: impl Into<String>) -> Self {
        Self::with_cleanup(hint, Box::new(|| {}))
    }

    /// Makes Ctrl-C run `cleanup` and print `hint`. Explicit cleanup is needed because the process
    /// then exits without running destructors.
    pub(crate) fn with_cleanup(hint: impl Into<String>, cleanup: Cleanup) -> Self {
        *slot() = Some((hint.into(), cleanup));
        WATCH.call_once(watch);
        Self(())
    }
}

impl Drop for InterruptHint {
    fn drop(&mut self) {
        *slot() = None;
    }
}

/// Guard that ignores Ctrl-C while a child process, such as an editor, owns the terminal.
#[derive(Debug)]
#[must_use = "Ctrl-C is ignored only until this guard is dropped"]
pub(crate) struct IgnoreInterrupt(());

impl IgnoreInterrupt {
    pub(crate) fn begin() -> Self {
        IGNORED.store(true, Ordering::Relaxed);
        WATCH.call_once(watch);
        Self(())
    }
}

impl Drop for IgnoreInterrupt {
    fn drop(&mut self) {
        IGNORED.store(false, Ordering::Relaxed);
    }
}

fn slot() -> MutexGuard<'static, Option<(String, Cleanup)>> {
    HINT.lock().unwrap_or_else(PoisonError::into_inner)
}

fn watch() {
    // Failing to install the SIGINT handler is not fatal: Ctrl-C still ends the process, but prints
    // no hint.
    let Ok(mut signals) = Signals::new([SIGINT]) else { return };
    thread::spawn(move || {
        let _ = signals.forever().find(|_| !IGNORED.load(Ordering::Relaxed));
        if let Some((hint, cleanup)) = slot().take() {
            cleanup();
            let _ = writeln!(io::stderr());
            output::note(&hint);
        }
        process::exit(INTERRUPTED);
    });
}
