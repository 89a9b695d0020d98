//! LVM thin pools; see lvmthin(7).
//!
//! The volume `NAME` is the logical volume `THIN_POOL.NAME`, and its labels are tags. LVM never activates
//! it by itself, because an initramfs lacks the udev rules that hide a guest's content.

use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use novacron_protocol::storage::drive::Redundancy;
use novacron_protocol::{ByteCount, LocalName};
use serde::Deserialize;

use super::engine::{self, Labels, PoolPassphrase, ThinEngine, ThinListing, ThinStep, ThinVolume};
use super::luks::{LuksDrives, UNLOCKED};
use super::naming::SUCCESSOR;
use crate::backend::{guest_drives, helper};
use crate::files;

const TAG: &str = "novacron:";
const OWNER_TAG: &str = "novacron:host=";
const FIELDS: &str = "--options=vg_name,lv_name,segtype,lv_size,pool_lv,data_percent,\
    metadata_percent,zero,lv_active_locally,lv_tags";
/// Use of the metadata, in percent, from which the pool counts as full. Running out can damage it.
const METADATA_FULL_PERCENT: f64 = 95.0;
/// The kernel can use just under 16 GiB.
const METADATA_MAX: ByteCount = ByteCount::gib(15);
const METADATA_MIN: ByteCount = ByteCount::mib(8);
/// The default of 1 MiB describes fewer than a thousand volumes.
const METADATA_SIZE: &str = "--metadatasize=16m";

/// The patterns of `devices/filter` in lvm.conf(5), separated by commas.
static HOST_FILTER: LazyLock<String> = LazyLock::new(|| {
    // This fails if the setting has its default.
    let setting =
        run(Command::new("lvm").args(["lvmconfig", "devices/filter"])).unwrap_or_default();
    let patterns = setting.trim().trim_start_matches("filter=").trim_matches(['[', ']']);
    // A device is accepted if any of its names is, and also if none matches.
    patterns.trim_end_matches(r#""a|.*|""#).trim_end_matches(',').to_owned()
});

#[derive(Debug)]
pub(super) struct Lvm {
    pub(super) group: LocalName,
    pub(super) pool: LocalName,
}

#[derive(Deserialize)]
struct LvsOutput {
    report: [LvsReport; 1],
}

#[derive(Deserialize)]
struct LvsReport {
    lv: Vec<LogicalVolume>,
}

/// A row of `lvs`. A value that does not apply is empty.
#[derive(Deserialize)]
struct LogicalVolume {
    vg_name: String,
    lv_name: String,
    segtype: String,
    lv_size: String,
    pool_lv: String,
    data_percent: String,
    metadata_percent: String,
    zero: String,
    lv_active_locally: String,
    lv_tags: String,
}

impl LogicalVolume {
    /// Returns the size, and how much of it is used.
    fn space(&self) -> io::Result<(ByteCount, ByteCount)> {
        let size: u64 = self.lv_size.parse().map_err(io::Error::other)?;
        let share = self.data_percent.parse::<f64>().unwrap_or_default() / 100.0;
        Ok((ByteCount(size), ByteCount((size as f64 * share) as u64)))
    }
}

impl Lvm {
    fn path(&self, name: &str) -> String {
        format!("{}/{}.{name}", self.group, self.pool)
    }

    fn pool_path(&self) -> String {
        format!("{}/{}", self.group, self.pool)
    }

    fn parse(&self, json: &str) -> io::Result<ThinListing> {
        let LvsOutput { report: [LvsReport { lv: mut all }] } = serde_json::from_str(json)?;
        all.retain(|it| it.vg_name == self.group.as_str());
        let (path, prefix) = (self.pool_path(), format!("{}.", self.pool));
        let pool =
            all.iter().find(|it| it.lv_name == self.pool.as_str() && it.segtype == "thin-pool");
        let pool = pool.ok_or_else(|| io::Error::other(format!("there is no thin pool {path}")))?;
        if pool.zero != "1" {
            return Err(io::Error::other(format!(
                "{path} would show guests the old data of others; run: lvchange --zero y {path}"
            )));
        }
        let (size, used) = pool.space()?;
        let is_full =
            pool.metadata_percent.parse().is_ok_and(|it: f64| it >= METADATA_FULL_PERCENT);
        let is_active = !pool.data_percent.is_empty();
        let mut listing = ThinListing {
            owner: pool
                .lv_tags
                .split(',')
                .find_map(|it| it.strip_prefix(OWNER_TAG))
                .map(Into::into),
            is_active,
            used,
            free: if is_full || !is_active { ByteCount::ZERO } else { size.saturating_sub(used) },
            ..ThinListing::default()
        };
        let own =
            |name: &str| name.strip_prefix(&prefix).filter(|it| engine::is_own(it)).map(Into::into);
        for found in all.iter().filter(|it| it.pool_lv == pool.lv_name) {
            let Some(name) = own(&found.lv_name) else {
                listing.used = listing.used.saturating_sub(found.space()?.1);
                continue;
            };
            let labels = found.lv_tags.split(',').filter_map(|it| it.strip_prefix(TAG));
            let ((size, used), labels) = (found.space()?, labels.map(Into::into).collect());
            let is_active = found.lv_active_locally == "1";
            listing.volumes.insert(name, ThinVolume { size, used, labels, is_active });
        }
        Ok(listing)
    }

    /// Lists the volumes under the names that LVM has for them.
    fn list_volumes(&self) -> io::Result<ThinListing> {
        let format = ["lvs", "--reportformat=json", "--binary", "--units=b", "--nosuffix", FIELDS];
        let json = run(lvm(&format).arg(self.group.as_str()))
            .map_err(|error| LuksDrives::of(&self.group).check_unlocked().err().unwrap_or(error))?;
        self.parse(&json)
    }

    /// Returns the volumes whose successor cannot be renamed yet, because LVM 2.03.16 refuses that while a drive
    /// is missing. Until the group is repaired, the successor is listed and linked under the volume's name.
    fn awaiting_rename(&self, listing: &ThinListing) -> io::Result<Vec<String>> {
        let replaced = listing.volumes.keys().filter_map(|it| it.strip_suffix(SUCCESSOR));
        let gone = replaced.filter(|it| !listing.volumes.contains_key(*it));
        let mut gone = Vec::from_iter(gone.map(str::to_owned));
        let count = ["vgs", "--noheadings", "--options=vg_missing_pv_count", self.group.as_str()];
        if !gone.is_empty() && run(&mut lvm(&count))?.trim() == "0" {
            gone.clear();
        }
        Ok(gone)
    }

    /// Activates the pool and the volumes `names`.
    fn activate(&self, names: &[String]) -> io::Result<()> {
        let awaiting = self.awaiting_rename(&self.list_volumes()?)?;
        let own_name = |name: &String| match awaiting.contains(name) {
            true => format!("{name}{SUCCESSOR}"),
            false => name.clone(),
        };
        let activate = |mode| {
            let mut command = lvm(&["lvchange", "--activate=y", "--ignoreactivationskip", mode]);
            run(command.arg(self.pool_path()).args(names.iter().map(|it| self.path(&own_name(it)))))
        };
        // LVM's mode `degraded` refuses a thin pool on a degraded array, however many drives remain.
        activate("--activationmode=degraded").or_else(|error| {
            let fields =
                ["lvs", "--all", "--noheadings", "--options=lv_name,segtype,lv_health_status"];
            match self.is_only_degraded(&run(lvm(&fields).arg(self.group.as_str()))?) {
                true => activate("--activationmode=partial"),
                false => Err(error),
            }
        })?;
        names.iter().filter(|it| awaiting.contains(it)).try_for_each(|name| {
            let link = self.device(name);
            files::remove(Path::new(&link))?;
            symlink(self.device(&own_name(name)), link)
        })
    }

    /// Whether the pool lacks drives, but its arrays still have all data. Each line of `table` has the
    /// name, the segment type and the health of a logical volume.
    fn is_only_degraded(&self, table: &str) -> bool {
        let rows =
            Vec::from_iter(table.lines().map(|line| Vec::from_iter(line.split_whitespace())));
        let is_partial = |row: &&Vec<&str>| row.get(2) == Some(&"partial");
        let is_covered = |array: &Vec<&str>| {
            let prefix = format!("{}_rimage_", array[0].trim_end_matches(']'));
            let images =
                rows.iter().filter(|row| row.first().is_some_and(|it| it.starts_with(&prefix)));
            let spare = match array[1] {
                "raid1" => images.clone().count().saturating_sub(1),
                kind if kind.starts_with("raid6") => 2,
                kind if kind.starts_with("raid5") || kind == "raid10" => 1,
                _ => 0,
            };
            (1..=spare).contains(&images.filter(is_partial).count())
        };
        let parts = ["tdata", "tmeta"].map(|part| format!("[{}_{part}]", self.pool));
        let mut damaged = rows
            .iter()
            .filter(is_partial)
            .filter(|row| parts.contains(&row[0].to_owned()))
            .peekable();
        damaged.peek().is_some() && damaged.all(is_covered)
    }

    /// Returns the command that makes the volume `name`, without its source.
    fn creation(&self, name: &str, labels: &Labels, is_active: bool) -> Command {
        let mut command = lvm(&["lvcreate", "--setactivationskip=y"]);
        command.arg(format!("--name={}.{name}", self.pool));
        command.args(tags("--addtag", labels)).args(is_active.then_some("--ignoreactivationskip"));
        command
    }

    fn is_encrypted(&self) -> io::Result<bool> {
        let list =
            || run(&mut lvm(&["vgs", "--noheadings", "--options=pv_name", self.group.as_str()]));
        Ok(LuksDrives::is_any_unlocked()
            && list()?.split_whitespace().all(|it| it.starts_with(UNLOCKED) || it == "[unknown]"))
    }

    /// Runs `add` with the physical volumes for `drives`. If that fails, the drives are empty again.
    fn with_physical_volumes(
        &self,
        drives: &[(String, ByteCount)],
        passphrase: Option<&PoolPassphrase>,
        add: impl FnOnce(&[String]) -> io::Result<()>,
    ) -> io::Result<()> {
        let (luks, mut volumes) = (LuksDrives::of(&self.group), Vec::new());
        let prepared = drives.iter().try_for_each(|(drive, _)| {
            volumes.push(passphrase.map_or(Ok(drive.clone()), |it| luks.format(drive, it))?);
            Ok(())
        });
        prepared.and_then(|()| add(&volumes)).inspect_err(|_| {
            // Each command refuses a device that a volume group has after all.
            for volume in &volumes {
                let is_free = run(&mut lvm(&["pvcreate", volume])).is_ok()
                    && run(&mut lvm(&["pvremove", volume])).is_ok();
                if is_free && passphrase.is_some() {
                    let _ = helper::dmsetup(&["remove", "--retry", volume]);
                }
            }
            for (drive, _) in drives.iter().filter(|_| passphrase.is_some()) {
                let _ = helper::run("util-linux", Command::new("wipefs").args(["--all", drive]));
            }
        })
    }

    fn make_pool(&self, drives: &[(String, ByteCount)], redundancy: Redundancy) -> io::Result<()> {
        let (group, count) = (self.group.as_str(), drives.len());
        // Metadata is written in small pieces, which is slow with parity.
        let (metadata_layout, data_layout) = match redundancy {
            Redundancy::None => ("--type=linear", "--type=linear".to_owned()),
            Redundancy::Mirror if count == 2 => ("--type=raid1", "--type=raid1".to_owned()),
            Redundancy::Mirror => {
                ("--type=raid1", format!("--type=raid10 --stripes={}", count / 2))
            }
            Redundancy::Parity => ("--type=raid1", format!("--type=raid5 --stripes={}", count - 1)),
            Redundancy::DoubleParity => {
                ("--type=raid1 --mirrors=2", format!("--type=raid6 --stripes={}", count - 2))
            }
        };
        let smallest = drives.iter().map(|(_, size)| *size).min().unwrap_or_default();
        let metadata_mib = ByteCount(smallest.0 / 100).clamp(METADATA_MIN, METADATA_MAX).0 >> 20;
        let metadata = format!("{}.metadata", self.pool);
        let create = |name: &str, size: &str, layout: &str| {
            run(lvm(&["lvcreate", "--yes", "--name", name, size, group]).args(layout.split(' ')))
        };
        create(&metadata, &format!("--size={metadata_mib}m"), metadata_layout)?;
        // The rest holds the spare metadata that a repair needs, and lets the metadata grow.
        create(self.pool.as_str(), "--extents=96%FREE", &data_layout)?;
        let metadata = format!("--poolmetadata={group}/{metadata}");
        run(&mut lvm(&[
            "lvconvert",
            "--yes",
            "--type=thin-pool",
            "--zero=y",
            &metadata,
            &self.pool_path(),
        ]))?;
        // QEMU pauses a guest whose write fails. One whose write hangs would time out instead.
        run(&mut lvm(&["lvchange", "--errorwhenfull=y", &self.pool_path()])).map(drop)
    }
}

impl ThinEngine for Lvm {
    fn device(&self, name: &str) -> String {
        format!("/dev/{}", self.path(name))
    }

    fn release_command(&self, owner: &str) -> String {
        format!("lvchange --deltag {OWNER_TAG}{owner} {}", self.pool_path())
    }

    fn unlock(&self, passphrases: &[PoolPassphrase]) -> io::Result<()> {
        LuksDrives::of(&self.group).unlock(passphrases)
    }

    fn list(&self) -> io::Result<ThinListing> {
        let mut listing = self.list_volumes()?;
        for name in self.awaiting_rename(&listing)? {
            if let Some(mut volume) = listing.volumes.remove(&format!("{name}{SUCCESSOR}")) {
                volume.is_active &= Path::new(&self.device(&name)).exists();
                listing.volumes.insert(name, volume);
            }
        }
        Ok(ThinListing { is_encrypted: self.is_encrypted()?, ..listing })
    }

    fn apply(&self, step: &ThinStep) -> io::Result<()> {
        let bytes = |size: &ByteCount| format!("{}b", size.round_up(ByteCount::SECTOR).0);
        match step {
            ThinStep::Create { name, size, labels } => {
                let source = ["--thinpool", &self.pool_path(), "--virtualsize", &bytes(size)];
                run(self.creation(name, labels, true).args(source))
            }
            ThinStep::Clone { from, name, labels, is_active } => {
                run(self.creation(name, labels, *is_active).args(["--snapshot", &self.path(from)]))
            }
            ThinStep::Relabel { name, old, new } => run(lvm(&["lvchange", &self.path(name)])
                .args(tags("--addtag", &(new - old)))
                .args(tags("--deltag", &(old - new)))),
            ThinStep::Rename { from, to } => {
                run(&mut lvm(&["lvrename", &self.path(from), &self.path(to)]))
            }
            ThinStep::Grow { name, size } => {
                run(&mut lvm(&["lvextend", "--size", &bytes(size), &self.path(name)]))
            }
            ThinStep::Remove(name) => run(&mut lvm(&["lvremove", "--yes", &self.path(name)])),
            ThinStep::Activate(names) => return self.activate(names),
            ThinStep::Drbd { .. } => Err(io::ErrorKind::Unsupported.into()),
            ThinStep::SetOwner(owner) => {
                let tag = format!("--addtag={OWNER_TAG}{owner}");
                run(&mut lvm(&["lvchange", &tag, &self.pool_path()]))
            }
        }
        .map(drop)
    }

    fn check_can_format(&self, passphrases: &[PoolPassphrase]) -> io::Result<()> {
        self.unlock(passphrases)?;
        let groups = run(&mut lvm(&["vgs", "--noheadings", "--options=vg_name"]))?;
        if groups.split_whitespace().any(|name| name == self.group.as_str()) {
            return Err(io::Error::other(format!(
                "the volume group {} exists already",
                self.group
            )));
        }
        let luks = LuksDrives::of(&self.group);
        luks.check_unlocked().map_err(|error| {
            io::Error::other(format!("{error}. To give its data up, run `wipefs --all` on it"))
        })?;
        // An earlier attempt may have been cut short.
        luks.lock()?;
        helper::load_module("dm_thin_pool", &[], "boot the distribution's kernel")
    }

    fn format(
        &self,
        drives: &[(String, ByteCount)],
        redundancy: Redundancy,
        passphrase: Option<&PoolPassphrase>,
    ) -> io::Result<()> {
        let group = self.group.as_str();
        self.with_physical_volumes(drives, passphrase, |volumes| {
            run(lvm(&["vgcreate", METADATA_SIZE, group]).args(volumes))?;
            self.make_pool(drives, redundancy)
                .inspect_err(|_| drop(run(&mut lvm(&["vgremove", "--force", group]))))
        })
    }

    fn add_drives(
        &self,
        make_empty: &dyn Fn() -> io::Result<Vec<(String, ByteCount)>>,
        passphrase: Option<&PoolPassphrase>,
    ) -> io::Result<()> {
        let is_encrypted = self.list()?.is_encrypted;
        if is_encrypted && passphrase.is_none() {
            return Err(io::Error::other("this host lacks its key"));
        }
        self.with_physical_volumes(&make_empty()?, passphrase.filter(|_| is_encrypted), |volumes| {
            run(lvm(&["vgextend", METADATA_SIZE, self.group.as_str()]).args(volumes)).map(drop)
        })
    }
}

fn lvm(args: &[&str]) -> Command {
    // Each change would otherwise leave a file in /etc/lvm/archive for 30 days.
    let mut config = "backup { archive = 0 }".to_owned();
    // Keeps errors out of the JSON; see findings/lvm-json-errors.sh.
    config += " log { report_command_log = 0 }";
    // LVM ignores the content of logical volumes, but not that of zvols and DRBD devices, which guests
    // control. It would also hang on one that holds its requests.
    let mut filter = r#""r|^/dev/zd|", "r|^/dev/drbd21[0-9][0-9][0-9]$|", "#.to_owned();
    for drive in guest_drives::hidden_devices().map(|it| it.display().to_string()) {
        let separator = if drive.ends_with(|c: char| c.is_ascii_digit()) { "p" } else { "" };
        filter += &format!(r#""r|^{drive}$|", "r|^{drive}{separator}[0-9]+$|", "#);
    }
    filter += &HOST_FILTER;
    config += &format!(" devices {{ filter = [ {} ] }}", filter.trim_end_matches([',', ' ']));
    let mut command = Command::new("lvm");
    command.args(args).args(["--config", &config]).env("LVM_SUPPRESS_FD_WARNINGS", "1");
    command
}

fn run(command: &mut Command) -> io::Result<String> {
    helper::run("lvm2", command)
}

fn tags(option: &str, labels: &Labels) -> Vec<String> {
    labels.iter().map(|label| format!("{option}={TAG}{label}")).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn row(name: &str, changes: Value) -> Value {
        let mut row = json!({"vg_name": "vg", "lv_name": name, "segtype": "thin", "lv_size": "1000",
            "pool_lv": "data", "data_percent": "25.00", "metadata_percent": "",
            "zero": "-1", "lv_active_locally": "1", "lv_tags": ""});
        row.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        row
    }

    fn list(zero: &str, metadata_percent: &str) -> io::Result<ThinListing> {
        let pool = json!({"segtype": "thin-pool", "pool_lv": "", "zero": zero, "metadata_percent": metadata_percent});
        let rows = [
            row("data", pool),
            row("data.novacron.a", json!({"lv_tags": "theirs,novacron:id=1"})),
            row("data.novacron.b", json!({"pool_lv": "other"})),
            row("vm-100-disk-0", json!({"data_percent": "10.00"})),
        ];
        let lvm = Lvm { group: "vg".parse().unwrap(), pool: "data".parse().unwrap() };
        lvm.parse(&json!({"report": [{"lv": rows}]}).to_string())
    }

    #[test]
    fn listing_has_only_own_volumes_and_labels() {
        let listing = list("1", "1.00").unwrap();
        assert_eq!(listing.used, ByteCount(150));
        let volumes = Vec::from_iter(listing.volumes);
        let [(name, volume)] = &volumes[..] else { panic!("{volumes:?}") };
        assert_eq!((&**name, &volume.labels), ("novacron.a", &Labels::from(["id=1".to_owned()])));
    }

    #[test]
    fn pool_that_lacks_a_drive_is_activated_only_if_no_data_is_missing() {
        let lvm = Lvm { group: "vg".parse().unwrap(), pool: "data".parse().unwrap() };
        let table = |kind: &str, second: &str| {
            format!(
                "[data_tdata] {kind} partial\n[data_tdata_rimage_0] linear partial\n\
                 [data_tdata_rimage_1] linear {second}\n[data_tdata_rimage_2] linear\n[data_tmeta] linear"
            )
        };
        assert!(
            lvm.is_only_degraded(&table("raid5", ""))
                && lvm.is_only_degraded(&table("raid1", "partial"))
        );
        assert!(!lvm.is_only_degraded(&table("raid5", "partial")));
        assert!(!lvm.is_only_degraded("[data_tdata] linear partial"));
        assert!(!lvm.is_only_degraded("[data_tdata] linear"));
    }

    #[test]
    fn pool_is_full_when_its_metadata_is() {
        assert_eq!(["94.00", "95.00"].map(|it| list("1", it).unwrap().free.0), [750, 0]);
    }

    #[test]
    fn pool_that_does_not_zero_new_blocks_is_refused() {
        assert!(list("0", "1.00").unwrap_err().to_string().ends_with("lvchange --zero y vg/data"));
    }
}
