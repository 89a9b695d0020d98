//! Encrypts the drives below a volume group with LUKS2; see cryptsetup(8).
//!
//! A drive's label names its volume group. No file of the host mentions the drives, so they stay locked
//! until the agent has its keys, and a reinstalled host finds them again.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use novacron_protocol::LocalName;

use super::engine::{LOCKED, PoolPassphrase};
use crate::backend::helper;

const PACKAGE: &str = "cryptsetup-bin";
/// The start of the path of an unlocked drive. The rest is the UUID in its header.
pub(super) const UNLOCKED: &str = "/dev/mapper/novacron.crypt.";
/// The exit status of cryptsetup for a wrong passphrase.
const WRONG_PASSPHRASE: i32 = 2;

/// The encrypted drives of one volume group. The methods block.
#[derive(Debug)]
pub(super) struct LuksDrives {
    label: String,
}

impl LuksDrives {
    pub(super) fn of(group: &LocalName) -> Self {
        // A label has at most 47 bytes.
        Self { label: format!("novacron.{:.38}", group.as_str()) }
    }

    /// Whether the drive of any volume group is unlocked. Runs no program.
    pub(super) fn is_any_unlocked() -> bool {
        let mut devices = fs::read_dir("/dev/mapper").into_iter().flatten().flatten();
        devices.any(|it| it.path().to_string_lossy().starts_with(UNLOCKED))
    }

    /// Encrypts and unlocks an empty drive, and returns the path of its content.
    pub(super) fn format(&self, drive: &str, passphrase: &PoolPassphrase) -> io::Result<String> {
        // cryptsetup would prefer the physical size, and guests need the logical one.
        let sector = helper::sysfs_dir(Path::new(drive))?.join("queue/logical_block_size");
        let sector = format!("--sector-size={}", fs::read_to_string(sector)?.trim());
        let uuid = uuid::Uuid::new_v4().to_string();
        let mut command = cryptsetup(&["luksFormat", "--batch-mode", "--type=luks2", &sector]);
        // The passphrase is a random key, so a slow derivation would add nothing.
        command.args(["--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000"]);
        command.args(["--label", &self.label, "--uuid", &uuid, drive]);
        novacron_process::stdout(helper::feed(PACKAGE, &mut command, passphrase.as_bytes())?)?;
        let content = format!("{UNLOCKED}{uuid}");
        open(drive, &content, passphrase)?
            .then_some(content)
            .ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Unlocks each drive that one of `passphrases` fits. A drive that fails does not hold up the others.
    pub(super) fn unlock(&self, passphrases: &[PoolPassphrase]) -> io::Result<()> {
        let unlock = |(drive, content): (String, String)| {
            let mut attempts = passphrases.iter().rev().map(|it| open(&drive, &content, it));
            attempts.find(|it| !matches!(it, Ok(false))).transpose().map(drop)
        };
        Vec::from_iter(self.locked()?.into_iter().map(unlock)).into_iter().collect()
    }

    /// Fails if a drive is locked.
    pub(super) fn check_unlocked(&self) -> io::Result<()> {
        match self.locked()?.first() {
            Some((drive, _)) => Err(io::Error::other(format!("{drive} {LOCKED}"))),
            None => Ok(()),
        }
    }

    /// Locks the drives. Fails if one is in use.
    pub(super) fn lock(&self) -> io::Result<()> {
        let mut unlocked = self.list()?.into_iter().filter(|(_, it)| Path::new(it).exists());
        unlocked.try_for_each(|(_, content)| helper::dmsetup(&["remove", "--retry", &content]))
    }

    fn locked(&self) -> io::Result<Vec<(String, String)>> {
        Ok(self.list()?.into_iter().filter(|(_, content)| !Path::new(content).exists()).collect())
    }

    /// Returns the path of each drive, and that of its content once it is unlocked.
    fn list(&self) -> io::Result<Vec<(String, String)>> {
        let columns = ["--raw", "--noheadings", "--output=PATH,TYPE,FSTYPE,LABEL,UUID"];
        Ok(self.parse(&helper::run("util-linux", Command::new("lsblk").args(columns))?))
    }

    fn parse(&self, table: &str) -> Vec<(String, String)> {
        let drives = table.lines().filter_map(|line| match Vec::from_iter(line.split(' '))[..] {
            [path, "disk", "crypto_LUKS", label, uuid] if label == self.label => {
                Some((path.to_owned(), format!("{UNLOCKED}{}", uuid::Uuid::try_parse(uuid).ok()?)))
            }
            _ => None,
        });
        // The content of these is a guest's.
        let is_volume = |path: &str| ["/dev/zd", "/dev/drbd"].iter().any(|it| path.starts_with(it));
        drives.filter(|(path, _)| !is_volume(path)).collect()
    }
}

/// Returns whether `passphrase` fits.
fn open(drive: &str, content: &str, passphrase: &PoolPassphrase) -> io::Result<bool> {
    let name = content.trim_start_matches("/dev/mapper/");
    let mut command = cryptsetup(&["open", "--type=luks2", "--allow-discards", drive, name]);
    match helper::feed(PACKAGE, &mut command, passphrase.as_bytes())? {
        output if output.status.code() == Some(WRONG_PASSPHRASE) => Ok(false),
        output => novacron_process::stdout(output).map(|_| true),
    }
}

fn cryptsetup(args: &[&str]) -> Command {
    let mut command = Command::new("cryptsetup");
    command.arg("--key-file=-").args(args);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_drives_with_the_groups_label_are_unlocked() {
        let uuid = "0191e7a0-0000-4000-8000-3f2a9c01b7de";
        let rows = ["sda disk", "sdb1 part", "zd16 disk", "drbd21000 disk", "mapper/vg-guest lvm"];
        let table = rows.map(|it| format!("/dev/{it} crypto_LUKS novacron.vg {uuid}\n")).concat()
            + &format!("/dev/sdc disk crypto_LUKS novacron.other {uuid}\n/dev/sdd disk   \n");
        let found = LuksDrives::of(&"vg".parse().unwrap()).parse(&table);
        assert_eq!(found, [("/dev/sda".to_owned(), format!("{UNLOCKED}{uuid}"))]);
    }
}
