//! Acquires root, which network namespaces, mounts and libvirtd require.

use std::env;
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::process;

/// Outcome of acquiring root privileges.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub enum Privilege {
    /// This process already runs as root.
    Root,
    /// The program was re-run under `sudo` and succeeded.
    Delegated,
}

/// Re-runs this program with `args` under `sudo`, unless the process is already root.
///
/// # Errors
/// If `sudo` is unavailable or the program fails under it.
pub fn acquire(args: &[&str]) -> Result<Privilege> {
    if rustix::process::geteuid().is_root() {
        return Ok(Privilege::Root);
    }
    if process::run("sh", &["-c", "command -v sudo"]).is_err() {
        bail!("the lab needs root for network namespaces and libvirtd, and there is no sudo");
    }
    let exe = env::current_exe().context("find this program")?;
    let path = env::var("PATH").unwrap_or_default();
    let status = Command::new("sudo")
        .args(["--preserve-env", "env", &format!("PATH={path}")])
        .arg(exe)
        .args(args)
        .status()
        .context("start sudo")?;
    if !status.success() {
        bail!("under sudo: {status}");
    }
    Ok(Privilege::Delegated)
}

/// Re-runs the calling test under `sudo` unless this process is root.
///
/// # Errors
/// If `sudo` is unavailable or the test fails under it.
pub fn acquire_for_test() -> Result<Privilege> {
    // libtest names each thread after its test.
    let test = std::thread::current();
    acquire(&["--exact", test.name().context("not called from a test thread")?, "--nocapture"])
}

/// Changes the owner of `path` back to the user that invoked `sudo`.
pub fn give_back(path: &std::path::Path) {
    if let (Ok(user), Ok(group)) = (env::var("SUDO_UID"), env::var("SUDO_GID")) {
        let path = path.to_string_lossy();
        // Ignore a failed `chown`, because the files remain usable by root.
        let _ = process::run("chown", &["-R", &format!("{user}:{group}"), &path]);
    }
}
