//! Devices that a host offers to projects by name.
//!
//! An admin adds a [`NamedDevice`] to the host's spec. A VM that requests the name is placed on such a
//! host, and assigned the [`DeviceSource`] that the name has there.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::usb::{UsbDevice, UsbSelector};
use crate::Name;
use crate::limits::DEVICE_PATH_LEN_MAX;

/// The names that Linux gives to serial ports. Other terminals are the host's consoles.
const SERIAL_PORTS: [&str; 6] = [
    "/dev/ttyS",
    "/dev/ttyUSB",
    "/dev/ttyACM",
    "/dev/ttyAMA",
    "/dev/serial/by-id/",
    "/dev/serial/by-path/",
];
/// Links in `/dev/disk/by-id` that lead to a volume or array, and not to a drive.
const VOLUME_IDS: [&str; 3] = ["dm-", "lvm-", "md-"];
/// A guest is root in its folder, which therefore cannot be one of the system's.
const FOLDER_ROOTS: [&str; 3] = ["/srv/", "/mnt/", "/media/"];

/// A device that a host offers to VMs. It need not be present.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NamedDevice {
    /// The name that VMs request. A VM can fail over to the hosts that have this name.
    pub name: Name,
    pub source: DeviceSource,
    /// The projects whose VMs may use the device: at least one.
    pub projects: Vec<Name>,
}

/// Which devices a host has at the moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceReport {
    /// The USB devices that are plugged in, sorted by port.
    pub usb: Vec<UsbDevice>,
    /// The paths of the offered drives and serial ports that do not exist.
    pub missing: Vec<String>,
}

/// What a device's name means on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[derive(utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeviceSource {
    /// A USB device. The guest has it whenever it is plugged in.
    #[display("USB {_0}")]
    Usb(UsbSelector),
    /// A serial port, such as `/dev/ttyS0` or a link in `/dev/serial/by-id`.
    #[display("serial port {_0}")]
    SerialPort(String),
    /// A whole drive, by its link in `/dev/disk/by-id`.
    #[display("drive {_0}")]
    Drive(String),
    /// A directory below `/srv`, `/mnt` or `/media`, which guests mount with virtiofs.
    #[display("folder {_0}")]
    Folder(String),
}

impl DeviceSource {
    pub const fn usb(&self) -> Option<&UsbSelector> {
        match self {
            Self::Usb(selector) => Some(selector),
            _ => None,
        }
    }

    /// Returns the path, if it is a drive.
    pub fn drive(&self) -> Option<&str> {
        match self {
            Self::Drive(path) => Some(path),
            _ => None,
        }
    }

    /// Returns the path in `/dev`, if it is a drive or a serial port.
    pub fn device_file(&self) -> Option<&str> {
        match self {
            Self::Drive(path) | Self::SerialPort(path) => Some(path),
            _ => None,
        }
    }

    /// Whether several VMs can have it at once.
    pub const fn is_shared(&self) -> bool {
        matches!(self, Self::Folder(_))
    }

    /// Whether it is a folder that is inside `dir`, or contains it.
    pub fn exposes(&self, dir: &Path) -> bool {
        matches!(self, Self::Folder(own) if dir.starts_with(own) || Path::new(own).starts_with(dir))
    }

    /// Whether a guest could reach the same thing through both.
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Usb(a), Self::Usb(b)) => a.overlaps(b),
            (_, Self::Folder(dir)) => self.exposes(Path::new(dir)),
            _ => self == other,
        }
    }

    /// Returns what an invalid source needs, such as "an ID or a port".
    pub fn requirement(&self) -> Option<&'static str> {
        let is_below = |path: &str, roots: &[&str]| {
            is_normal_path(path) && roots.iter().any(|root| path.starts_with(root))
        };
        let (is_valid, needed) = match self {
            Self::Usb(selector) => (selector.is_complete(), "an ID or a port"),
            Self::SerialPort(path) => (
                is_below(path, &SERIAL_PORTS),
                "a path such as /dev/ttyS0 or /dev/serial/by-id/NAME",
            ),
            Self::Drive(path) => (
                is_normal_path(path)
                    && path.strip_prefix("/dev/disk/by-id/").is_some_and(is_drive_id),
                "the link of a whole drive in /dev/disk/by-id",
            ),
            Self::Folder(path) => {
                (is_below(path, &FOLDER_ROOTS), "a path below /srv, /mnt or /media")
            }
        };
        (!is_valid).then_some(needed)
    }
}

fn is_normal_path(path: &str) -> bool {
    path.len() <= DEVICE_PATH_LEN_MAX
        && path.chars().all(|c| c.is_ascii_alphanumeric() || "/._-:+=@#".contains(c))
        && path.split('/').skip(1).all(|part| !matches!(part, "" | "." | ".."))
}

fn is_drive_id(id: &str) -> bool {
    let is_partition = id.trim_end_matches(|c: char| c.is_ascii_digit()).ends_with("-part");
    !is_partition && !id.contains('/') && !VOLUME_IDS.iter().any(|it| id.starts_with(it))
}

#[cfg(test)]
mod tests {
    use super::DeviceSource::{Drive, Folder, SerialPort};
    use super::*;

    #[test]
    fn source_reaches_nothing_of_the_system() {
        let check = |kind: fn(String) -> DeviceSource, valid: &str, invalid: &str| {
            for path in valid.split(' ').chain(invalid.split(' ')) {
                let is_valid = valid.split(' ').any(|it| it == path);
                assert_eq!(kind(path.to_owned()).requirement().is_none(), is_valid, "{path}");
            }
        };
        check(SerialPort, "/dev/ttyS1 /dev/serial/by-path/pci-0:1.0", "/dev/tty1 /dev/ttyS/../sda");
        check(Folder, "/srv/a /mnt/a/b", "/ /etc /srv /srv/ /srv/../etc /srv//a srv/a /srvx/a");
        check(
            Drive,
            "/dev/disk/by-id/wwn-0x5000c5",
            "/dev/sda /dev/disk/by-id/ata-A-part1 /dev/disk/by-id/dm-name-vg-root /dev/disk/by-id/..",
        );
    }

    #[test]
    fn folders_overlap_if_one_is_inside_the_other() {
        let overlaps = |a: &str, b: &str| Folder(a.to_owned()).overlaps(&Folder(b.to_owned()));
        assert!(overlaps("/srv/a", "/srv/a/b") && overlaps("/srv/a/b", "/srv/a"));
        assert!(!overlaps("/srv/a", "/srv/ab"));
    }
}
