//! Tracks this process's network namespaces so that they are removed on exit. [`link_ends::sweep`]
//! removes those of killed processes.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::{process, thread};

use anyhow::{Context, Result};
use novacron_tests::lab::link_ends;
use novacron_tests::lab::namespace::NetNamespace;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

static LIVE: Mutex<Vec<String>> = Mutex::new(Vec::new());
static COUNT: AtomicU32 = AtomicU32::new(0);
static WATCHER: OnceLock<()> = OnceLock::new();

/// Names of the two network namespaces that an emulated link connects.
#[derive(Debug)]
pub(crate) struct NamespaceNames([String; 2]);

impl NamespaceNames {
    pub(crate) fn claim() -> Self {
        let names = link_ends::names(COUNT.fetch_add(1, Ordering::Relaxed));
        live().extend(names.clone());
        Self(names)
    }

    pub(crate) fn a(&self) -> &str {
        &self.0[0]
    }

    pub(crate) fn b(&self) -> &str {
        &self.0[1]
    }

    /// Unregisters the network namespaces after they have been removed.
    pub(crate) fn release(&self) {
        live().retain(|name| !self.0.contains(name));
    }

    /// Deletes this link's network namespaces, if they exist, and removes them from the cleanup
    /// list.
    pub(crate) fn remove_all(&self) {
        remove(&self.0);
        self.release();
    }
}

/// Installs a handler for SIGINT, SIGTERM and SIGHUP. The handler removes this process's emulated
/// network links and exits the process. A program with its own signal handler should call
/// [`take_down`] from there instead.
///
/// # Errors
/// If the handler cannot be registered.
pub fn guard_against_interrupts() -> Result<()> {
    if WATCHER.set(()).is_err() {
        return Ok(());
    }
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP]).context("handle signals")?;
    thread::spawn(move || {
        if let Some(signal) = signals.forever().next() {
            take_down();
            process::exit(128 + signal);
        }
    });
    Ok(())
}

/// Removes the network namespaces of all emulated links that this process created.
pub fn take_down() {
    let names = live().clone();
    remove(&names);
}

fn remove(names: &[String]) {
    let ours = NetNamespace::existing(|name| names.iter().any(|own| own == name));
    for namespace in ours.unwrap_or_default() {
        if let Err(error) = namespace.remove() {
            eprintln!("emulated link: failed to remove {}: {error:#}", namespace.name());
        }
    }
}

fn live() -> MutexGuard<'static, Vec<String>> {
    LIVE.lock().unwrap_or_else(PoisonError::into_inner)
}
