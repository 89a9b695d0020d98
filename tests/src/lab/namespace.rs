//! Network and mount namespaces that isolate each host of a test fleet.
//!
//! To remove a network namespace, this module asks the kernel for the processes in it and kills
//! them. PID files are not used, because a stale PID could belong to an unrelated process.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use super::process::{self, Daemon};
use crate::wait;

/// A named network namespace (`ip netns`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetNamespace {
    name: String,
}

impl NetNamespace {
    /// Creates a network namespace and brings its loopback interface up.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn create(name: &str) -> Result<Self> {
        process::run("ip", &["netns", "add", name])?;
        let namespace = Self { name: name.to_owned() };
        process::run("ip", &["-n", name, "link", "set", "lo", "up"])?;
        Ok(namespace)
    }

    /// Lists the network namespaces whose name passes the filter `wanted`.
    ///
    /// # Errors
    /// If an entry of `/run/netns` cannot be read.
    pub fn existing(wanted: impl Fn(&str) -> bool) -> Result<Vec<Self>> {
        let entries = match fs::read_dir(NETNS_DIR) {
            Ok(entries) => entries,
            Err(_) => return Ok(Vec::new()),
        };
        let mut found = Vec::new();
        for entry in entries {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if wanted(&name) {
                found.push(Self { name });
            }
        }
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the command prefix that runs a program in this network namespace without forking.
    pub fn entry(&self) -> Vec<String> {
        vec!["nsenter".to_owned(), format!("--net={NETNS_DIR}/{}", self.name), "--".to_owned()]
    }

    /// Runs `ip` in this network namespace.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn ip(&self, args: &[&str]) -> Result<String> {
        let mut all = vec!["-n", &self.name];
        all.extend(args);
        process::run("ip", &all)
    }

    /// Lists the processes in this network namespace.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn pids(&self) -> Result<Vec<i32>> {
        let listed = process::run("ip", &["netns", "pids", &self.name])?;
        listed.split_whitespace().map(|pid| pid.parse().context("parse a pid")).collect()
    }

    /// Kills all processes in the network namespace and removes it. Idempotent.
    ///
    /// # Errors
    /// If a process does not exit or the network namespace cannot be deleted.
    pub fn remove(&self) -> Result<()> {
        let exists = || Path::new(NETNS_DIR).join(&self.name).exists();
        if !exists() {
            return Ok(());
        }
        let removed =
            self.kill_all(None).and_then(|()| process::run("ip", &["netns", "del", &self.name]));
        // Another process may have removed the network namespace concurrently.
        if exists() { removed.map(drop) } else { Ok(()) }
    }

    /// Kills all processes in the network namespace except `spared`.
    fn kill_all(&self, spared: Option<i32>) -> Result<()> {
        let others = || -> Result<Vec<i32>> {
            Ok(self.pids()?.into_iter().filter(|pid| Some(*pid) != spared).collect())
        };
        for _ in 0..KILL_ROUNDS {
            let pids = others()?;
            if pids.is_empty() {
                return Ok(());
            }
            for pid in pids.into_iter().filter_map(Pid::from_raw) {
                // The process may already have exited.
                let _ = kill_process(pid, Signal::KILL);
            }
            thread::sleep(Duration::from_millis(20));
        }
        bail!("processes in {} do not end: {:?}", self.name, others()?)
    }
}

/// The network and mount namespaces of one host in a test fleet. The host has its own `/run` and
/// libvirt directories. A sleeping process keeps the mount namespace alive while the host's daemons
/// restart.
#[derive(Debug)]
pub struct HostNamespace {
    pub net: NetNamespace,
    dir: PathBuf,
    holder: Daemon,
}

impl HostNamespace {
    /// Creates a host's private `/run` and libvirt directories under `dir` and mounts them. All
    /// hosts share libvirt's capability `cache`, which saves each host 8 s of probing QEMU.
    ///
    /// # Errors
    /// If a directory cannot be created or mounted.
    pub fn create(net: NetNamespace, dir: &Path, cache: &Path) -> Result<Self> {
        for (private, public) in PRIVATE_DIRS {
            fs::create_dir_all(dir.join(private))?;
            fs::create_dir_all(public).with_context(|| format!("make {public}"))?;
        }
        // swtpm creates its CA as an unprivileged user, whose name differs between distributions.
        fs::set_permissions(dir.join("swtpm-ca"), fs::Permissions::from_mode(0o1777))?;
        // libvirt stores console locks in `/var/lock`, which links to `/run/lock`.
        fs::create_dir_all(dir.join("run/lock"))?;
        fs::create_dir_all(cache)?;
        let cached = "/var/cache/libvirt";
        fs::create_dir_all(cached)?;
        // The new mount namespace inherits the mounts in `/run/netns`. Unmount them, or they would
        // keep deleted network namespaces alive.
        let mut script = format!("set -e; umount {NETNS_DIR}/* 2>/dev/null || true; ");
        for (private, public) in PRIVATE_DIRS {
            script += &format!("mount --bind {} {public}; ", quoted(&dir.join(private))?);
        }
        script += &format!("mount --bind {} {cached}; ", quoted(cache)?);
        script += &format!("touch {}; exec sleep infinity", quoted(&dir.join(MOUNTED))?);
        let mut argv = net.entry();
        argv.extend(["unshare", "--mount", "sh", "-c", &script].map(str::to_owned));
        let mut holder = Daemon::new(net.name(), argv, &dir.join("mounts.log"));
        holder.start()?;
        let what = format!("the mounts of {}", net.name());
        wait::for_true(&what, MOUNT_LIMIT, || {
            holder.expect_running()?;
            Ok(dir.join(MOUNTED).exists())
        })?;
        Ok(Self { net, dir: dir.to_owned(), holder })
    }

    /// Returns a path by which other processes reach what this host has mounted at `path`.
    ///
    /// # Errors
    /// If the process that holds the host's mount namespace is gone.
    pub fn outside_path(&self, path: &Path) -> Result<PathBuf> {
        let pid = self.holder.pid().context("the host's mounts are gone")?;
        Ok(format!("/proc/{pid}/root{}", path.display()).into())
    }

    /// Returns the command prefix that runs a program on this host without forking.
    ///
    /// # Errors
    /// If the process that holds the host's mount namespace is gone.
    pub fn entry(&self) -> Result<Vec<String>> {
        let pid = self.holder.pid().context("the host's mounts are gone")?;
        let target = format!("--target={pid}");
        Ok(["nsenter", &target, "--mount", "--net", "--"].map(str::to_owned).to_vec())
    }

    /// Builds a command that runs on this host.
    ///
    /// # Errors
    /// If the process that holds the host's mount namespace is gone.
    pub fn command(&self, program: &str, args: &[&str]) -> Result<Command> {
        let entry = self.entry()?;
        let mut command = Command::new(&entry[0]);
        command.args(&entry[1..]).arg(program).args(args);
        Ok(command)
    }

    /// Runs `script` with `sh -e` on this host and returns its output.
    ///
    /// # Errors
    /// If the script cannot start or exits unsuccessfully.
    pub fn shell(&self, script: &str) -> Result<String> {
        process::output(&mut self.command("sh", &["-ec", script])?)
    }

    /// Remounts parts of `/sys` to show this host's network interfaces.
    ///
    /// # Errors
    /// If a mount fails.
    pub fn show_own_interfaces(&self) -> Result<()> {
        let script = "mkdir /run/sys; mount -t sysfs sysfs /run/sys
            for it in class/net devices/virtual/net; do mount --bind /run/sys/$it /sys/$it; done";
        self.shell(script).map(drop)
    }

    /// Kills all processes on this host but keeps its mounts.
    ///
    /// # Errors
    /// If the processes cannot be listed or do not exit.
    pub fn kill_all(&self) -> Result<()> {
        self.net.kill_all(self.holder.pid().and_then(|pid| i32::try_from(pid).ok()))
    }

    /// Returns the directory that holds this test host's own `/run` and libvirt directories.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

fn quoted(path: &Path) -> Result<String> {
    let text = path.to_str().context("a lab's path is text")?;
    if text.contains('\'') {
        bail!("a lab's path has no quotes: {text}");
    }
    Ok(format!("'{text}'"))
}

const NETNS_DIR: &str = "/run/netns";
const MOUNTED: &str = "mounted";
/// Directories of which each test host has a private copy, as (subdirectory name, mount point).
const PRIVATE_DIRS: [(&str, &str); 5] = [
    ("etc", "/etc/libvirt"),
    ("lib", "/var/lib/libvirt"),
    ("log", "/var/log/libvirt"),
    ("run", "/run"),
    ("swtpm-ca", "/var/lib/swtpm-localca"),
];
/// Timeout for mounting a test host's private directories. Mounting normally takes milliseconds,
/// but is much slower on a loaded machine.
const MOUNT_LIMIT: Duration = Duration::from_secs(10);
/// Number of attempts, 20 ms apart, to kill a network namespace's processes. Allows 10 s in total,
/// because a QEMU blocked on disk I/O is slow to exit.
const KILL_ROUNDS: usize = 500;
