//! Sparse ZFS volumes; see zfs(8) and zfsprops(7).
//!
//! `zfs rollback` destroys all later snapshots, so a disk's snapshot is a clone, as in LVM. The ZFS snapshot
//! behind a clone is marked for deferred destruction, and disappears with that clone.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use novacron_protocol::ByteCount;
use novacron_protocol::storage::drive::Redundancy;
use uuid::Uuid;

use super::engine::{
    self, LOCKED, Labels, PoolPassphrase, ThinEngine, ThinListing, ThinStep, ThinVolume,
};
use crate::backend::helper;

const PACKAGE: &str = "zfsutils-linux";
const LABELS: &str = "novacron:labels";
const OWNER: &str = "novacron:host";
/// Marks a dataset whose key is a [`PoolPassphrase`]. Its descendants inherit the mark.
const ENCRYPTED: &str = "novacron:encrypted";
/// The default since OpenZFS 2.2. A fixed value gives a disk the same size on every host.
const BLOCK_SIZE: ByteCount = ByteCount(16 << 10);
/// Time allowed for udev to link a device, or to close one that it is examining.
const UDEV_TIMEOUT: Duration = Duration::from_secs(60);
/// Like [`UDEV_TIMEOUT`], for a volume that a guest may have open.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
const UDEV_POLL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Zfs {
    pub(super) dataset: String,
}

impl Zfs {
    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.dataset)
    }

    fn zpool(&self) -> &str {
        self.dataset.split('/').next().unwrap_or_default()
    }

    fn parse(&self, table: &str, owner: &str) -> io::Result<ThinListing> {
        let owner = Some(owner.trim().to_owned()).filter(|it| !it.is_empty());
        let mut listing = ThinListing { owner, is_active: true, ..ThinListing::default() };
        let bytes = |text: &str| text.parse().map(ByteCount).map_err(io::Error::other);
        let prefix = self.path("");
        let own = |path: &str| {
            path.strip_prefix(&prefix).filter(|it| engine::is_own(it)).map(String::from)
        };
        for line in table.lines() {
            match Vec::from_iter(line.split('\t'))[..] {
                [path, "filesystem", _, free, ..] if path == self.dataset => {
                    listing.free = bytes(free)?;
                }
                [path, _, ..] if path == self.dataset => {
                    return Err(io::Error::other(format!("{path} is not a file system")));
                }
                [path, "volume", unshared, _, size, used, labels] => {
                    let Some(name) = own(path) else { continue };
                    listing.used += bytes(unshared)?;
                    let volume = ThinVolume {
                        size: bytes(size)?,
                        used: bytes(used)?,
                        labels: labels.split(',').filter(|it| *it != "-").map(Into::into).collect(),
                        is_active: Path::new(&self.device(&name)).exists(),
                    };
                    listing.volumes.insert(name, volume);
                }
                _ => {}
            }
        }
        Ok(listing)
    }

    fn is_imported(&self) -> io::Result<bool> {
        let all = run(Command::new("zpool").args(["list", "-H", "-o", "name"]))?;
        Ok(all.lines().any(|it| it == self.zpool()))
    }

    /// Fails if the pool is on a drive but not imported, as after a reinstallation of the host.
    fn check_not_exported(&self) -> io::Result<()> {
        if self.is_imported()? {
            return Ok(());
        }
        let columns = ["--raw", "--noheadings", "--output=PATH,TYPE,FSTYPE,LABEL"];
        let (table, name) =
            (helper::run("util-linux", Command::new("lsblk").args(columns))?, self.zpool());
        let members = table.lines().filter_map(|line| match Vec::from_iter(line.split(' '))[..] {
            [path, "disk" | "part", "zfs_member", label] if label == name => Some(path),
            _ => None,
        });
        // A volume's content is a guest's.
        match Vec::from_iter(members.filter(|path| !path.starts_with("/dev/zd"))) {
            members if members.is_empty() => Ok(()),
            members => Err(io::Error::other(format!(
                "the ZFS pool {name} is not imported; to keep its data, run: zpool import -f -d {} {name}",
                members.join(" -d ")
            ))),
        }
    }

    /// Returns the encryption root if NovaCron has the dataset's key, and whether that key is loaded.
    fn encryption(&self) -> io::Result<Option<(String, bool)>> {
        let fields = format!("{ENCRYPTED},encryptionroot,keystatus");
        let row = zfs(&["list", "-H", "-o", &fields, &self.dataset])?;
        Ok(match Vec::from_iter(row.split_whitespace())[..] {
            ["on", root, status] if root != "-" => Some((root.to_owned(), status == "available")),
            _ => None,
        })
    }

    fn clone_volume(&self, from: &str, name: &str, options: &[String]) -> io::Result<()> {
        let snapshot = format!("{}@novacron.{}", self.path(from), Uuid::new_v4().simple());
        zfs(&["snapshot", &snapshot])?;
        let cloned =
            run(Command::new("zfs").arg("clone").args(options).args([&snapshot, &self.path(name)]));
        cloned.and(zfs(&["destroy", "-d", &snapshot])).map(drop)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        // A promoted clone takes over its origin and all earlier snapshots, with their clones.
        let clones =
            zfs(&["list", "-H", "-t", "snapshot", "-S", "createtxg", "-o", "clones", &path])?;
        if let Some(heir) = clones.split([',', '\n']).find(|it| !matches!(*it, "" | "-")) {
            zfs(&["promote", heir])?;
        }
        let destroy = || zfs(&["destroy", "-r", &path]).map(drop);
        retry(BUSY_TIMEOUT, destroy, |error| error.to_string().contains("busy"))
    }

    /// Waits until the link of the volume `name` leads to its device. udev makes the link later, and
    /// until then it can lead to the previous volume of that name.
    fn await_device(&self, name: &str) -> io::Result<()> {
        let device = self.device(name);
        // zvol_id accepts only the kernel's name of a device.
        let volume = || run(Command::new("/lib/udev/zvol_id").arg(fs::canonicalize(&device)?));
        let check = || match volume() {
            Ok(found) if found.trim() == self.path(name) => Ok(()),
            _ => {
                Err(io::Error::new(io::ErrorKind::TimedOut, format!("udev has not made {device}")))
            }
        };
        retry(UDEV_TIMEOUT, check, |_| true)
    }
}

impl ThinEngine for Zfs {
    fn device(&self, name: &str) -> String {
        format!("/dev/zvol/{}", self.path(name))
    }

    fn release_command(&self, _owner: &str) -> String {
        format!("zfs inherit {OWNER} {}", self.dataset)
    }

    fn unlock(&self, passphrases: &[PoolPassphrase]) -> io::Result<()> {
        load_module()?;
        let Some((root, false)) = self.encryption()? else { return Ok(()) };
        for passphrase in passphrases.iter().rev() {
            let mut command = Command::new("zfs");
            command.args(["load-key", &root]);
            if helper::feed(PACKAGE, &mut command, passphrase.as_bytes())?.status.success() {
                break;
            }
        }
        Ok(())
    }

    fn list(&self) -> io::Result<ThinListing> {
        load_module()?;
        let fields = format!("name,type,used,available,volsize,referenced,{LABELS}");
        let table =
            zfs(&["list", "-Hp", "-d1", "-t", "filesystem,volume", "-o", &fields, &self.dataset])
                .map_err(|error| self.check_not_exported().err().unwrap_or(error))?;
        let owner =
            zfs(&["get", "-H", "-s", "local,received", "-o", "value", OWNER, &self.dataset])?;
        let mut listing = self.parse(&table, &owner)?;
        listing.is_encrypted = match self.encryption()? {
            Some((root, false)) => return Err(io::Error::other(format!("{root} {LOCKED}"))),
            found => found.is_some(),
        };
        // ZFS frees a removed volume in the background. The trash must not evict more meanwhile.
        let freeing =
            run(Command::new("zpool").args(["get", "-Hpovalue", "freeing", self.zpool()]))?;
        listing.free += ByteCount(freeing.trim().parse().unwrap_or_default());
        Ok(listing)
    }

    fn apply(&self, step: &ThinStep) -> io::Result<()> {
        let bytes = |size: &ByteCount| size.round_up(BLOCK_SIZE).0.to_string();
        match step {
            ThinStep::Create { name, size, labels } => {
                let mut command = Command::new("zfs");
                command.args(["create", "-s", "-b", &bytes(&BLOCK_SIZE), "-V", &bytes(size)]);
                run(command.args(options(labels, true)).arg(self.path(name)))?;
                self.await_device(name)
            }
            ThinStep::Clone { from, name, labels, is_active } => {
                self.clone_volume(from, name, &options(labels, *is_active))?;
                if *is_active { self.await_device(name) } else { Ok(()) }
            }
            ThinStep::Relabel { name, new, .. } => {
                zfs(&["set", &labels_property(new), &self.path(name)]).map(drop)
            }
            ThinStep::Rename { from, to } => {
                zfs(&["rename", &self.path(from), &self.path(to)])?;
                self.await_device(to)
            }
            ThinStep::Grow { name, size } => {
                zfs(&["set", &format!("volsize={}", bytes(size)), &self.path(name)]).map(drop)
            }
            ThinStep::Remove(name) => self.remove(name),
            ThinStep::Activate(names) => names.iter().try_for_each(|name| self.await_device(name)),
            ThinStep::Drbd { .. } => Err(io::ErrorKind::Unsupported.into()),
            ThinStep::SetOwner(owner) => {
                zfs(&["set", &format!("{OWNER}={owner}"), &self.dataset]).map(drop)
            }
        }
    }

    fn check_can_format(&self, _passphrases: &[PoolPassphrase]) -> io::Result<()> {
        load_module()?;
        match self.is_imported()? {
            true => Err(io::Error::other(format!("the ZFS pool {} exists already", self.zpool()))),
            false => self.check_not_exported(),
        }
    }

    fn format(
        &self,
        drives: &[(String, ByteCount)],
        redundancy: Redundancy,
        passphrase: Option<&PoolPassphrase>,
    ) -> io::Result<()> {
        let (kind, width) = match redundancy {
            Redundancy::None => (None, 1),
            Redundancy::Mirror => (Some("mirror"), 2),
            Redundancy::Parity => (Some("raidz1"), drives.len()),
            Redundancy::DoubleParity => (Some("raidz2"), drives.len()),
        };
        let attempt = |force: Option<&str>| {
            let mut command = Command::new("zpool");
            // Many drives with sectors of 4 KiB claim to have smaller ones.
            command.args(["create", "-m", "none", "-o", "ashift=12", "-O", "compression=lz4"]);
            command.args(force).args(encryption_options("-O", passphrase)).arg(self.zpool());
            for group in drives.chunks(width) {
                command.args(kind).args(group.iter().map(|(path, _)| stable_path(path)));
            }
            create(&mut command, passphrase)
        };
        // A busy host can lack the devices of the partitions that `zpool` has just made. The drives then have
        // its partition table, which the second attempt must overwrite.
        attempt(None).or_else(|error| {
            if !error.to_string().contains("currently unavailable") {
                return Err(error);
            }
            let _ = helper::run("udev", Command::new("udevadm").args(["settle", "--timeout=30"]));
            attempt(Some("-f"))
        })?;
        zfs(&["create", "-p", &self.dataset]).map(drop)
    }

    fn format_within(&self, passphrase: Option<&PoolPassphrase>) -> io::Result<()> {
        load_module()?;
        let mut command = Command::new("zfs");
        command.args(["create", "-omountpoint=none"]).args(encryption_options("-o", passphrase));
        create(command.arg(&self.dataset), passphrase)
    }
}

/// Runs a command that makes a dataset, and that may have [`encryption_options`].
fn create(command: &mut Command, passphrase: Option<&PoolPassphrase>) -> io::Result<()> {
    let input = passphrase.map(PoolPassphrase::as_bytes).unwrap_or_default();
    novacron_process::stdout(helper::feed(PACKAGE, command, input)?).map(drop)
}

fn encryption_options(option: &str, passphrase: Option<&PoolPassphrase>) -> Vec<String> {
    let properties =
        ["encryption=on", "keyformat=hex", "keylocation=prompt", &format!("{ENCRYPTED}=on")];
    properties.iter().filter(|_| passphrase.is_some()).map(|it| format!("{option}{it}")).collect()
}

fn load_module() -> io::Result<()> {
    helper::load_module("zfs", &[], "install the package zfs-dkms and the kernel's headers")
}

fn run(command: &mut Command) -> io::Result<String> {
    helper::run(PACKAGE, command)
}

fn zfs(args: &[&str]) -> io::Result<String> {
    run(Command::new("zfs").args(args))
}

fn labels_property(labels: &Labels) -> String {
    format!("{LABELS}={}", Vec::from_iter(labels.iter().map(String::as_str)).join(","))
}

/// With the mode `dev`, the host does not read a guest's partition table.
fn options(labels: &Labels, is_active: bool) -> [String; 2] {
    let mode = if is_active { "dev" } else { "none" };
    [format!("-ovolmode={mode}"), format!("-o{}", labels_property(labels))]
}

/// Returns a path of `drive` that stays the same after a reboot, if it has one. ZFS looks for it there.
fn stable_path(drive: &str) -> String {
    let links = fs::read_dir("/dev/disk/by-id").into_iter().flatten().flatten().map(|it| it.path());
    let own = links.filter(|link| fs::canonicalize(link).is_ok_and(|it| it == Path::new(drive)));
    own.min().map_or_else(|| drive.to_owned(), |link| link.display().to_string())
}

/// Repeats `attempt` for as long as it fails with an error that `is_temporary`.
fn retry(
    timeout: Duration,
    attempt: impl Fn() -> io::Result<()>,
    is_temporary: impl Fn(&io::Error) -> bool,
) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt() {
            Err(error) if is_temporary(&error) && Instant::now() < deadline => {
                thread::sleep(UDEV_POLL);
            }
            done => return done,
        }
    }
}
