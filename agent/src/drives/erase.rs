//! Checks the drives for a new pool, and erases those whose data the user has given up.

use std::path::Path;
use std::{fs, io};

use novacron_protocol::ByteCount;
use novacron_protocol::storage::drive::{Drive, FormatDrives};

use super::listing::{self, ListedDrive};
use super::{run, writers};

/// Returns the path and size of each drive of `request`. Erases none unless all can be used.
pub(crate) fn make_empty(request: &FormatDrives) -> io::Result<Vec<(String, ByteCount)>> {
    let all = listing::list()?;
    empty(&choose(&all, &request.drives)?, request, &|| Ok(()))
}

/// Like [`make_empty`], for one device that need not be a whole drive, such as a multipath device.
/// `prepare` runs between the checks and the first change.
pub(crate) fn make_device_empty(
    drive: Drive,
    request: &FormatDrives,
    prepare: &dyn Fn() -> io::Result<()>,
) -> io::Result<()> {
    empty(&[&ListedDrive { drive, partitions: Vec::new() }], request, prepare).map(drop)
}

fn empty(
    chosen: &[&ListedDrive],
    request: &FormatDrives,
    prepare: &dyn Fn() -> io::Result<()>,
) -> io::Result<Vec<(String, ByteCount)>> {
    let mut used = Vec::new();
    for ListedDrive { drive, partitions } in chosen {
        let paths =
            Vec::from_iter(partitions.iter().chain([&drive.name]).map(|it| format!("/dev/{it}")));
        // The drive of a stopped guest is not open, and may have no signature that is known here.
        let is_same =
            |link| fs::canonicalize(link).is_ok_and(|it| it == Path::new("/dev").join(&drive.name));
        if request.offered.iter().any(is_same) {
            return Err(refused(drive, "is offered to guests; see `novacron host device list`"));
        }
        check_unused(drive, &paths)?;
        let unreadable = |error| refused(drive, &format!("cannot be read: {error}"));
        let signatures = listing::signatures(drive, partitions).map_err(unreadable)?;
        if !signatures.is_empty() {
            check_confirmed(drive, &signatures, &request.erase)?;
            used.extend(paths);
        }
    }
    prepare()?;
    for path in &used {
        eprintln!("erasing the signatures on {path} for pool {}", request.pool);
        novacron_process::stdout(run("wipefs", &["--all", "--quiet", path])?)?;
    }
    // udev has a drive open while it reads the change.
    let _ = run("udevadm", &["settle", "--timeout=30"]);
    Ok(chosen.iter().map(|it| (format!("/dev/{}", it.drive.name), it.drive.size)).collect())
}

fn choose<'a>(all: &'a [ListedDrive], wanted: &[String]) -> io::Result<Vec<&'a ListedDrive>> {
    let mut chosen: Vec<&ListedDrive> = Vec::new();
    for text in wanted {
        let name = text.strip_prefix("/dev/").unwrap_or(text);
        let matches =
            |it: &&ListedDrive| it.drive.name == name || it.drive.serial.as_ref() == Some(text);
        let cause = match Vec::from_iter(all.iter().filter(matches))[..] {
            [] => format!("the host has no drive {text}"),
            [found] if chosen.iter().any(|it| it.drive.name == found.drive.name) => {
                format!("drive {} is named twice", found.drive.name)
            }
            [found] => {
                chosen.push(found);
                continue;
            }
            _ => format!("several drives have the serial number {text}; use their names"),
        };
        return Err(io::Error::other(cause));
    }
    Ok(chosen)
}

/// `paths` are those of the drive and its partitions.
fn check_unused(drive: &Drive, paths: &[String]) -> io::Result<()> {
    if !drive.used_by.is_empty() {
        return Err(refused(drive, &format!("is in use by {}", drive.used_by.join(", "))));
    }
    for path in paths {
        // lsblk does not show everything, such as a member of a ZFS pool.
        if writers::is_claimed(Path::new(path)) || writers::is_open(Path::new(path))? {
            return Err(refused(drive, "is in use"));
        }
    }
    Ok(())
}

/// A drive's name is no confirmation if it has a serial number, because names change at each boot.
fn check_confirmed(drive: &Drive, signatures: &[String], erase: &[String]) -> io::Result<()> {
    let id = drive.serial.as_ref().unwrap_or(&drive.name);
    if erase.contains(id) {
        return Ok(());
    }
    Err(refused(
        drive,
        &format!("holds {}; to destroy that, confirm with `--erase {id}`", signatures.join(", ")),
    ))
}

fn refused(drive: &Drive, cause: &str) -> io::Error {
    let model = drive.model.as_ref().map(|it| format!("{it}, ")).unwrap_or_default();
    io::Error::other(format!("drive {} ({model}{}) {cause}", drive.name, drive.size))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drive(name: &str, serial: Option<&str>) -> Drive {
        Drive { name: name.to_owned(), serial: serial.map(Into::into), ..Drive::default() }
    }

    #[test]
    fn each_drive_must_be_named_once_and_without_doubt() {
        let all = [drive("sda", Some("A")), drive("sdb", Some("B")), drive("sdc", Some("B"))];
        let all = all.map(|drive| ListedDrive { drive, partitions: Vec::new() });
        let count =
            |wanted: [&str; 2]| choose(&all, &wanted.map(String::from)).ok().map(|it| it.len());
        assert_eq!(count(["A", "/dev/sdb"]), Some(2));
        assert_eq!([["A", "sda"], ["sda", "B"], ["sda", "sda1"]].map(count), [None; 3]);
    }

    #[test]
    fn name_confirms_only_a_drive_without_serial_number() {
        let is_confirmed = |serial, erase: &str| {
            check_confirmed(&drive("sda", serial), &["ext4".to_owned()], &[erase.to_owned()])
                .is_ok()
        };
        assert!(is_confirmed(Some("A"), "A") && is_confirmed(None, "sda"));
        assert!(!is_confirmed(Some("A"), "sda") && !is_confirmed(None, ""));
    }
}
