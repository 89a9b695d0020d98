//! Tracks the temporary files and child processes of a benchmark run.
//!
//! The files are removed and the children are killed when the run ends, panics or receives a
//! signal. If the benchmark itself gets SIGKILL, the kernel kills the children, and the next run
//! removes the files. A lock file prevents concurrent runs, which would distort each other's
//! results.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;
use std::{panic, process, thread};

use anyhow::{Context, Result};
use novacron_tests::lab::process::lock;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// Scratch directory of a benchmark run, removed on drop.
#[derive(Debug)]
pub(crate) struct Workspace {
    dir: PathBuf,
    /// Lock that excludes other benchmark runs.
    _lock: File,
}

static DIR: OnceLock<PathBuf> = OnceLock::new();
static CHILDREN: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());
/// Locked forever by the signal handler when the benchmark is interrupted. `halt_if_interrupted`
/// takes the same lock, so its callers block from then on.
static INTERRUPTED: Mutex<()> = Mutex::new(());

impl Workspace {
    /// Takes the benchmark lock, removes stale files and installs the cleanup handlers.
    pub(crate) fn create(target: &Path) -> Result<Self> {
        let bench = target.join("bench");
        fs::create_dir_all(&bench).with_context(|| format!("create {}", bench.display()))?;
        let lock_file = lock(&bench.join("lock"))?;
        let dir = bench.join("run");
        remove(&dir).with_context(|| format!("remove {}", dir.display()))?;
        fs::create_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
        DIR.set(dir.clone()).ok().context("this process has already started a benchmark run")?;
        let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP]).context("listen for signals")?;
        thread::spawn(move || {
            if let Some(signal) = signals.forever().next() {
                eprintln!("\ninterrupted: cleaning up");
                let _ending = INTERRUPTED.lock();
                clean();
                process::exit(128 + signal);
            }
        });
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            print(panic);
            clean();
        }));
        Ok(Self { dir, _lock: lock_file })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        clean();
    }
}

/// Blocks forever if the benchmark was interrupted by a signal, and returns immediately otherwise.
///
/// The signal handler kills all child processes. Blocking keeps the caller from recording the
/// resulting errors or starting new work.
pub(crate) fn halt_if_interrupted() {
    drop(INTERRUPTED.lock());
}

/// Registers `pid` to be killed when the run ends.
pub(crate) fn adopt(pid: u32) {
    children().insert(pid);
}

/// Unregisters a reaped process, because its PID may be reused.
pub(crate) fn release(pid: u32) {
    children().remove(&pid);
}

fn children() -> std::sync::MutexGuard<'static, BTreeSet<u32>> {
    CHILDREN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn clean() {
    novacron_emulator::take_down();
    for pid in children().iter() {
        if let Some(pid) = i32::try_from(*pid).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
    let Some(dir) = DIR.get() else { return };
    // Retry removing the directory, because killed processes may still be finishing writes to it.
    for _ in 0..REMOVALS {
        if remove(dir).is_ok() {
            return;
        }
        thread::sleep(Duration::from_millis(50));
    }
    eprintln!("could not remove {}", dir.display());
}

fn remove(dir: &Path) -> std::io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Maximum number of attempts to remove the scratch directory while killed processes are still
/// exiting.
const REMOVALS: u32 = 40;
