//! Idempotent removal of labs.
//!
//! Resources are discovered from the kernel and the file system, because the process that created
//! the lab may have exited.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::namespace::NetNamespace;
use super::network;

/// Returns the data directory of a lab's hosts and members. The path is short because it contains
/// Unix sockets, whose paths are limited to 107 bytes. It is on disk so that WAL fsyncs are real.
pub fn state_dir(lab: &str) -> PathBuf {
    Path::new(STATE_ROOT).join(lab)
}

/// Creates the lab's directory, retrying if another lab's teardown removes the parent concurrently.
pub(super) fn make_state_dir(lab: &str) -> Result<()> {
    let dir = state_dir(lab);
    let made = (0..3)
        .map(|_| fs::create_dir_all(&dir))
        .find(|made| !matches!(made, Err(error) if error.kind() == ErrorKind::NotFound));
    made.with_context(|| format!("{} vanishes", dir.display()))?
        .with_context(|| format!("make {}", dir.display()))
}

/// Removes every trace of `lab`: processes, namespaces, mounts, files.
///
/// # Errors
/// If a namespace or the data directory cannot be removed.
pub fn down(lab: &str) -> Result<()> {
    // Remove the hosts' namespaces first, because their veth pairs are attached to the bridge in
    // the fleet's main namespace.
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
    // Remove the parent directory of all labs. This fails harmlessly while another lab exists.
    let _ = fs::remove_dir(STATE_ROOT);
    Ok(())
}

/// Lists the labs that have namespaces or files on this machine.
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
