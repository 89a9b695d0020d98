//! The volume group of a SAN pool; see lvm(8).
//!
//! LVM allocates the volumes and stores their tags, but never activates one. The group has a system ID
//! that no host has, so the hosts' own LVM leaves it alone.
//!
//! A volume keeps its random name for life. Its tags say what it holds, so one atomic change of them creates,
//! renames or deletes a disk. If two volumes have the same key, the one with the higher serial number counts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::process::Command;

use novacron_protocol::ByteCount;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::lun::{BLOCK_BYTES, Lun, LunFile};
use super::request::VolumeKey;
use super::roster::{self, ROSTER_BYTES};
use crate::backend::{PoolKey, helper};

const EXTENT: ByteCount = ByteCount::mib(4);
/// Where the first extent begins, and with it the roster's volume. LVM's metadata comes before it.
pub(super) const ROSTER_START: u64 = 32 << 20;
/// Left empty at the end of the device, where a guest's data could pass for a label of md, ZFS or GPT.
const TAIL: ByteCount = ByteCount::mib(8);
pub(super) const DEVICE_MIN: ByteCount = ByteCount::mib(128);
/// The roster begins with this, followed by the UUID of the physical volume.
const MAGIC: &[u8] = b"novacron-san/1\n";
/// The tag of a volume that is deleted or not yet complete. No other volume is ever freed.
const UNUSED: &str = "unused";
const CONFIG: &str = r#"backup { archive = 0 } log { report_command_log = 0 } devices { issue_discards = 0 }
    global { system_id_source = "lvmlocal" } local { system_id = "novacron" }"#;

/// The start of a device that holds a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GroupLabel {
    /// The UUID of the physical volume.
    pub(super) id: String,
    /// Includes the checksum of LVM's metadata, so it changes when that does.
    head: Vec<u8>,
}

#[derive(Debug, Clone)]
pub(super) struct VolumeGroup {
    label: GroupLabel,
    name: String,
    pub(super) size: ByteCount,
    pub(super) free: ByteCount,
    pub(super) volumes: BTreeMap<String, SanVolume>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SanVolume {
    pub(super) name: String,
    /// The offset on the device and the length of each piece, in bytes, by its offset in the volume.
    pub(super) pieces: BTreeMap<u64, (u64, u64)>,
    tags: BTreeSet<String>,
}

/// The meaning of a volume's tags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VolumeUse {
    pub(super) key: VolumeKey,
    pub(super) version: VolumeVersion,
    /// The file of the base image that a disk was filled from.
    pub(super) base: Option<String>,
}

/// Changes when a host must stop writing to a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VolumeVersion {
    /// Rises when the volume gets another key, or its guest boots. It is 0 without one.
    pub(super) serial: u64,
    /// The placement epoch of the host that claimed the disk last.
    pub(super) epoch: Option<u64>,
}

#[derive(Deserialize)]
struct PvsOutput {
    report: [PvsReport; 1],
}

#[derive(Deserialize)]
struct PvsReport {
    pvseg: Vec<BTreeMap<String, String>>,
}

impl GroupLabel {
    /// Returns `None` unless the device holds a pool. Nothing may be written to it then.
    pub(super) fn read(file: &LunFile) -> io::Result<Option<Self>> {
        let head = file.read(0, 2 * BLOCK_BYTES)?;
        let Some(id) = physical_volume_id(&head) else { return Ok(None) };
        let is_own = file.read(ROSTER_START, BLOCK_BYTES)?.starts_with(&[MAGIC, id].concat());
        let id = String::from_utf8_lossy(id).into_owned();
        Ok(is_own.then_some(Self { id, head }))
    }
}

/// LVM's label is in the second sector. It is read directly because LVM must not run without the lock.
fn physical_volume_id(head: &[u8]) -> Option<&[u8]> {
    head[512..].starts_with(b"LABELONE").then(|| &head[544..576])
}

impl SanVolume {
    pub(super) fn capacity(&self) -> ByteCount {
        ByteCount(self.pieces.values().map(|(_, len)| len).sum())
    }

    pub(super) fn is_unused(&self) -> bool {
        self.tags.contains(UNUSED)
    }

    pub(super) fn usage(&self) -> Option<VolumeUse> {
        let tag = |name| self.tags.iter().find_map(|it| it.strip_prefix(name));
        let key =
            |name| tag(name)?.split_once('/').map(|(folder, file)| PoolKey::new(folder, file));
        let key = key("disk=").map(VolumeKey::Disk).or(key("record=").map(VolumeKey::Record))?;
        let (serial, epoch) =
            (tag("serial=")?.parse().ok()?, tag("epoch=").and_then(|it| it.parse().ok()));
        Some(VolumeUse {
            key,
            version: VolumeVersion { serial, epoch },
            base: tag("base=").map(Into::into),
        })
    }

    pub(super) fn version(&self) -> VolumeVersion {
        self.usage().map(|it| it.version).unwrap_or_default()
    }

    /// Whether a host that attached the volume at `version` may still write to it.
    pub(super) fn admits(&self, version: VolumeVersion) -> bool {
        let current = self.version();
        version.serial == current.serial && version.epoch >= current.epoch
    }
}

impl VolumeUse {
    fn tags(&self) -> BTreeSet<String> {
        let (PoolKey { folder, file }, VolumeVersion { serial, epoch }) =
            (self.key.key(), self.version);
        let role = if matches!(self.key, VolumeKey::Disk(_)) { "disk" } else { "record" };
        let optional = [
            epoch.map(|it| format!("epoch={it}")),
            self.base.as_ref().map(|it| format!("base={it}")),
        ];
        let fixed = [format!("{role}={folder}/{file}"), format!("serial={serial}")];
        fixed.into_iter().chain(optional.into_iter().flatten()).collect()
    }
}

/// The methods that take the device need the pool's lock. After a change, the group must be read again.
impl VolumeGroup {
    /// Makes a pool of an empty device.
    pub(super) fn format(lun: &Lun, file: &LunFile) -> io::Result<()> {
        let size = lun.size()?;
        // The udev rules look for this name.
        let (device, name) =
            (lun.device().display().to_string(), format!("novacron-san-{}", random_name()));
        let extents = ROSTER_BYTES.div_ceil(EXTENT.0);
        let (alignment, own) =
            (format!("--dataalignment={ROSTER_START}b"), format!("{device}:0+{extents}"));
        lvm(
            lun,
            &["pvcreate", "--metadatasize=30m", &alignment, &usable_size(size), "--yes", &device],
        )?;
        lvm(
            lun,
            &["vgcreate", "--physicalextentsize=4m", "--setautoactivation=n", &name, &device],
        )?;
        create_volume(lun, &["--name=hosts", &format!("--extents={extents}"), &name, &own])?;
        roster::clear(file, ROSTER_START)?;
        let head = file.read(0, BLOCK_BYTES)?;
        let id = physical_volume_id(&head)
            .ok_or_else(|| io::Error::other("LVM has written no label"))?;
        file.flush()?;
        file.write(ROSTER_START, &[MAGIC, id].concat())?;
        file.flush()
    }

    /// Returns the group, which is `known` if no host has changed it since.
    pub(super) fn read(lun: &Lun, file: &LunFile, known: Option<Self>) -> io::Result<Self> {
        let label =
            GroupLabel::read(file)?.ok_or_else(|| io::Error::other("the pool has been erased"))?;
        if let Some(known) = known.filter(|it| it.label == label) {
            return Ok(known);
        }
        let fields = "--options=vg_name,pe_start,pv_size,pv_free,lv_name,lv_tags,seg_start,pvseg_start,pvseg_size";
        Self::parse(
            label,
            &lvm(
                lun,
                &["pvs", "--segments", "--reportformat=json", "--units=b", "--nosuffix", fields],
            )?,
        )
    }

    fn parse(label: GroupLabel, json: &str) -> io::Result<Self> {
        let PvsOutput { report: [PvsReport { pvseg: rows }] } = serde_json::from_str(json)?;
        let text =
            |row: &BTreeMap<String, String>, field| row.get(field).cloned().unwrap_or_default();
        let number = |row, field| text(row, field).parse::<u64>().map_err(io::Error::other);
        let first = rows.first().filter(|it| !text(it, "vg_name").is_empty());
        let first =
            first.ok_or_else(|| io::Error::other("LVM finds no volume group on the device"))?;
        let mut volumes = BTreeMap::<_, SanVolume>::new();
        for row in rows.iter().filter(|it| !text(it, "lv_name").is_empty()) {
            let volume = volumes.entry(text(row, "lv_name")).or_default();
            (volume.name, volume.tags) =
                (text(row, "lv_name"), text(row, "lv_tags").split(',').map(Into::into).collect());
            let start = number(row, "pe_start")? + number(row, "pvseg_start")? * EXTENT.0;
            volume
                .pieces
                .insert(number(row, "seg_start")?, (start, number(row, "pvseg_size")? * EXTENT.0));
        }
        let (size, free) =
            (ByteCount(number(first, "pv_size")?), ByteCount(number(first, "pv_free")?));
        Ok(Self { label, name: text(first, "vg_name"), size, free, volumes })
    }

    /// Returns the volume that counts for each key, and its use.
    pub(super) fn current(&self) -> BTreeMap<VolumeKey, (&SanVolume, VolumeUse)> {
        let mut all =
            Vec::from_iter(self.volumes.values().filter_map(|it| Some((it, it.usage()?))));
        all.sort_by_key(|(_, usage)| usage.version.serial);
        all.into_iter().map(|(volume, usage)| (usage.key.clone(), (volume, usage))).collect()
    }

    /// Returns the volumes that one with the same key has replaced.
    pub(super) fn replaced(&self) -> Vec<SanVolume> {
        let current = self.current();
        let is_replaced =
            |it: &&SanVolume| it.usage().is_some_and(|usage| current[&usage.key].0 != *it);
        self.volumes.values().filter(is_replaced).cloned().collect()
    }

    pub(super) fn next_serial(&self) -> u64 {
        self.volumes.values().map(|it| it.version().serial).max().unwrap_or_default() + 1
    }

    /// Adds an unused volume of at least `capacity`, and returns its name.
    pub(super) fn create(&self, lun: &Lun, capacity: ByteCount) -> io::Result<String> {
        let (name, size) = (random_name(), size_option(capacity));
        create_volume(lun, &["--name", &name, "--addtag", UNUSED, &size, &self.name]).map(|()| name)
    }

    pub(super) fn extend(
        &self,
        lun: &Lun,
        volume: &SanVolume,
        capacity: ByteCount,
    ) -> io::Result<()> {
        lvm(lun, &["lvextend", &size_option(capacity), &self.path(volume)]).map(drop)
    }

    /// Atomically gives a volume another use, or none.
    pub(super) fn assign(
        &self,
        lun: &Lun,
        volume: &SanVolume,
        usage: Option<&VolumeUse>,
    ) -> io::Result<()> {
        let new = usage.map_or_else(|| BTreeSet::from([UNUSED.to_owned()]), VolumeUse::tags);
        let added = new.difference(&volume.tags).map(|it| format!("--addtag={it}"));
        let changes = Vec::from_iter(
            added.chain(volume.tags.difference(&new).map(|it| format!("--deltag={it}"))),
        );
        let path = self.path(volume);
        let args = ["lvchange", &path].into_iter().chain(changes.iter().map(String::as_str));
        if changes.is_empty() { Ok(()) } else { lvm(lun, &Vec::from_iter(args)).map(drop) }
    }

    /// Frees the extents of `volumes`, to which no host may be able to write.
    pub(super) fn remove(&self, lun: &Lun, volumes: &[&SanVolume]) -> io::Result<()> {
        let paths = Vec::from_iter(volumes.iter().map(|it| self.path(it)));
        let args = ["lvremove", "--yes"].into_iter().chain(paths.iter().map(String::as_str));
        lvm(lun, &Vec::from_iter(args)).map(drop)
    }

    /// Takes up the new part of a device that has grown. Returns whether there is one.
    pub(super) fn follow_size(&self, lun: &Lun) -> io::Result<bool> {
        let (size, device) = (lun.size()?, lun.device().display().to_string());
        if size < ByteCount(ROSTER_START) + self.size + EXTENT + TAIL {
            return Ok(false);
        }
        lvm(lun, &["pvresize", "--yes", &usable_size(size), &device]).map(|_| true)
    }

    /// Fails unless `needed` is free, besides `spare`.
    pub(super) fn require_space(&self, needed: ByteCount, spare: ByteCount) -> io::Result<()> {
        let free = self.free.saturating_sub(spare);
        if needed <= free {
            return Ok(());
        }
        let text = format!(
            "not enough disk space: {needed} is needed, but the pool has {free} left; its trash takes space too"
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    fn path(&self, volume: &SanVolume) -> String {
        format!("{}/{}", self.name, volume.name)
    }
}

fn random_name() -> String {
    format!("{:016x}", Uuid::new_v4().as_u64_pair().1)
}

fn size_option(capacity: ByteCount) -> String {
    format!("--extents={}", capacity.0.div_ceil(EXTENT.0))
}

fn usable_size(device: ByteCount) -> String {
    format!("--setphysicalvolumesize={}b", device.saturating_sub(TAIL).0)
}

fn create_volume(lun: &Lun, args: &[&str]) -> io::Result<()> {
    let inactive =
        ["lvcreate", "--activate=n", "--zero=n", "--wipesignatures=n", "--setactivationskip=y"];
    lvm(lun, &[&inactive, args].concat()).map(drop)
}

fn lvm(lun: &Lun, args: &[&str]) -> io::Result<String> {
    let mut command = Command::new("lvm");
    command.args(args).args(["--config", CONFIG, "--devices"]).arg(lun.device());
    helper::run("lvm2", command.env("LVM_SUPPRESS_FD_WARNINGS", "1"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each row has a volume's name and tags, the piece's offset in it in MiB, and its first extent.
    fn group(rows: &[(&str, &str, u64, u64)]) -> VolumeGroup {
        let row = |(name, tags, offset, extent): &(_, _, u64, u64)| {
            json!({"vg_name": "g", "pe_start": "33554432", "pv_size": "0", "pv_free": "0", "lv_name": name, "lv_tags": tags,
                "seg_start": (offset << 20).to_string(), "pvseg_start": extent.to_string(), "pvseg_size": "1"})
        };
        let json = json!({"report": [{"pvseg": Vec::from_iter(rows.iter().map(row))}]});
        VolumeGroup::parse(GroupLabel { id: String::new(), head: Vec::new() }, &json.to_string())
            .unwrap()
    }

    #[test]
    fn interrupted_replacement_leaves_the_new_volume_with_its_pieces_in_order() {
        let new = "disk=vm/a,serial=10";
        let group = group(&[
            ("a", new, 4, 5),
            ("b", "disk=vm/a,serial=9", 0, 6),
            ("", "", 0, 7),
            ("a", new, 0, 8),
        ]);
        let (volume, _) = group.current()[&VolumeKey::Disk(PoolKey::new("vm", "a"))];
        assert_eq!(Vec::from_iter(volume.pieces.values().map(|(start, _)| start >> 20)), [64, 52]);
        assert_eq!((group.replaced(), group.next_serial()), (vec![group.volumes["b"].clone()], 11));
    }

    #[test]
    fn later_claim_or_another_key_ends_an_attachment() {
        let group = group(&[("a", "disk=vm/a,serial=2,epoch=5", 0, 5), ("hosts", "", 0, 0)]);
        let admits = |(serial, epoch)| group.volumes["a"].admits(VolumeVersion { serial, epoch });
        assert_eq!(
            [(2, Some(5)), (2, Some(4)), (2, None), (1, Some(5))].map(admits),
            [true, false, false, false]
        );
        assert!(!group.volumes["hosts"].is_unused());
    }
}
