//! Scratch directory and child process registry of a benchmark run.
//!
//! Both are cleaned up on drop, signal or panic. After SIGKILL the kernel kills the children and
//! the next run removes the files. A lock prevents concurrent runs, which would disturb each other.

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
/// Blocks callers of `halt_if_interrupted` after a signal. The signal handler locks this mutex
/// before cleaning up and never unlocks it.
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
        DIR.set(dir.clone()).ok().context("one run at a time")?;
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

/// Blocks forever after an interrupt, so that failures caused by cleanup are not recorded and no
/// new work starts.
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
