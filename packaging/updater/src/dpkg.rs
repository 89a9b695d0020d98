//! Runs Debian's package tools.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};

/// Limit for any one program.
const TIMEOUT: Duration = Duration::from_secs(900);
/// Seconds after which `timeout` kills an installation together with its scripts, so that a hung one
/// cannot prevent a rollback.
const INSTALL_TIMEOUT_S: &str = "300";
/// Time to wait for another program, such as unattended-upgrades, to unlock dpkg's database.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// The package database of the system in one directory, normally `/`.
#[derive(Debug)]
pub(crate) struct Dpkg {
    root: PathBuf,
}

impl Dpkg {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root }
    }

    /// Translates an absolute path of the managed system.
    pub(crate) fn path(&self, absolute: &str) -> PathBuf {
        self.root.join(absolute.trim_start_matches('/'))
    }

    /// Returns the version of an installed package, without its Debian revision.
    pub(crate) fn version(&self, package: &str) -> anyhow::Result<String> {
        let mut query = self.tool("dpkg-query");
        let version = run(query.args(["--show", "--showformat=${Version}", package]))?;
        Ok(version.rsplit_once('-').map_or(version.as_str(), |(upstream, _)| upstream).to_owned())
    }

    pub(crate) fn architecture(&self) -> anyhow::Result<String> {
        Ok(run(self.tool("dpkg").arg("--print-architecture"))?.trim().to_owned())
    }

    /// Installs a package file and keeps edited configuration files. This also repairs an
    /// interrupted installation of the same package.
    pub(crate) fn install(&self, file: &Path) -> anyhow::Result<()> {
        let mut dpkg = Command::new("timeout");
        dpkg.args(["--kill-after=10", INSTALL_TIMEOUT_S, "dpkg"]).arg(self.root_option());
        dpkg.args(["--force-confold", "--install"]).arg(file);
        let deadline = Instant::now() + LOCK_TIMEOUT;
        while let Err(error) = run(&mut dpkg) {
            if !error.to_string().contains("locked by another") || Instant::now() > deadline {
                return Err(error);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        self.sync()
    }

    /// Makes the installed packages durable.
    pub(crate) fn sync(&self) -> anyhow::Result<()> {
        // Syncing all file systems would hang on an unreachable storage pool.
        let dirs = ["/usr", "/etc", "/var/lib/dpkg", "/boot"].map(|dir| self.path(dir));
        let dirs = dirs.iter().filter(|dir| dir.exists());
        run(Command::new("sync").arg("--file-system").args(dirs)).map(drop)
    }

    /// Whether this is the running system, and not one in a subdirectory.
    pub(crate) fn is_running(&self) -> bool {
        self.root == Path::new("/")
    }

    pub(crate) fn boot_id(&self) -> anyhow::Result<String> {
        let path = self.path("/proc/sys/kernel/random/boot_id");
        fs::read_to_string(path).context("cannot read the boot id")
    }

    /// Runs `systemctl`. Fails for a system in a subdirectory, whose services do not run.
    pub(crate) fn systemctl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        ensure!(self.is_running(), "{} is not running", self.root.display());
        run(Command::new("systemctl").args(arguments))
    }

    /// Rebuilds an installed package from its files, and saves it durably as `to`.
    pub(crate) fn repack(&self, package: &str, to: &Path) -> anyhow::Result<()> {
        let work = tempfile::tempdir_in(to.with_file_name(""))?;
        let mut repack = self.tool("dpkg-repack");
        run(repack.args(["--generate", "--tag=none", package]).current_dir(&work))?;
        let tree = fs::read_dir(&work)?.next().context("dpkg-repack wrote nothing")??.path();
        self.leave_out_edited_conffiles(package, &tree)?;
        let built = work.path().join("built.deb");
        run(Command::new("dpkg-deb").args(["-Znone", "--build"]).arg(&tree).arg(&built))?;
        fs::File::open(&built)?.sync_all()?;
        Ok(novacron_atomic_file::rename_durably(&built, to)?)
    }

    /// dpkg would record an edited file in a repacked package as the original, and the next upgrade
    /// would overwrite it (findings/dpkg-repack-edited-conffile.sh). A file that is left out stays.
    fn leave_out_edited_conffiles(&self, package: &str, tree: &Path) -> anyhow::Result<()> {
        let list = tree.join("DEBIAN/conffiles");
        let Ok(conffiles) = fs::read_to_string(&list) else { return Ok(()) };
        // The exit status of `--verify` depends on dpkg's version.
        let changes =
            novacron_process::run(self.tool("dpkg").args(["--verify", package]), &[], TIMEOUT)?
                .stdout;
        let changes = String::from_utf8_lossy(&changes);
        let mut kept = String::new();
        for path in conffiles.lines().filter(|line| !line.is_empty()) {
            let file = tree.join(path.trim_start_matches('/'));
            if !changes.lines().any(|line| line.ends_with(&format!(" c {path}"))) {
                kept = kept + path + "\n";
            } else if file.exists() {
                fs::remove_file(file)?;
            }
        }
        Ok(fs::write(list, kept)?)
    }

    fn tool(&self, name: &str) -> Command {
        let mut command = Command::new(name);
        command.arg(self.root_option());
        command
    }

    pub(crate) fn root_option(&self) -> String {
        format!("--root={}", self.root.display())
    }
}

/// Runs a command and returns its output. Fails with the end of its error output.
pub(crate) fn run(command: &mut Command) -> anyhow::Result<String> {
    run_within(command, TIMEOUT)
}

pub(crate) fn run_within(command: &mut Command, timeout: Duration) -> anyhow::Result<String> {
    command.env("DEBIAN_FRONTEND", "noninteractive").env("LC_ALL", "C");
    let output = novacron_process::run(command, &[], timeout)?;
    let status = output.status;
    novacron_process::stdout(output).map_err(|cause| anyhow!("{cause} ({status})"))
}
