//! Removes test fleets ("labs") from this machine. Removal is idempotent.
//!
//! The process that created a fleet may have exited. This module therefore finds the fleet's
//! network namespaces, processes and files through the kernel and the file system.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, OnceLock};
use std::{fs, process, thread};

use anyhow::{Context, Result};
use tokio::signal::unix::{SignalKind, signal};

use super::interrupt::INTERRUPTED;
use super::namespace::NetNamespace;
use super::network;

/// Returns the data directory of the test fleet named `lab`.
///
/// The path must be short, because the directory holds Unix sockets, whose paths are limited to 107
/// bytes. The directory is on disk rather than tmpfs, so that fsyncs of the Raft WAL really reach a
/// disk.
pub fn state_dir(lab: &str) -> PathBuf {
    Path::new(STATE_ROOT).join(lab)
}

/// Creates the data directory of the test fleet named `lab`. All fleets share a parent directory,
/// which another test may delete at the same moment. Creation is retried in that case.
pub(super) fn make_state_dir(lab: &str) -> Result<()> {
    let dir = state_dir(lab);
    let made = (0..3)
        .map(|_| fs::create_dir_all(&dir))
        .find(|made| !matches!(made, Err(error) if error.kind() == ErrorKind::NotFound));
    made.with_context(|| format!("{} vanishes", dir.display()))?
        .with_context(|| format!("make {}", dir.display()))
}

/// Removes the test fleet named `lab`, including its processes, network namespaces, mounts and
/// files.
///
/// # Errors
/// If a network namespace or the data directory cannot be removed.
pub fn down(lab: &str) -> Result<()> {
    // Remove the hosts' network namespaces first, because their veth pairs are attached to the
    // bridge in the fleet's main namespace.
    let mut namespaces = NetNamespace::existing(|name| network::lab_of(name) == Some(lab))?;
    namespaces.reverse();
    for namespace in &namespaces {
        namespace.remove().with_context(|| format!("remove namespace {}", namespace.name()))?;
    }
    match fs::remove_dir_all(state_dir(lab)) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", state_dir(lab).display()))
        }
        _ => Ok(()),
    }?;
    // Remove the parent directory that all test fleets share. This fails harmlessly if another
    // fleet still has files in it.
    let _ = fs::remove_dir(STATE_ROOT);
    Ok(())
}

/// Lists the test fleets that have network namespaces or files on this machine.
///
/// # Errors
/// If the network namespaces cannot be listed.
pub fn existing() -> Result<BTreeSet<String>> {
    let namespaces = NetNamespace::existing(|name| network::lab_of(name).is_some())?;
    let mut labs: BTreeSet<String> = namespaces
        .iter()
        .filter_map(|namespace| network::lab_of(namespace.name()))
        .map(str::to_owned)
        .collect();
    if let Ok(entries) = fs::read_dir(STATE_ROOT) {
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        labs.extend(names.filter(|name| super::is_lab_name(name)));
    }
    Ok(labs)
}

const STATE_ROOT: &str = "/var/tmp/novacron-lab";

static LABS: Mutex<Vec<String>> = Mutex::new(Vec::new());

static WATCHER: OnceLock<()> = OnceLock::new();

/// Registers the test fleet named `lab`, so that it is torn down on Ctrl-C or SIGTERM.
pub fn guard(lab: &str) {
    WATCHER.get_or_init(|| {
        thread::spawn(watch);
    });
    labs().push(lab.to_owned());
}

/// Unregisters the test fleet named `lab`, so that Ctrl-C or SIGTERM no longer tears it down.
pub fn release(lab: &str) {
    labs().retain(|name| name != lab);
}

fn labs() -> std::sync::MutexGuard<'static, Vec<String>> {
    LABS.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn watch() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime without workers needs only memory and an epoll descriptor");
    let code = runtime.block_on(async {
        let listen = |kind| signal(kind).expect("these signals can be handled");
        let (mut interrupt, mut terminate, mut hangup) = (
            listen(SignalKind::interrupt()),
            listen(SignalKind::terminate()),
            listen(SignalKind::hangup()),
        );
        tokio::select! {
            _ = interrupt.recv() => 130,
            _ = terminate.recv() => 143,
            _ = hangup.recv() => 129,
        }
    });
    INTERRUPTED.store(true, Ordering::SeqCst);
    eprintln!("\ninterrupted: taking the lab down");
    let labs = labs().clone();
    for name in labs {
        if let Err(error) = super::teardown::down(&name) {
            eprintln!("lab {name}: {error:#}");
        }
    }
    process::exit(code);
}
