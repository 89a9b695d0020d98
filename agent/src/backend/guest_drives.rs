//! Keeps the host from acting on the content of the whole drives that its guests have.
//!
//! At boot, the host would activate a guest's volume groups and RAID arrays, and take its file systems for
//! its own if they had the same UUID. That begins in the initramfs, so the drives are listed in a file of
//! udev rules, which `novacron-initramfs.service` has copied there.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use novacron_protocol::scheduling::device::DeviceSource;
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::helper::{self, COMMAND_TIMEOUT, HelperConnection, HelperRequest};
use crate::disk::{StorageError, StorageResult};
use crate::drives::writers;
use crate::files::{self, Fsync};

/// It sorts after the rules that link drives, and before those of Btrfs, mdadm and LVM.
const RULES: &str = "/etc/udev/rules.d/64-00-novacron-drives.rules";
/// Exists while the initramfs may have other rules.
const OUTDATED_MARKER: &str = "/etc/udev/rules.d/novacron-initramfs.outdated";
const DPKG_LOCK: &str = "/var/lib/dpkg/lock-frontend";
const HEADER: &str =
    "# NovaCron's agent writes this file. It hides the content of the drives that guests have.\n";

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum DriveRequest {
    /// Hides the drive with this link in `/dev/disk/by-id`.
    Hide(String),
    /// Stops hiding the drives with other links.
    Retain(BTreeSet<String>),
}

/// Hides the content of a drive from the host, also after a reboot. The host must not be using it. Blocks.
pub(crate) fn hide(link: &Path) -> StorageResult<()> {
    let link = link.display().to_string();
    if hidden().contains(&link) { Ok(()) } else { DriveRequest::Hide(link).send() }
}

/// Returns the hidden drives to the host, except for those with these `links` and open ones. Blocks.
pub(crate) fn retain(links: BTreeSet<String>) -> StorageResult<()> {
    if hidden().is_subset(&links) { Ok(()) } else { DriveRequest::Retain(links).send() }
}

/// Copies the rules into the initramfs of every kernel, with Debian's initramfs-tools.
///
/// # Errors
/// If `update-initramfs` fails. It is tried again when the agent next starts.
pub fn update_initramfs() -> io::Result<()> {
    // The program takes no lock, and the installation of a package may run it too.
    let packages = fs::File::options().append(true).open(DPKG_LOCK)?;
    rustix::fs::fcntl_lock(&packages, FlockOperation::LockExclusive)?;
    let copied = hidden();
    let status = Command::new("update-initramfs").args(["-u", "-k", "all"]).status()?;
    if !status.success() {
        return Err(io::Error::other(format!("update-initramfs has failed: {status}")));
    }
    let _alone = helper::lock(RULES)?;
    if hidden() == copied { files::remove(Path::new(OUTDATED_MARKER)) } else { Ok(()) }
}

/// Returns the devices of the hidden drives that are present.
pub(super) fn hidden_devices() -> impl Iterator<Item = PathBuf> {
    hidden().into_iter().filter_map(|link| fs::canonicalize(link).ok())
}

fn hidden() -> BTreeSet<String> {
    parse(&fs::read_to_string(RULES).unwrap_or_default())
}

impl DriveRequest {
    fn send(self) -> StorageResult<()> {
        HelperConnection::default().call(self, COMMAND_TIMEOUT)
    }

    fn apply(self) -> io::Result<()> {
        let (_alone, old) = (helper::lock(RULES)?, hidden());
        let mut new = old.clone();
        match self {
            Self::Hide(link) => _ = new.insert(check_link(link)?),
            Self::Retain(links) => new.retain(|link| {
                links.contains(link) || writers::is_open(Path::new(link)).unwrap_or(true)
            }),
        }
        if new == old {
            return Ok(());
        }
        let changed = Vec::from_iter((&old ^ &new).iter().flat_map(fs::canonicalize));
        files::replace(Path::new(OUTDATED_MARKER), b"", Fsync::Yes)?;
        files::replace(Path::new(RULES), render(&new).as_bytes(), Fsync::Yes)?;
        let run =
            |program: &str, args: &[&str]| helper::run("systemd", Command::new(program).args(args));
        run("systemctl", &["restart", "--no-block", "novacron-initramfs.service"])?;
        run("udevadm", &["control", "--reload"])?;
        for device in changed {
            run("udevadm", &["trigger", "--settle", "--parent-match", &device.to_string_lossy()])?;
        }
        Ok(())
    }
}

impl HelperRequest for DriveRequest {
    const KIND: &str = "drives";

    fn handle(self) -> StorageResult<Value> {
        let failed = |error| StorageError::Unavailable(format!("cannot update {RULES}: {error}"));
        self.apply().map(|()| Value::Null).map_err(failed)
    }
}

/// Fails unless `link` names one drive. A rule would also hide any other that udev gives this link, such
/// as a second NVMe namespace with the host's own system on it.
fn check_link(link: String) -> io::Result<String> {
    if DeviceSource::Drive(link.clone()).requirement().is_some() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let own = fs::canonicalize(helper::sysfs_dir(Path::new(&link))?)?;
    for entry in fs::read_dir("/sys/block")? {
        let (dir, name) = entry.map(|it| (it.path(), it.file_name()))?;
        let is_own = own.ends_with(&name) || own.join("slaves").join(&name).exists();
        if is_own || !dir.join("device").exists() {
            continue;
        }
        let links = helper::run(
            "udev",
            Command::new("udevadm").args(["info", "--query=symlink", "--root"]).arg(dir),
        )?;
        if links.split_whitespace().any(|it| it == link) {
            let text =
                format!("drive {} has that ID too; offer the drive by another", name.display());
            return Err(io::Error::other(text));
        }
    }
    Ok(link)
}

/// A drive keeps only the link by which it is offered, and its partitions keep none.
fn render(links: &BTreeSet<String>) -> String {
    let hide =
        r#"ENV{ID_FS_TYPE}="", ENV{ID_FS_USAGE}="", ENV{UDISKS_IGNORE}="1", OPTIONS:="nowatch""#;
    let rules = links.iter().map(|link| {
        let name = link.trim_start_matches("/dev/");
        format!(
            "\n# {link}\n\
             SYMLINK==\"{name}\", {hide}, SYMLINK:=\"{name}\"\n\
             SYMLINK==\"{name}-part[0-9]*\", {hide}, SYMLINK:=\"\"\n"
        )
    });
    [HEADER.to_owned()].into_iter().chain(rules).collect()
}

fn parse(rules: &str) -> BTreeSet<String> {
    let comments = rules.lines().filter_map(|line| line.strip_prefix("# "));
    comments.filter(|it| it.starts_with("/dev/")).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_tell_which_drives_they_hide() {
        let links = BTreeSet::from(["ata-A", "wwn-0x5"].map(|id| format!("/dev/disk/by-id/{id}")));
        assert_eq!(parse(&render(&links)), links);
        assert_eq!(parse(&render(&BTreeSet::new())), BTreeSet::new());
    }
}
