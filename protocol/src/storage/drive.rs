//! A host's physical drives, and the RAID arrays and thin pools on them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::Display;
use utoipa::ToSchema;

use super::pool::PoolBackend;
use crate::limits::{DRIVE_FAULT_LEN_MAX, POOL_DRIVES_MAX};
use crate::{ByteCount, Name};

/// Time after which a host stops waiting for a drive.
pub const DRIVE_TIMEOUT: Duration = Duration::from_secs(25);
/// Time after which a host stops waiting for [`FormatDrives`].
pub const FORMAT_TIMEOUT: Duration = Duration::from_secs(600);
/// Use of a thin pool's data or metadata, in percent, from which it counts as filling.
const FILLING_PERCENT: u64 = 80;
/// The same for a pool that counts as full.
const FULL_PERCENT: u64 = 95;

/// The result of one check of a host's storage hardware.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostDrives {
    pub drives: Vec<Drive>,
    /// The software RAID arrays of md and LVM, the pools of ZFS, and the multipath devices.
    pub arrays: Vec<RaidArray>,
    /// The active thin pools of LVM, and the pools of ZFS.
    pub thin_pools: Vec<ThinPool>,
    /// Why some of the above may be missing.
    pub errors: Vec<String>,
}

crate::impl_tagged!(HostDrives);

/// A whole drive, or a LUN that the host sees as one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Drive {
    /// The kernel's name, such as `sda`. It can change at each boot.
    pub name: String,
    pub model: Option<String>,
    pub serial: Option<String>,
    /// Such as `sata`, `nvme` or `iscsi`.
    pub transport: Option<String>,
    pub size: ByteCount,
    pub smart: SmartReport,
    /// The mount points, arrays and logical volumes on the drive.
    pub used_by: Vec<String>,
    /// The partition tables, file systems and other formats that are recognised on the drive and
    /// its partitions, such as `gpt` or `LVM2_member`. `null` if the drive could not be read.
    pub signatures: Option<Vec<String>>,
}

/// What a drive reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SmartReport {
    pub health: DriveHealth,
    /// The reason, unless the health is `good`.
    pub detail: Option<String>,
    pub temperature_celsius: Option<i16>,
    /// The used part of an SSD's rated endurance. It can exceed 100.
    pub wear_percent: Option<u16>,
    pub power_on_hours: Option<u32>,
}

/// The health of a drive according to SMART.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Display, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum DriveHealth {
    Good,
    /// The drive passes its own assessment, but has lost data or is worn out.
    Warning,
    /// The drive fails its own assessment, or does not respond.
    Failing,
    /// The drive has spun down, and was not woken.
    Standby,
    /// The drive has no SMART, or the host cannot read it.
    #[default]
    Unknown,
}

/// A software RAID array.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RaidArray {
    /// Such as `md0`, or `vg-root` for the logical volume `vg/root`.
    pub name: String,
    /// Such as `raid1` or `zfs`; `null` if the array has not started.
    pub level: Option<String>,
    pub state: ArrayState,
}

/// Whether a RAID array has all of its drives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ArrayState {
    Healthy,
    /// A drive is missing or has failed.
    Degraded,
    /// The array is degraded, and is filling a replacement drive.
    Rebuilding,
    /// The array has too few drives to start or to go on.
    Failed,
}

/// A pool of thinly provisioned volumes. Writes stall or fail once its data or metadata is full.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ThinPool {
    /// Such as `vg-data` for the logical volume `vg/data`.
    pub name: String,
    pub data_percent: u64,
    pub metadata_percent: u64,
    pub state: ThinPoolState,
}

/// Whether a thin pool can take more writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ThinPoolState {
    Healthy,
    /// 80 % of the data or metadata is used.
    Filling,
    /// 95 % of the data or metadata is used.
    Full,
    /// The pool is read-only, or its metadata needs repair.
    Failed,
}

impl ThinPoolState {
    /// Returns the state of a working pool whose fuller part is used to `percent`.
    pub const fn of_use(percent: u64) -> Self {
        match percent {
            FULL_PERCENT.. => Self::Full,
            FILLING_PERCENT.. => Self::Filling,
            _ => Self::Healthy,
        }
    }
}

/// A request to make the storage of an LVM-thin or ZFS pool on one host, from whole drives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FormatDrives {
    pub pool: Name,
    /// The name or serial number of each drive. A SAN pool needs none. Without any, a ZFS dataset is made in
    /// the existing ZFS pool.
    #[serde(default)]
    pub drives: Vec<String>,
    /// The default is `none` for one drive, `mirror` for an even number, and otherwise `parity`.
    #[serde(default)]
    pub redundancy: Option<Redundancy>,
    /// Confirms the loss of the data on drives that have signatures. Each entry is a drive's serial
    /// number, or its name if it has none.
    #[serde(default)]
    pub erase: Vec<String>,
    /// Encrypts an LVM or ZFS pool with the host's storage key. A site that encrypts its VMs implies this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypt: bool,
    /// Adds the drives to the volume group of an existing LVM pool. They are encrypted if the pool is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub add: bool,
    /// Paths of the drives that the host offers to guests, which are refused. The control plane sets them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(ignore)]
    pub offered: Vec<String>,
}

crate::impl_tagged!(FormatDrives);

/// How a pool survives the failure of drives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display, ToSchema)]
#[derive(strum::EnumString)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Redundancy {
    /// The pool is lost with any of its drives.
    None,
    /// RAID 1 or 10. One drive of each pair may fail.
    Mirror,
    /// RAID 5 or RAID-Z1. One drive may fail.
    Parity,
    /// RAID 6 or RAID-Z2. Two drives may fail.
    DoubleParity,
}

impl FormatDrives {
    /// Returns a request without drives or options.
    pub fn new(pool: Name) -> Self {
        let (drives, redundancy, erase, encrypt, add, offered) = Default::default();
        Self { pool, drives, redundancy, erase, encrypt, add, offered }
    }

    /// Returns the redundancy with its default applied.
    pub fn redundancy(&self) -> Redundancy {
        self.redundancy.unwrap_or(match self.drives.len() {
            1 => Redundancy::None,
            count if count % 2 == 0 => Redundancy::Mirror,
            _ => Redundancy::Parity,
        })
    }

    /// Returns the first field that is invalid for a pool with `backend`, and what is wrong with it.
    pub fn first_error(&self, backend: &PoolBackend) -> Option<(&'static str, String)> {
        let (count, is_lvm) = (self.drives.len(), matches!(backend, PoolBackend::LvmThin { .. }));
        if self.add && !is_lvm {
            return Some(("add", "applies only to LVM pools".to_owned()));
        }
        if self.add && self.redundancy.is_some() {
            return Some(("redundancy", "cannot be changed by adding drives".to_owned()));
        }
        if self.encrypt && !backend.is_made_of_drives() {
            return Some(("encrypt", "applies only to LVM and ZFS pools".to_owned()));
        }
        if count == 0 && !is_lvm && self.redundancy.is_none() {
            return None;
        }
        if !(1..=POOL_DRIVES_MAX).contains(&count) {
            let text =
                format!("must have 1 to {POOL_DRIVES_MAX} entries; name each with `--drive`");
            return Some(("drives", text));
        }
        let needed = match self.redundancy() {
            Redundancy::Mirror if count % 2 == 1 => "an even number of",
            Redundancy::Parity if count < 3 => "at least 3",
            Redundancy::DoubleParity if count < 5 => "at least 5",
            _ => return None,
        };
        Some(("redundancy", format!("`{}` needs {needed} drives", self.redundancy())))
    }
}

/// A kind of problem with a host's storage hardware.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DriveFault {
    DriveFailing,
    DriveWarning,
    ArrayDegraded,
    ThinPoolFull,
    ThinPoolFilling,
    Unchecked,
}

/// A description of each kind of problem that a host has, of at most [`DRIVE_FAULT_LEN_MAX`] bytes.
pub type DriveFaults = BTreeMap<DriveFault, String>;

impl HostDrives {
    /// Describes the problems. The texts hold no readings, because each change costs a Raft entry.
    pub fn faults(&self) -> DriveFaults {
        // A path to a LUN is no drive to replace. Its multipath device reports the loss.
        let is_local = |it: &&Drive| !matches!(it.transport.as_deref(), Some("iscsi" | "fc"));
        let drives = self.drives.iter().filter(is_local).filter_map(
            |Drive { name, serial, smart, .. }| {
                let (fault, state) = match smart.health {
                    DriveHealth::Failing => (DriveFault::DriveFailing, "is failing"),
                    DriveHealth::Warning => (DriveFault::DriveWarning, "may fail"),
                    DriveHealth::Good | DriveHealth::Standby | DriveHealth::Unknown => return None,
                };
                let serial =
                    serial.as_ref().map(|it| format!(" (serial {it})")).unwrap_or_default();
                let detail = smart.detail.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
                Some((fault, format!("drive {name}{serial} {state}{detail}")))
            },
        );
        let arrays = self.arrays.iter().filter_map(|RaidArray { name, state, level }| {
            let state = match state {
                ArrayState::Healthy => return None,
                _ if level.as_deref() == Some("multipath") => {
                    let lost = if *state == ArrayState::Failed { "all paths" } else { "a path" };
                    return Some((
                        DriveFault::ArrayDegraded,
                        format!("LUN {name} has lost {lost}"),
                    ));
                }
                ArrayState::Degraded => "is degraded",
                ArrayState::Rebuilding => "is degraded and rebuilding",
                ArrayState::Failed => "has too few drives to run",
            };
            Some((DriveFault::ArrayDegraded, format!("array {name} {state}")))
        });
        let pools = self.thin_pools.iter().filter_map(|pool| {
            let space = if pool.metadata_percent > pool.data_percent { "metadata" } else { "data" };
            let used = |percent| format!("has used at least {percent} % of its {space} space");
            let (fault, state) = match pool.state {
                ThinPoolState::Healthy => return None,
                ThinPoolState::Filling => (DriveFault::ThinPoolFilling, used(FILLING_PERCENT)),
                ThinPoolState::Full => (DriveFault::ThinPoolFull, used(FULL_PERCENT)),
                ThinPoolState::Failed => {
                    (DriveFault::ThinPoolFull, "is read-only or needs repair".to_owned())
                }
            };
            Some((fault, format!("thin pool {} {state}", pool.name)))
        });
        let errors = self.errors.iter().map(|error| (DriveFault::Unchecked, error.clone()));
        let mut faults = DriveFaults::new();
        for (fault, text) in drives.chain(arrays).chain(pools).chain(errors) {
            let all = faults.entry(fault).and_modify(|all| all.push_str("; ")).or_default();
            all.push_str(&text);
            if all.len() > DRIVE_FAULT_LEN_MAX {
                all.truncate(all.floor_char_boundary(DRIVE_FAULT_LEN_MAX - "...".len()));
                all.push_str("...");
            }
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_a_format_must_suit_the_type_of_pool() {
        let [volume_group, thin_pool] = ["vg", "data"].map(|it| it.parse().unwrap());
        let backends = [
            PoolBackend::LvmThin { volume_group, thin_pool },
            PoolBackend::Zfs { dataset: "tank/vms".to_owned() },
            PoolBackend::SharedDevice { device: "/dev/disk/by-id/wwn-0x1".to_owned() },
        ];
        let invalid = |request: FormatDrives| {
            backends.each_ref().map(|it| request.first_error(it).map_or("", |(field, _)| field))
        };
        let bare = FormatDrives::new("fast".parse().unwrap());
        let one = FormatDrives { drives: vec!["sdb".to_owned()], ..bare.clone() };
        assert_eq!(invalid(bare), ["drives", "", ""]);
        assert_eq!(invalid(FormatDrives { encrypt: true, ..one.clone() }), ["", "", "encrypt"]);
        assert_eq!(invalid(FormatDrives { add: true, ..one }), ["", "add", "add"]);
    }

    #[test]
    fn faults_of_one_kind_share_a_bounded_text() {
        let drive = |health| Drive {
            name: "sda".to_owned(),
            smart: SmartReport { health, ..SmartReport::default() },
            ..Drive::default()
        };
        let mut drives = vec![drive(DriveHealth::Failing); 100];
        let (name, transport) = ("sdb".to_owned(), Some("iscsi".to_owned()));
        drives.insert(0, Drive { name, transport, ..drive(DriveHealth::Failing) });
        drives.extend([DriveHealth::Good, DriveHealth::Unknown].map(drive));
        let faults = Vec::from_iter(HostDrives { drives, ..HostDrives::default() }.faults());
        let [(DriveFault::DriveFailing, text)] = &faults[..] else { panic!("{faults:?}") };
        assert!(text.starts_with("drive sda is failing; drive sda"), "{text}");
        assert!(text.len() == DRIVE_FAULT_LEN_MAX && text.ends_with("..."), "{text}");
    }
}
