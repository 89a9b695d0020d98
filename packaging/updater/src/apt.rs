//! Finds, downloads and installs the updates of the operating system with apt.

use std::process::Command;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use anyhow::Context as _;
use novacron_protocol::host::system::{
    PENDING_UPDATES_MAX, PendingUpdate, SystemReport, SystemSummary,
};

use crate::dpkg::{Dpkg, run, run_within};

/// Manages the systems of a host from the host image.
const SNAPSHOT_TOOL: &str = "/usr/lib/novacron/system-snapshot";
const MEMBER_IDENTITY: &str = "/var/lib/novacron/controlplane/identity.pem";
const REBOOT_REQUIRED: &str = "/run/reboot-required";
/// A copy of apt's package lists from the time of the download, so that all waves install the same versions.
const STAGED_LISTS: &str = "/var/lib/apt/novacron-lists";
/// The transient unit in which long commands run.
const UNIT: &str = "novacron-system-update";
/// Limit for one such command. A download may share a slow uplink with other hosts.
const UNIT_TIMEOUT_S: u64 = 6 * 3600;
const APT_OPTIONS: &str = "--quiet --assume-yes -oDPkg::Lock::Timeout=600 -oDPkg::Use-Pty=0 -oAcquire::Retries=5 \
                           -oDPkg::Options::=--force-confdef -oDPkg::Options::=--force-confold";

/// The operating system of [`Dpkg`]'s root directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OperatingSystem<'a>(pub(crate) &'a Dpkg);

impl OperatingSystem<'_> {
    /// Changes whenever [`Self::report`] may have changed.
    pub(crate) fn stamp(self) -> [Option<SystemTime>; 4] {
        ["/var/lib/dpkg/status", "/var/lib/apt/lists", REBOOT_REQUIRED, MEMBER_IDENTITY]
            .map(|path| fs::metadata(self.0.path(path)).and_then(|it| it.modified()).ok())
    }

    pub(crate) fn report(self) -> anyhow::Result<SystemReport> {
        let read = |path| fs::read_to_string(self.0.path(path)).unwrap_or_default();
        let (mut packages, release) = (self.pending(&[])?, read("/etc/os-release"));
        let release = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
        let kernel = read("/proc/sys/kernel/osrelease").trim().to_owned();
        // Debian's kernel packages point this link at the newest kernel.
        let newest =
            ["/vmlinuz", "/boot/vmlinuz"].iter().find_map(|it| fs::read_link(self.0.path(it)).ok());
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let summary = SystemSummary {
            release: release.unwrap_or_default().trim_matches('"').chars().take(100).collect(),
            updates: count(packages.len()),
            security_updates: count(packages.iter().filter(|it| it.is_security).count()),
            needs_reboot: self.0.path(REBOOT_REQUIRED).exists()
                || newest.is_some_and(|file| !file.ends_with(format!("vmlinuz-{kernel}"))),
            can_roll_back: self.running()?.is_some(),
            has_member: self.0.path(MEMBER_IDENTITY).exists(),
            kernel,
        };
        packages.truncate(PENDING_UPDATES_MAX);
        Ok(SystemReport { summary, packages })
    }

    /// Refreshes the package lists and downloads the updates. Returns whether the host needs an update or a reboot.
    pub(crate) fn download(self) -> anyhow::Result<bool> {
        // Without this option, apt succeeds with stale lists if the mirror is unreachable.
        self.apt(&["update".to_owned(), "--error-on=any".to_owned()])?;
        self.keep_lists().context("cannot keep the package lists")?;
        let summary = self.report()?.summary;
        self.apt(&[self.install_arguments()?, vec!["--download-only".to_owned()]].concat())?;
        Ok(summary.updates > 0 || summary.needs_reboot)
    }

    /// Hard links suffice, because apt replaces a list instead of changing it.
    fn keep_lists(self) -> io::Result<()> {
        let staged = self.0.path(STAGED_LISTS);
        if staged.exists() {
            fs::remove_dir_all(&staged)?;
        }
        fs::create_dir_all(staged.join("partial"))?;
        for entry in fs::read_dir(self.0.path("/var/lib/apt/lists"))? {
            let entry = entry?;
            if !entry.file_type()?.is_dir() && entry.file_name() != "lock" {
                fs::hard_link(entry.path(), staged.join(entry.file_name()))?;
            }
        }
        Ok(())
    }

    /// Installs the updates into the running system, or into a copy of it that the next boot tries.
    pub(crate) fn install(self) -> anyhow::Result<()> {
        let arguments = self.install_arguments()?;
        if self.running()?.is_none() {
            self.apt(&arguments)?;
            return self.0.sync();
        }
        let mut command = self.unit(SNAPSHOT_TOOL);
        command.args(["update", "apt-get"]);
        self.finish(command.args(APT_OPTIONS.split_whitespace()).args(arguments))
    }

    /// Brings the packages into a consistent state after an installation that did not end.
    pub(crate) fn repair(self) -> anyhow::Result<()> {
        if self.running()?.is_some() {
            return self.snapshots("discard");
        }
        let mut configure = self.unit("dpkg");
        configure.arg(self.0.root_option()).args(["--force-confold", "--configure", "--pending"]);
        // This fails for a package that is half unpacked, which apt then installs again.
        let _ = self.finish(&mut configure);
        self.apt(&["install", "--fix-broken", "--no-remove"].map(str::to_owned))?;
        self.0.sync()
    }

    /// Returns the number of the running system, on a host from the host image.
    pub(crate) fn running(self) -> anyhow::Result<Option<u32>> {
        let tool = self.0.path(SNAPSHOT_TOOL);
        match tool.exists() {
            true => Ok(run(Command::new(tool).arg("current"))?.trim().parse().ok()),
            false => Ok(None),
        }
    }

    /// Runs a command of `system-snapshot`.
    pub(crate) fn snapshots(self, command: &str) -> anyhow::Result<()> {
        self.finish(self.unit(SNAPSHOT_TOOL).arg(command))
    }

    /// Lists the upgrades that remove nothing. NovaCron's own packages are left to `novacron upgrade start`.
    fn pending(self, options: &[String]) -> anyhow::Result<Vec<PendingUpdate>> {
        let mut simulate = Command::new("apt-get");
        simulate.args(self.root_options()).args(options).args([
            "--simulate",
            "--with-new-pkgs",
            "upgrade",
        ]);
        let updates = run(&mut simulate)?;
        Ok(updates
            .lines()
            .filter_map(parse_upgrade)
            .filter(|it| !it.name.starts_with("novacron"))
            .collect())
    }

    fn install_arguments(self) -> anyhow::Result<Vec<String>> {
        let arguments = ["install", "--only-upgrade", "--no-remove"].map(str::to_owned);
        let staged = self.0.path(STAGED_LISTS).display().to_string();
        let options = [
            ("State::Lists", staged.clone()),
            ("Cache::pkgcache", format!("{staged}/pkgcache.bin")),
            ("Cache::srcpkgcache", format!("{staged}/srcpkgcache.bin")),
        ]
        .map(|(key, path)| format!("-oDir::{key}={path}"));
        let names = self.pending(&options)?.into_iter().map(|it| it.name);
        Ok(options.iter().cloned().chain(arguments).chain(names).collect())
    }

    fn apt(self, arguments: &[String]) -> anyhow::Result<()> {
        let mut command = self.unit("apt-get");
        self.finish(
            command.args(self.root_options()).args(APT_OPTIONS.split_whitespace()).args(arguments),
        )
    }

    fn root_options(self) -> Vec<String> {
        let dir = self.0.path("/").display().to_string();
        let status = format!("-oDir::State::status={dir}var/lib/dpkg/status");
        match self.0.is_running() {
            true => Vec::new(),
            false => vec![
                format!("-oDir={dir}"),
                status,
                format!("-oDPkg::Options::={}", self.0.root_option()),
            ],
        }
    }

    /// The updater has no network, and apt must outlive it. So `program` runs in a unit of its own.
    fn unit(self, program: &str) -> Command {
        if !self.0.is_running() {
            return Command::new(if program.starts_with('/') {
                self.0.path(program)
            } else {
                program.into()
            });
        }
        let mut command = Command::new("systemd-run");
        command.args(["--quiet", "--wait", "--pipe", "--collect", "--nice=10", "--unit", UNIT]);
        command.arg(format!("--property=RuntimeMaxSec={UNIT_TIMEOUT_S}"));
        let variables = ["DEBIAN_FRONTEND=noninteractive", "LC_ALL=C", "NEEDRESTART_SUSPEND=1"];
        command.args(variables.map(|it| format!("--setenv={it}"))).arg(program);
        command
    }

    fn finish(self, command: &mut Command) -> anyhow::Result<()> {
        // The command of an earlier updater process may still run.
        while self.0.systemctl(&["is-active", UNIT]).is_ok() {
            std::thread::sleep(Duration::from_secs(1));
        }
        run_within(command, Duration::from_secs(UNIT_TIMEOUT_S + 300)).map(drop)
    }
}

/// Reads a line such as `Inst libc6 [2.41-12] (2.41-13 Debian-Security:13/stable-security [amd64])`. A package
/// that is newly installed has no version in brackets.
fn parse_upgrade(line: &str) -> Option<PendingUpdate> {
    let (name, rest) = line.strip_prefix("Inst ")?.split_once(' ')?;
    let (installed, rest) = rest.strip_prefix('[')?.split_once("] (")?;
    let (available, origins) = rest.split_once(')')?.0.split_once(' ')?;
    Some(PendingUpdate {
        name: name.to_owned(),
        installed: installed.to_owned(),
        available: available.to_owned(),
        is_security: origins.to_lowercase().contains("-security"),
    })
}
