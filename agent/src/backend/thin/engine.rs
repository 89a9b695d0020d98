//! The operations that LVM and ZFS have in common. They need root's privileges.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fmt, io};

use novacron_encryption::derive_key;
use novacron_protocol::storage::drive::Redundancy;
use novacron_protocol::storage::pool::PoolBackend;
use novacron_protocol::{ByteCount, Digest, ObjectId};
use serde::{Deserialize, Serialize};

use crate::encryption;

/// The start of the name of each of NovaCron's volumes. The udev rules look for it.
pub(super) const PREFIX: &str = "novacron.";

/// Ends the error about storage for which no passphrase fits.
pub(super) const LOCKED: &str = "is encrypted, and this host lacks its key; if the host was reinstalled, \
    let it join with a token from `novacron token create --role host --host NAME`";

/// The secret that unlocks an encrypted pool: 64 hexadecimal digits.
#[derive(Clone, Serialize, Deserialize, derive_more::Debug)]
#[debug("PoolPassphrase(..)")]
pub(super) struct PoolPassphrase(String);

impl PoolPassphrase {
    /// Returns one for each storage key of this host, newest last.
    pub(super) fn of_host() -> Vec<Self> {
        let derive = |key| derive_key(key, "novacron pool passphrase", &[]);
        encryption::storage_keys().iter().map(|it| Self(Digest(derive(it).0).to_string())).collect()
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

/// Texts that are stored with a volume. They have letters, digits and `._-/=`.
pub(super) type Labels = BTreeSet<String>;

/// The state of a pool, with NovaCron's volumes in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ThinListing {
    /// The token of the host that uses the pool.
    pub(super) owner: Option<String>,
    /// If not, the space is unknown.
    pub(super) is_active: bool,
    /// Whether all of the pool is encrypted with a [`PoolPassphrase`].
    #[serde(default)]
    pub(super) is_encrypted: bool,
    /// The space that NovaCron's volumes take together.
    pub(super) used: ByteCount,
    pub(super) free: ByteCount,
    pub(super) volumes: BTreeMap<String, ThinVolume>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ThinVolume {
    pub(super) size: ByteCount,
    /// Includes the blocks that it shares with other volumes.
    pub(super) used: ByteCount,
    pub(super) labels: Labels,
    /// Whether it has its devices.
    pub(super) is_active: bool,
}

/// An atomic and durable change. It fails if a new name is taken. Sizes are rounded up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ThinStep {
    /// Makes an active volume that reads as zeros.
    Create {
        name: String,
        size: ByteCount,
        labels: Labels,
    },
    /// Makes a volume that shares the blocks of `from`, which may be in use.
    Clone {
        from: String,
        name: String,
        labels: Labels,
        is_active: bool,
    },
    Relabel {
        name: String,
        old: Labels,
        new: Labels,
    },
    /// Renames an active volume.
    Rename {
        from: String,
        to: String,
    },
    Grow {
        name: String,
        size: ByteCount,
    },
    /// Removes a volume, even if it has clones. Fails if it is open.
    Remove(String),
    /// Activates the pool and these volumes.
    Activate(Vec<String>),
    SetOwner(String),
    /// Changes the DRBD resource on the volume `name`. No engine gets this step.
    Drbd {
        name: String,
        pair: ObjectId,
        step: DrbdStep,
    },
}

/// A change to the devices of a DRBD resource. Each is idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DrbdStep {
    /// Writes new metadata, by which the copy is inconsistent.
    Initialize,
    /// Brings the resource up as a secondary, or attaches its disk again after a failure.
    Attach { is_replica: bool },
    /// Fails unless the metadata of a detached disk says that it went on without the other copy.
    CheckWentOnAlone,
    /// Makes the copy writable. With `force`, even an inconsistent one counts as current.
    Promote { force: bool },
    /// Leads the guest's device through DRBD.
    Open,
    /// Removes the guest's device, and makes the copy a secondary.
    Demote,
    /// Follows the size of the volume. A primary that has grown must connect again.
    Resize,
    /// Removes the resource. A guest's device then leads straight to the volume.
    Down,
}

impl ThinStep {
    /// Whether the step names only NovaCron's volumes, and has no text that a program could misread.
    pub(super) fn is_valid(&self) -> bool {
        let (names, labels): (Vec<_>, Vec<_>) = match self {
            Self::Create { name, labels, .. } => (vec![name], labels.iter().collect()),
            Self::Clone { from, name, labels, .. } => (vec![from, name], labels.iter().collect()),
            Self::Relabel { name, old, new } => (vec![name], old.iter().chain(new).collect()),
            Self::Rename { from, to } => (vec![from, to], Vec::new()),
            Self::Grow { name, .. } | Self::Drbd { name, .. } | Self::Remove(name) => {
                (vec![name], Vec::new())
            }
            Self::Activate(names) => (names.iter().collect(), Vec::new()),
            Self::SetOwner(owner) => (Vec::new(), vec![owner]),
        };
        names.into_iter().all(|it| is_own(it)) && labels.into_iter().all(|it| is_plain(it, "._-/="))
    }
}

/// LVM or ZFS, for one pool. The methods that return a result block.
pub(super) trait ThinEngine: fmt::Debug + Send + Sync {
    /// Returns the path of the device of the volume `name`.
    fn device(&self, name: &str) -> String;

    /// Returns the shell command that undoes [`ThinStep::SetOwner`].
    fn release_command(&self, owner: &str) -> String;

    /// Unlocks the pool if it is encrypted, and one of `passphrases` fits. Idempotent.
    fn unlock(&self, passphrases: &[PoolPassphrase]) -> io::Result<()>;

    /// Changes nothing. Fails if the pool is missing, locked or unsuitable.
    fn list(&self) -> io::Result<ThinListing>;

    /// Returns once the devices show the result.
    fn apply(&self, step: &ThinStep) -> io::Result<()>;

    /// Fails unless the host has the software for [`Self::format`], and nothing has the pool's name.
    fn check_can_format(&self, passphrases: &[PoolPassphrase]) -> io::Result<()>;

    /// Makes the pool from empty drives, each with its path and size.
    fn format(
        &self,
        drives: &[(String, ByteCount)],
        redundancy: Redundancy,
        passphrase: Option<&PoolPassphrase>,
    ) -> io::Result<()>;

    /// Makes the pool in the space of one that the host has already.
    fn format_within(&self, _passphrase: Option<&PoolPassphrase>) -> io::Result<()> {
        Err(io::Error::other("it needs drives"))
    }

    /// Adds the drives that `make_empty` returns to the existing pool. It is called only if that is possible.
    fn add_drives(
        &self,
        _make_empty: &dyn Fn() -> io::Result<Vec<(String, ByteCount)>>,
        _passphrase: Option<&PoolPassphrase>,
    ) -> io::Result<()> {
        Err(io::Error::other("use `zpool add` or `zpool replace` for ZFS"))
    }
}

/// Whether `name` is that of one of NovaCron's volumes.
pub(super) fn is_own(name: &str) -> bool {
    name.starts_with(PREFIX) && is_plain(name, ".")
}

fn is_plain(text: &str, others: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

/// Returns the pool and name of the volume whose device is `path`. See [`ThinEngine::device`].
pub(super) fn parse_device(path: &Path) -> Option<(PoolBackend, String)> {
    let (dir, file) = path.to_str()?.strip_prefix("/dev/")?.rsplit_once('/')?;
    let (location, name) = match dir.strip_prefix("zvol/") {
        Some(dataset) => (PoolBackend::Zfs { dataset: dataset.to_owned() }, file),
        None => {
            let (thin_pool, name) = file.split_at(file.find(&format!(".{PREFIX}"))?);
            let (volume_group, thin_pool) = (dir.parse().ok()?, thin_pool.parse().ok()?);
            (PoolBackend::LvmThin { volume_group, thin_pool }, &name[1..])
        }
    };
    is_own(name).then(|| (location, name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_cannot_reach_a_foreign_volume() {
        assert!(ThinStep::Remove("novacron.a.disk.1".to_owned()).is_valid());
        for name in ["root", "", "--all", "novacron.a/../root", "novacron.a@b", "novacron.a%"] {
            assert!(!ThinStep::Remove(name.to_owned()).is_valid(), "{name}");
        }
    }
}
