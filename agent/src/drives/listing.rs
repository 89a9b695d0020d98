//! Lists the drives with lsblk(8), and finds their signatures with wipefs(8).

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use novacron_protocol::ByteCount;
use novacron_protocol::storage::drive::Drive;
use serde::Deserialize;

use super::run;

const DRIVES_MAX: usize = 512;
/// Limits the users that are named for one drive. A volume group can have thousands.
const USERS_MAX: usize = 8;
/// Devices that lsblk calls disks, although they are memory, volumes of ZFS or copies over a network.
const VIRTUAL_PREFIXES: [&str; 6] = ["drbd", "nbd", "ram", "rbd", "zd", "zram"];
/// libblkid looks for signatures within this distance of each end of a device.
const SIGNATURE_AREA: ByteCount = ByteCount::mib(5);

/// A drive whose health and signatures have not been read yet.
#[derive(Debug)]
pub(super) struct ListedDrive {
    pub(super) drive: Drive,
    /// The kernel's names of its partitions.
    pub(super) partitions: Vec<String>,
}

#[derive(Deserialize)]
struct LsblkOutput {
    blockdevices: Vec<BlockDevice>,
}

#[derive(Deserialize)]
struct BlockDevice {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    size: u64,
    model: Option<String>,
    serial: Option<String>,
    tran: Option<String>,
    /// Holds one `null` for an unmounted device in util-linux 2.38, and nothing in 2.41.
    mountpoints: Vec<Option<String>>,
    #[serde(default)]
    children: Vec<BlockDevice>,
}

pub(super) fn list() -> io::Result<Vec<ListedDrive>> {
    let columns = "--output=NAME,TYPE,SIZE,MODEL,SERIAL,TRAN,MOUNTPOINTS";
    parse(&novacron_process::stdout(run("lsblk", &["--json", "--bytes", columns])?)?)
}

fn parse(json: &str) -> io::Result<Vec<ListedDrive>> {
    let mut devices = serde_json::from_str::<LsblkOutput>(json)?.blockdevices;
    devices.retain(BlockDevice::is_drive);
    devices.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(devices.iter().take(DRIVES_MAX).map(BlockDevice::to_drive).collect())
}

impl BlockDevice {
    fn is_drive(&self) -> bool {
        let is_virtual = VIRTUAL_PREFIXES.iter().any(|prefix| self.name.starts_with(prefix));
        // An eMMC shows its boot areas as disks, and a card reader without a card has no size.
        self.kind == "disk" && self.size > 0 && !is_virtual && !self.name.contains("boot")
    }

    fn to_drive(&self) -> ListedDrive {
        let text =
            |it: &Option<String>| Some(it.as_ref()?.trim().to_owned()).filter(|it| !it.is_empty());
        let drive = Drive {
            name: self.name.clone(),
            model: text(&self.model),
            serial: text(&self.serial),
            transport: text(&self.tran),
            size: ByteCount(self.size),
            used_by: self.users().into_iter().take(USERS_MAX).cloned().collect(),
            ..Drive::default()
        };
        let partitions = self.children.iter().filter(|it| it.kind == "part");
        ListedDrive { drive, partitions: partitions.map(|it| it.name.clone()).collect() }
    }

    /// Returns the mount point of each device on this one, or else the name of the topmost device.
    fn users(&self) -> BTreeSet<&String> {
        // A sandbox of systemd adds bind mounts below the real mount point.
        let mount = self.mountpoints.iter().flatten().min_by_key(|it| it.len());
        let is_volume = !matches!(&*self.kind, "disk" | "part") && self.children.is_empty();
        let own = mount.or(is_volume.then_some(&self.name));
        own.into_iter().chain(self.children.iter().flat_map(Self::users)).collect()
    }
}

/// Returns the types of all signatures on `drive` and its `partitions`.
///
/// Unlike blkid, wipefs also finds the second GPT of a drive whose start was erased.
pub(super) fn signatures(drive: &Drive, partitions: &[String]) -> io::Result<Vec<String>> {
    let paths = [&drive.name].into_iter().chain(partitions).map(|name| format!("/dev/{name}"));
    let paths = Vec::from_iter(paths);
    let mut args = vec!["--no-act", "--noheadings", "--output=TYPE"];
    args.extend(paths.iter().map(String::as_str));
    let listed = novacron_process::stdout(run("wipefs", &args)?)?;
    let types = BTreeSet::from_iter(listed.split_whitespace().map(str::to_owned));
    if types.is_empty() {
        // wipefs 2.41 also succeeds with an empty list if it cannot read the drive.
        let (file, len) = (File::open(&paths[0])?, SIGNATURE_AREA.min(drive.size).0);
        let mut buffer = vec![0; len as usize];
        file.read_exact_at(&mut buffer, 0)?;
        file.read_exact_at(&mut buffer, drive.size.0 - len)?;
    }
    Ok(Vec::from_iter(types))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn device(name: &str, kind: &str, mountpoints: Value, children: &[Value]) -> Value {
        json!({"name": name, "type": kind, "size": 512, "model": "SSD 1  ", "serial": " ",
            "tran": null, "mountpoints": mountpoints, "children": children})
    }

    #[test]
    fn drives_are_listed_with_what_is_on_top_of_them() {
        let root = device("vg-root", "lvm", json!(["/usr", "/", "/etc"]), &[]);
        let unmounted = device("vg-guest", "lvm", json!([null]), &[]);
        let array = device("md0", "raid1", json!([]), &[root, unmounted]);
        let partitions = [
            device("sda1", "part", json!([null]), &[]),
            device("sda2", "part", json!([]), &[array]),
        ];
        let mut all = vec![device("sda", "disk", json!([]), &partitions)];
        all.extend(["zram0", "zd16", "mmcblk0boot0"].map(|it| device(it, "disk", json!([]), &[])));
        all.push(device("sr0", "rom", json!([]), &[]));

        let listed = parse(&json!({ "blockdevices": all }).to_string()).unwrap();
        let [ListedDrive { drive, partitions }] = &listed[..] else { panic!("{listed:?}") };
        assert_eq!(drive.used_by, ["/", "vg-guest"]);
        assert_eq!((drive.model.as_deref(), drive.serial.as_deref()), (Some("SSD 1"), None));
        assert_eq!(partitions, &["sda1", "sda2"]);
    }
}
