//! The names and labels of volumes.
//!
//! A [`PoolKey`] can be longer than the name of a logical volume. The name therefore has a hash of the
//! key, and the label `key=FOLDER/FILE` has the key itself. The label `id=UUID` stays with a disk when it
//! is renamed or reverted, and its snapshots have it too. The label `base=NAME` keeps the image that a
//! disk came from in the pool, so that further disks share its blocks.

use novacron_protocol::{Digest, ObjectId, VmId};
use uuid::Uuid;

use super::engine::{Labels, PREFIX, ThinVolume};
use crate::backend::PoolKey;

const KEY: &str = "key=";
const ID: &str = "id=";
const BASE: &str = "base=";
const SNAPSHOT: &str = "snapshot=";
const PAIR: &str = "pair=";
const METADATA: &str = "drbd.";
const DRAFT: &str = "draft.";
/// Ending of a complete volume that is about to replace the one without this ending.
pub(super) const SUCCESSOR: &str = ".next";
/// Number of characters that a name takes from the folder, and from the file.
const HINT_LEN: usize = 12;
const HASH_LEN: usize = 16;

/// What a volume with a key holds.
#[derive(Debug, Clone, Copy)]
pub(super) enum VolumeRole {
    Disk,
    Record,
}

impl VolumeRole {
    /// Returns a name such as `novacron.3f2a9c01b7de.disk.0123456789abcdef`, with the end of the VM's id.
    pub(super) fn name(self, PoolKey { folder, file }: &PoolKey) -> String {
        let plain =
            |text: &str| String::from_iter(text.chars().filter(char::is_ascii_alphanumeric));
        let (role, stem) = match self {
            Self::Disk => ("disk", plain(file.split('.').next().unwrap_or_default())),
            Self::Record => ("record", "record".to_owned()),
        };
        let (hint, hash) = (plain(folder), hash(&format!("{role} {folder}/{file}")));
        let hint = &hint[hint.len().saturating_sub(HINT_LEN)..];
        format!("{PREFIX}{hint}.{stem:.HINT_LEN$}.{hash}")
    }

    /// Returns the labels for a new volume.
    pub(super) fn labels(self, key: &PoolKey) -> Labels {
        let id = matches!(self, Self::Disk).then(|| format!("{ID}{}", Uuid::new_v4().simple()));
        with_keys(&id.into_iter().collect(), [key])
    }

    /// Returns the key of the volume `name`, if it has this role.
    pub(super) fn key(self, name: &str, volume: &ThinVolume) -> Option<PoolKey> {
        let keys = volume.labels.iter().filter_map(|it| it.strip_prefix(KEY)?.rsplit_once('/'));
        keys.map(|(folder, file)| PoolKey::new(folder, file)).find(|key| self.name(key) == name)
    }
}

/// Returns `labels` with `keys` in place of its own.
pub(super) fn with_keys<'a>(
    labels: &Labels,
    keys: impl IntoIterator<Item = &'a PoolKey>,
) -> Labels {
    let others = labels.iter().filter(|label| !label.starts_with(KEY)).cloned();
    others.chain(keys.into_iter().map(|key| format!("{KEY}{}/{}", key.folder, key.file))).collect()
}

/// Returns `labels` with the volume `base`, or none, in place of its own base.
pub(super) fn with_base(labels: &Labels, base: Option<&str>) -> Labels {
    let others = labels.iter().filter(|label| !label.starts_with(BASE)).cloned();
    others.chain(base.map(|name| format!("{BASE}{name}"))).collect()
}

/// Returns the name of the base image's volume.
pub(super) fn base(volume: &ThinVolume) -> Option<&str> {
    volume.labels.iter().find_map(|label| label.strip_prefix(BASE))
}

/// Returns `labels` with the id of a synchronous replica's `pair`, or none, in place of its own.
pub(super) fn with_pair(labels: &Labels, pair: Option<ObjectId>) -> Labels {
    let others = labels.iter().filter(|label| !label.starts_with(PAIR)).cloned();
    others.chain(pair.map(|id| format!("{PAIR}{id}"))).collect()
}

pub(super) fn pair(volume: &ThinVolume) -> Option<ObjectId> {
    volume.labels.iter().find_map(|label| label.strip_prefix(PAIR)?.parse().ok())
}

/// Returns the name of the volume with DRBD's metadata.
pub(super) fn metadata_volume(pair: ObjectId) -> String {
    format!("{PREFIX}{METADATA}{}", pair.as_uuid().simple())
}

/// Undoes [`metadata_volume`].
pub(super) fn pair_of_metadata(name: &str) -> Option<ObjectId> {
    Uuid::try_parse(name.strip_prefix(PREFIX)?.strip_prefix(METADATA)?)
        .ok()
        .map(ObjectId::from_uuid)
}

/// Whether a guest may open the disk with `key`, because it is in the folder of a VM.
pub(super) fn is_for_guest(key: &PoolKey) -> bool {
    key.folder.parse::<VmId>().is_ok()
}

fn id(volume: &ThinVolume) -> Option<&String> {
    volume.labels.iter().find(|label| label.starts_with(ID))
}

/// Returns the name and labels of the volume for the snapshot `snapshot` of `disk`.
pub(super) fn snapshot_volume(disk: &ThinVolume, snapshot: &str) -> Option<(String, Labels)> {
    let id = id(disk)?;
    let name = format!("{PREFIX}snapshot.{}", hash(&format!("{id} {snapshot}")));
    Some((name, [id.clone(), format!("{SNAPSHOT}{snapshot}")].into()))
}

/// Returns the name of the snapshot that `volume` holds, if it is a snapshot.
pub(super) fn snapshot_name(volume: &ThinVolume) -> Option<&str> {
    volume.labels.iter().find_map(|label| label.strip_prefix(SNAPSHOT))
}

pub(super) fn is_snapshot_of(volume: &ThinVolume, disk: &ThinVolume) -> bool {
    snapshot_name(volume).is_some() && id(volume) == id(disk)
}

/// Returns a name for a volume that is being filled.
pub(super) fn new_draft() -> String {
    format!("{PREFIX}{DRAFT}{}", Uuid::new_v4().simple())
}

pub(super) fn is_draft(name: &str) -> bool {
    let id = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix(DRAFT));
    id.is_some_and(|id| Uuid::try_parse(id).is_ok())
}

fn hash(text: &str) -> String {
    Digest::of(text.as_bytes()).to_string()[..HASH_LEN].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_stable_and_short_for_any_key() {
        let vm = "0191e7a0-0000-7000-8000-3f2a9c01b7de";
        let name = VolumeRole::Disk.name(&PoolKey::new(vm, "disk.qcow2"));
        assert_eq!(name, "novacron.3f2a9c01b7de.disk.7b141b3cd5575ab4");
        let long = PoolKey::new(vm, format!("data-{}.{vm}.replaced", "a-".repeat(31)));
        let name = VolumeRole::Disk.name(&long) + SUCCESSOR;
        assert!(name.len() <= 62 && !name.contains('-'), "{name}");
    }

    #[test]
    fn interrupted_rename_leaves_the_old_key() {
        let [old, new] = ["vm", "trash"].map(|folder| PoolKey::new(folder, "disk.qcow2"));
        let labels = with_keys(&VolumeRole::Disk.labels(&old), [&old, &new]);
        let volume = ThinVolume { labels, ..ThinVolume::default() };
        for key in [old, new] {
            let name = VolumeRole::Disk.name(&key);
            assert_eq!(VolumeRole::Record.key(&name, &volume), None);
            assert_eq!(VolumeRole::Disk.key(&name, &volume), Some(key));
        }
        assert_eq!(VolumeRole::Disk.key(&new_draft(), &volume), None);
    }
}
