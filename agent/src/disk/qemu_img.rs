//! Creates, copies and inspects qcow2 disks with `qemu-img`. A root disk is an overlay on its
//! image; data disks start empty.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use novacron_protocol::storage::image::{FileRole, ImageFile};
use novacron_protocol::{ByteCount, Digest};
use novacron_qcow2::{DiskSummary, InvalidDisk};

use crate::disk::link::{self, DiskFormat};
use crate::disk::native::NativeDisk;
use crate::disk::passphrase::PassphraseId;
use crate::disk::progress::CopyObserver;
use crate::disk::tracking::{BitmapEdit, DiskBitmaps, GRANULARITY_BYTES};
use crate::disk::tuning::OVERLAY_OPTIONS;
use crate::disk::{DiskLocation, QemuImage, StorageError, StorageResult, allocated_bytes};
use crate::files;

/// Timeout for quick `qemu-img` commands. Creating an overlay writes only 200 KiB.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Why a root disk cannot be used with its VM's image.
pub(crate) const OTHER_IMAGE: &str =
    "the root disk was made from another image than the VM has now";

/// Creates an overlay at `path` backed by `base`, or grows the existing disk without replacing it.
/// `size` is the virtual size and defaults to that of the base.
///
/// # Errors
/// If `size` is smaller than the image, or `qemu-img` fails.
pub fn ensure(
    path: &Path,
    image: &ImageFile,
    base: &Path,
    size: Option<ByteCount>,
) -> StorageResult<()> {
    if path.try_exists().map_err(disk)? {
        return size.map_or(Ok(()), |size| grow(path, size));
    }
    size.map_or(Ok(()), |size| check_fits(image, size))?;
    let options = ["-o", OVERLAY_OPTIONS, "-F", format_of(image).as_str(), "-b"].map(OsStr::new);
    create(path, &[&options[..], &[base.as_os_str()]].concat(), size)
}

/// Fails if a disk of `size` is too small for `image`.
pub(crate) fn check_fits(image: &ImageFile, size: ByteCount) -> StorageResult<()> {
    if size >= image.virtual_size {
        return Ok(());
    }
    let text = format!("disk size {size} is less than the image size {}", image.virtual_size);
    Err(StorageError::Refused(text))
}

/// Copies the inactive disk `from` to `to`, with backing file `base` and without snapshots.
///
/// # Errors
/// If `qemu-img` fails or `observer` aborts it.
pub fn copy(
    from: &DiskLocation,
    to: &Path,
    base: Option<&(ImageFile, PathBuf)>,
    observer: &dyn CopyObserver,
) -> StorageResult<()> {
    let mut command = Command::new("qemu-img");
    let from = from.qemu_image();
    command.args(["convert", "-f", from.format.as_str(), "-O", "qcow2"]);
    if let Some((image, base)) = base {
        command.args(["-o", OVERLAY_OPTIONS, "-F", format_of(image).as_str(), "-B"]).arg(base);
    }
    convert(from.add_to(&mut command).arg(to), observer)?;
    files::restrict_access(to);
    Ok(())
}

/// Copies the disk `from` into the new native disk `to`, which reads as zeros.
pub(crate) fn fill(
    from: &QemuImage,
    to: &dyn NativeDisk,
    observer: &dyn CopyObserver,
) -> StorageResult<()> {
    let mut command = Command::new("qemu-img");
    // Without a cache, every write error reaches the exit status.
    command.args(["convert", "-n", "--target-is-zero", "-W", "-t", "none"]);
    command.args(["-O", to.format().as_str(), "-f", from.format.as_str()]);
    convert(QemuImage::of(to).add_to(from.add_to(&mut command)), observer)
}

/// Makes the file or device `path` an empty qcow2 image of `size`. With a `passphrase`, QEMU first spends
/// two seconds on measuring the speed of its key derivation.
pub(crate) fn write_header(
    path: &Path,
    size: ByteCount,
    passphrase: Option<PassphraseId>,
) -> StorageResult<()> {
    let mut command = Command::new("qemu-img");
    command.args(["create", "-q", "-f", "qcow2"]);
    if let Some(passphrase) = passphrase {
        passphrase.define_in(command.args(["-o", &passphrase.creation_options()]));
    }
    run(command.arg(path).arg(size.round_up(ByteCount::SECTOR).0.to_string()), &|| false)
}

/// Sets the virtual size of an inactive qcow2 image.
pub(crate) fn resize(image: QemuImage, size: ByteCount) -> StorageResult<()> {
    let (mut command, size) = (Command::new("qemu-img"), size.round_up(ByteCount::SECTOR));
    image.add_to(command.args(["resize", "-q", "-f", "qcow2"])).arg(size.0.to_string());
    run(&mut command, &|| false)
}

/// What `qemu-img info` says about a qcow2 image.
#[derive(Debug)]
pub(crate) struct ImageDescription {
    pub(crate) virtual_size: ByteCount,
    pub(crate) snapshots: Vec<String>,
}

/// Describes a qcow2 image, which may be in use. Fails if its data is in another file.
pub(crate) fn describe(image: QemuImage) -> StorageResult<ImageDescription> {
    let info = query(&["info", "--force-share"], image)?;
    if !info["format-specific"]["data"]["data-file"].is_null() {
        return Err(StorageError::Refused(format!("the disk {}", InvalidDisk::ExternalData)));
    }
    let size =
        info["virtual-size"].as_u64().ok_or_else(|| disk(io::ErrorKind::InvalidData.into()))?;
    let names =
        info["snapshots"].as_array().into_iter().flatten().filter_map(|it| it["name"].as_str());
    Ok(ImageDescription {
        virtual_size: ByteCount(size),
        snapshots: names.map(str::to_owned).collect(),
    })
}

/// Whether a guest has the disk at `path` open. An unreadable disk is assumed to be open.
pub fn is_open(path: &Path) -> bool {
    let (file, format) = link::resolve(path);
    if format == DiskFormat::Raw {
        return files::optional(has_lock(&file)).map_or(true, Option::unwrap_or_default);
    }
    // `qemu-img info` fails on a qcow2 disk that QEMU has locked for writing.
    let result = run(Command::new("qemu-img").arg("info").arg(file), &default_deadline());
    let indicates_open = |text: &str| text.contains("lock") || text.contains("Permission denied");
    matches!(result, Err(StorageError::Refused(text)) if indicates_open(&text))
}

/// Whether a process holds a lock on `path`; see `proc_locks(5)`. QEMU locks raw disks too, but
/// `qemu-img` reads them regardless.
fn has_lock(path: &Path) -> io::Result<bool> {
    let file = rustix::fs::stat(path)?;
    let (major, minor) = (rustix::fs::major(file.st_dev), rustix::fs::minor(file.st_dev));
    // A btrfs subvolume reports another anonymous device (major 0) than the one in `/proc/locks`.
    let device = if major == 0 { String::new() } else { format!(" {major:02x}:{minor:02x}") };
    let id = format!("{device}:{} ", file.st_ino);
    Ok(std::fs::read_to_string("/proc/locks")?.contains(&id))
}

/// Returns whether the disk contains the snapshot `name`, or `None` if the disk is unreadable. A
/// missing disk has no snapshots. The check also works while a guest uses the disk.
pub fn has_snapshot(path: &Path, name: &str) -> Option<bool> {
    if !path.try_exists().ok()? {
        return Some(false);
    }
    let mut command = Command::new("qemu-img");
    command.args(["measure", "--force-share", "-f", "qcow2", "-O", "raw", "-l"]);
    match run(command.arg(format!("snapshot.name={name}")).arg(path), &default_deadline()) {
        Ok(()) => Some(true),
        Err(error) => error.to_string().contains("Failed to load snapshot").then_some(false),
    }
}

/// Creates the internal snapshot `name` in an inactive disk.
pub(crate) fn add_snapshot(image: impl Into<QemuImage>, name: &str) -> StorageResult<()> {
    run(image.into().add_to(Command::new("qemu-img").args(["snapshot", "-c", name])), &|| false)
}

/// Returns an inactive disk to its internal snapshot `name`. It must have no dirty bitmaps.
pub(crate) fn apply_snapshot(image: impl Into<QemuImage>, name: &str) -> StorageResult<()> {
    run(image.into().add_to(Command::new("qemu-img").args(["snapshot", "-a", name])), &|| false)
}

/// Deletes the internal snapshot `name` from an inactive disk.
pub(crate) fn remove_snapshot(image: impl Into<QemuImage>, name: &str) -> StorageResult<()> {
    run(image.into().add_to(Command::new("qemu-img").args(["snapshot", "-d", name])), &|| false)
}

/// Runs a `qemu-img` subcommand on a qcow2 disk and returns its JSON output.
pub(crate) fn query(
    args: &[&str],
    image: impl Into<QemuImage>,
) -> StorageResult<serde_json::Value> {
    let mut command = Command::new("qemu-img");
    image.into().add_to(command.args(args).args(["-f", "qcow2", "--output", "json"]));
    let is_late = default_deadline();
    serde_json::from_str(&output(&mut command, &|_| is_late())?).map_err(|error| disk(error.into()))
}

/// Returns the backing file of an inactive disk, if the disk has snapshots.
pub(crate) fn snapshot_base(path: &Path) -> StorageResult<Option<PathBuf>> {
    let info = query(&["info"], path)?;
    Ok(info.get("snapshots").and(info["full-backing-filename"].as_str()).map(PathBuf::from))
}

/// Whether QEMU cannot read the inactive disk at `path`, or has marked it as corrupt.
pub(crate) fn is_corrupt(path: &Path) -> bool {
    query(&["info"], path).map_or(true, |info| info["format-specific"]["data"]["corrupt"] == true)
}

/// Whether the inactive disk at `path` is known to be an overlay on an NBD export.
pub(crate) fn is_backed_by_nbd(path: &Path) -> bool {
    has_backing_file(path).unwrap_or(false)
        && query(&["info"], path).is_ok_and(|info| {
            info["backing-filename"]
                .as_str()
                .is_some_and(|it| !it.starts_with('/') && it.contains("nbd"))
        })
}

/// Estimates the bytes needed for a copy of the disk at `path`, which may be in use. The copy of an
/// adopted disk includes the data of its backing files.
pub(crate) fn copy_bytes(path: &Path) -> u64 {
    let (file, format) = link::resolve(path);
    if file != path
        && format == DiskFormat::Qcow2
        && let Ok(sizes) = query(&["measure", "--force-share", "-O", "qcow2"], &file)
        && let Some(required) = sizes["required"].as_u64()
    {
        return required;
    }
    allocated_bytes(path)
}

/// Lists the dirty bitmaps of an inactive disk, which may be a [link].
pub(crate) fn bitmaps(path: &Path) -> StorageResult<DiskBitmaps> {
    let ((file, format), size_bytes) = (link::resolve(path), size_of(path)?.0);
    if format == DiskFormat::Raw {
        return Ok(DiskBitmaps { size_bytes, ..DiskBitmaps::default() });
    }
    let info = query(&["info"], &file).map_err(|error| match error {
        // A QEMU that is exiting still has its lock.
        StorageError::Refused(text) if text.contains("\" lock") => StorageError::Unavailable(text),
        other => other,
    })?;
    let details = &info["format-specific"]["data"];
    let bitmaps = details["bitmaps"].as_array().into_iter().flatten().filter_map(|bitmap| {
        // A crash leaves the flag `in-use`, and a disabled bitmap lacks `auto`.
        Some((bitmap["name"].as_str()?.to_owned(), bitmap["flags"] == serde_json::json!(["auto"])))
    });
    let is_persistent = details["compat"] == "1.1";
    Ok(DiskBitmaps { node: None, size_bytes, is_persistent, bitmaps: bitmaps.collect() })
}

/// Removes and adds dirty bitmaps of an inactive qcow2 disk.
pub(crate) fn edit_bitmaps(path: &Path, edit: &BitmapEdit) -> StorageResult<()> {
    let apply = |action: &[&str], name: &String| {
        let mut command = Command::new("qemu-img");
        command.arg("bitmap").args(action).args(["-f", "qcow2", "--"]).arg(path).arg(name);
        run(&mut command, &default_deadline())
    };
    edit.remove.iter().try_for_each(|name| apply(&["--remove"], name))?;
    edit.add
        .iter()
        .try_for_each(|name| apply(&["--add", "-g", &GRANULARITY_BYTES.to_string()], name))
}

/// Removes all dirty bitmaps from an inactive disk.
pub(crate) fn remove_bitmaps(path: &Path) -> StorageResult<()> {
    let remove = bitmaps(path)?.bitmaps.into_iter().map(|(name, _)| name).collect();
    edit_bitmaps(path, &BitmapEdit { add: None, remove })
}

/// Marks all clusters of an inactive disk of `size` as zero, so that none counts as unallocated.
pub(crate) fn mark_zero(path: &Path, size: ByteCount) -> StorageResult<()> {
    let zeros = format!("driver=null-co,read-zeroes=on,size={}", size.0);
    let mut command = Command::new("qemu-img");
    command.args(["convert", "-q", "-n", "-t", "writeback", "-O", "qcow2", "--image-opts", &zeros]);
    run(command.arg(path), &|| false)
}

/// Creates an empty disk that need not survive a crash.
pub(crate) fn create_temporary(path: &Path, size_bytes: u64) -> StorageResult<()> {
    let mut command = Command::new("qemu-img");
    command.args(["create", "-q", "-f", "qcow2"]).arg(path).arg(size_bytes.to_string());
    run(&mut command, &default_deadline())
}

/// Durably writes the allocated clusters of `patch` to the inactive disk at `path`, whose backing
/// file need not exist. Both must have the same cluster size. Idempotent.
pub(crate) fn apply_patch(patch: &Path, path: &Path) -> StorageResult<()> {
    let layer = |path: &Path, backing: serde_json::Value| {
        let file = serde_json::json!({ "driver": "file", "filename": path.to_string_lossy() });
        serde_json::json!({ "driver": "qcow2", "file": file, "backing": backing })
    };
    // Without a backing file, an unused overlay reads as all zeros, and QEMU 11.1 then skips the
    // patch's zero clusters. Any file with data prevents that. A patch covers whole clusters, so
    // none of that data is copied.
    let data = serde_json::json!({ "driver": "file", "filename": patch.to_string_lossy(), "locking": "off" });
    let base = serde_json::json!({ "driver": "raw", "file": data });
    let chain = format!("json:{}", layer(patch, layer(path, base)));
    run(Command::new("qemu-img").args(["commit", "-q", "-d", &chain]), &|| false)?;
    File::open(path).and_then(|file| file.sync_all()).map_err(disk)
}

/// Removes the disk's dependency on its backing image by copying the image's data into it.
///
/// # Errors
/// If `qemu-img` fails.
pub fn flatten(path: &Path) -> StorageResult<()> {
    let mut command = Command::new("qemu-img");
    // Run `qemu-img` without a timeout, because copying a large image can take very long.
    run(command.args(["rebase", "-q", "-f", "qcow2", "-b", ""]).arg(path), &|| false)
}

/// Whether the disk at `path` is an overlay on another image than `image`. The name of a backing
/// file has its digest, on every host and in every pool.
pub(crate) fn is_on_other_image(path: &Path, image: &ImageFile) -> bool {
    let Ok(Some(backing)) = novacron_qcow2::backing_file_name(path) else { return false };
    let name = backing.rsplit('/').next().unwrap_or_default();
    let mut digests = name.split(['-', '.']).filter_map(|word| word.parse::<Digest>().ok());
    digests.any(|digest| digest != image.digest)
}

/// Points the disk at `base`, which must have the same content as its previous backing file.
///
/// # Errors
/// If the disk is known to be on another image, or `qemu-img` fails.
pub fn set_backing_file(path: &Path, image: &ImageFile, base: &Path) -> StorageResult<()> {
    if is_on_other_image(path, image) {
        return Err(StorageError::Refused(OTHER_IMAGE.to_owned()));
    }
    let mut command = Command::new("qemu-img");
    command.args(["rebase", "-q", "-u", "-f", "qcow2", "-F", format_of(image).as_str(), "-b"]);
    run(command.arg(base).arg(path), &default_deadline())
}

/// Computes the reference counts of a qcow2 disk that has none, and verifies its tables.
pub(crate) fn rebuild_refcounts(path: &Path) -> io::Result<()> {
    let mut command = Command::new("qemu-img");
    command.args(["check", "-q", "-f", "qcow2", "-r", "all"]).arg(path);
    // Discard stderr, where `qemu-img` prints a line for every cluster.
    match command.stdin(Stdio::null()).stderr(Stdio::null()).status()? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("qemu-img check failed with {status}"))),
    }
}

/// Returns how QEMU's programs open the copy of `image` at `path`.
pub(crate) fn base_image(image: &ImageFile, path: &Path) -> QemuImage {
    QemuImage::file(path, format_of(image))
}

fn format_of(image: &ImageFile) -> DiskFormat {
    if image.role == FileRole::RawDisk { DiskFormat::Raw } else { DiskFormat::Qcow2 }
}

/// Creates an empty disk at `path`, or grows the existing one to `size`.
///
/// # Errors
/// If the file cannot be accessed or `qemu-img` fails.
pub fn ensure_empty(path: &Path, size: ByteCount) -> StorageResult<()> {
    match path.try_exists().map_err(disk)? {
        true => grow(path, size),
        false => create(path, &[], Some(size)),
    }
}

fn create(path: &Path, options: &[&OsStr], size: Option<ByteCount>) -> StorageResult<()> {
    let temp_path = path.with_extension("draft");
    let mut command = Command::new("qemu-img");
    command.args(["create", "-q", "-f", "qcow2"]).args(options).arg(&temp_path);
    if let Some(size) = size {
        command.arg(size.0.to_string());
    }
    run(&mut command, &default_deadline())?;
    files::restrict_access(&temp_path);
    File::open(&temp_path).and_then(|file| file.sync_all()).map_err(disk)?;
    files::rename_durably(&temp_path, path).map_err(disk)
}

/// Grows the disk's virtual size to at least `size`.
///
/// # Errors
/// If the header cannot be read or `qemu-img` fails.
pub fn grow(path: &Path, size: ByteCount) -> StorageResult<()> {
    if size_of(path)? >= size {
        return Ok(());
    }
    let mut command = Command::new("qemu-img");
    let (file, format) = link::resolve(path);
    command.args(["resize", "-q", "-f", format.as_str()]).arg(&file).arg(size.0.to_string());
    match run(&mut command, &default_deadline()) {
        // A dirty bitmap that QEMU did not store before it crashed prevents resizing.
        Err(error) if error.to_string().contains("is inconsistent") => {
            remove_bitmaps(&file).and_then(|()| run(&mut command, &default_deadline()))
        }
        other => other,
    }
}

/// Returns the virtual size of the disk at `path`.
///
/// # Errors
/// If the header cannot be read.
pub fn size_of(path: &Path) -> StorageResult<ByteCount> {
    if link::resolve(path).1 == DiskFormat::Raw {
        return measure(path, DiskFormat::Raw).map_err(StorageError::Refused);
    }
    let unreadable =
        |error| StorageError::Refused(format!("cannot read disk {}: {error}", path.display()));
    Ok(DiskSummary::read(path).map_err(unreadable)?.virtual_size)
}

/// Checks that a qcow2 image references no other file, which would expose that host file to the
/// guest.
///
/// # Errors
/// If the image has a backing or external data file, or is not readable qcow2.
pub fn check_base(path: &Path) -> StorageResult<()> {
    let cause = match DiskSummary::read(path) {
        Ok(DiskSummary { has_backing_file: false, .. }) => return Ok(()),
        Ok(_) => "has a backing file".to_owned(),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => error.to_string(),
        Err(error) => return Err(disk(error)),
    };
    Err(StorageError::Refused(format!("the image's disk {cause}")))
}

/// Returns the virtual size of a disk that is to be adopted.
///
/// # Errors
/// If the file is unreadable, has another format or has an external data file.
pub fn measure(path: &Path, format: DiskFormat) -> Result<ByteCount, String> {
    let unreadable = |error| format!("cannot read {}: {error}", path.display());
    let metadata = path.metadata().map_err(unreadable)?;
    if !metadata.is_file() {
        return Err(format!("{} is not a regular file", path.display()));
    }
    if format == DiskFormat::Raw {
        return Ok(ByteCount(metadata.len()).round_up(ByteCount::SECTOR));
    }
    // A backing file is allowed, because the host's administrator already gave it to this guest.
    DiskSummary::read(path).map(|summary| summary.virtual_size).map_err(|error| {
        match error.kind() {
            io::ErrorKind::InvalidData => format!("the file {error}"),
            _ => unreadable(error),
        }
    })
}

/// Whether the qcow2 disk at `path`, which may be in use, has a backing file.
pub(crate) fn has_backing_file(path: &Path) -> io::Result<bool> {
    Ok(DiskSummary::read(path)?.has_backing_file)
}

/// Returns a predicate that becomes true after [`TIMEOUT`].
fn default_deadline() -> impl Fn() -> bool {
    let deadline = Instant::now() + TIMEOUT;
    move || Instant::now() > deadline
}

/// Runs `command` to completion, killing it if `should_abort` returns true.
pub(crate) fn run(command: &mut Command, should_abort: &dyn Fn() -> bool) -> StorageResult<()> {
    output(command, &|_| should_abort()).map(drop)
}

/// Runs the `qemu-img convert` that `command` describes, and reports its progress.
fn convert(command: &mut Command, observer: &dyn CopyObserver) -> StorageResult<()> {
    let follow = |output: &[u8]| {
        // Each report has the form `(12.50/100%)`.
        let output = String::from_utf8_lossy(output);
        let percent = output.rsplit_once("/100%)").and_then(|(before, _)| before.rsplit_once('('));
        if let Some(Ok(percent)) = percent.map(|(_, percent)| percent.parse::<f64>()) {
            observer.report(percent / 100.0);
        }
        observer.should_abort()
    };
    output(command.arg("-p"), &follow).map(drop)
}

fn output(command: &mut Command, should_abort: &dyn Fn(&[u8]) -> bool) -> StorageResult<String> {
    let output = novacron_process::supervise(command, &[], should_abort).map_err(|error| {
        match error.kind() {
            io::ErrorKind::TimedOut => StorageError::Unavailable(error.to_string()),
            _ => StorageError::Refused(error.to_string()),
        }
    })?;
    novacron_process::stdout(output)
        .map_err(|cause| StorageError::Refused(format!("qemu-img: {cause}")))
}

fn disk(error: io::Error) -> StorageError {
    StorageError::Refused(format!("cannot prepare disk: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::Digest;
    use std::fs;

    fn header(version: u32, backing: u64, features: u64) -> Vec<u8> {
        let mut header = b"QFI\xfb".to_vec();
        header.extend(version.to_be_bytes());
        header.extend(backing.to_be_bytes());
        header.resize(72, 0);
        header.extend(features.to_be_bytes());
        header
    }

    fn rejection_of(content: &[u8]) -> Option<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, content).unwrap();
        check_base(file.path()).err().map(|error| error.to_string())
    }

    #[test]
    fn a_qcow2_that_names_a_file_of_the_host_is_refused() {
        assert_eq!(rejection_of(&header(3, 0, 0)), None);
        assert_eq!(rejection_of(&header(2, 0, 0)), None);
        assert_eq!(rejection_of(&header(3, 0, 1)), None, "the dirty flag is allowed");
        assert!(rejection_of(&header(3, 512, 0)).unwrap().contains("backing"));
        assert!(rejection_of(&header(2, 512, 0)).unwrap().contains("backing"));
        assert!(rejection_of(&header(3, 0, 4)).unwrap().contains("external"));
        assert!(rejection_of(&header(4, 0, 0)).is_some());
        for cut in 0..80 {
            assert!(rejection_of(&header(3, 0, 0)[..cut]).is_some(), "{cut}");
        }
    }

    #[test]
    fn disk_whose_data_is_in_another_file_has_no_description() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other, data] = ["own", "other", "data"].map(|it| dir.path().join(it));
        for (disk, option) in
            [(&own, "compat=1.1".to_owned()), (&other, format!("data_file={}", data.display()))]
        {
            let mut command = Command::new("qemu-img");
            command.args(["create", "-q", "-f", "qcow2", "-o", &option]).arg(disk).arg("1M");
            run(&mut command, &|| false).unwrap();
        }
        assert_eq!(describe((&own).into()).unwrap().virtual_size, ByteCount::mib(1));
        assert!(describe((&other).into()).unwrap_err().to_string().contains("external data file"));
    }

    #[test]
    fn linked_raw_disk_is_measured_grown_and_seen_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let (file, disk) = (dir.path().join("theirs"), dir.path().join("data.qcow2"));
        fs::write(&file, [7; 1000]).unwrap();
        let marker = link::mark_raw(dir.path(), file.to_str().unwrap()).unwrap();
        std::os::unix::fs::symlink(marker, &disk).unwrap();
        assert_eq!(size_of(&disk), Ok(ByteCount(1024)));
        grow(&disk, ByteCount::mib(1)).unwrap();
        assert_eq!(fs::metadata(&file).unwrap().len(), 1 << 20);
        assert!(!is_open(&disk));
        let held = File::open(&file).unwrap();
        rustix::fs::flock(&held, rustix::fs::FlockOperation::LockShared).unwrap();
        assert!(is_open(&disk));
    }

    #[test]
    fn an_overlay_is_made_once_and_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (base, disk) = (dir.path().join("base"), dir.path().join("disk.qcow2"));
        fs::write(&base, vec![7; 1 << 20]).unwrap();
        let image = ImageFile {
            role: FileRole::RawDisk,
            digest: Digest::of(b""),
            size: ByteCount::mib(1),
            virtual_size: ByteCount::mib(1),
        };
        let small = ensure(&disk, &image, &base, Some(ByteCount(512)));
        assert!(matches!(small, Err(StorageError::Refused(_))));
        ensure(&disk, &image, &base, Some(ByteCount::mib(8))).unwrap();
        let made = fs::read(&disk).unwrap();
        assert_eq!(u64::from_be_bytes(made[24..32].try_into().unwrap()), 8 << 20, "virtual size");
        assert!(rejection_of(&made).unwrap().contains("backing"));
        ensure(&disk, &image, &base, Some(ByteCount::mib(16))).unwrap();
        assert_eq!(size_of(&disk), Ok(ByteCount::mib(16)), "it grows");
        fs::write(&disk, b"guest data").unwrap();
        ensure(&disk, &image, &base, None).unwrap();
        assert_eq!(fs::read(&disk).unwrap(), b"guest data");
        let copy_at = dir.path().join("copy.qcow2");
        fs::remove_file(&disk).unwrap();
        ensure(&disk, &image, &base, Some(ByteCount::mib(16))).unwrap();
        copy(&disk.clone().into(), &copy_at, Some(&(image.clone(), base.clone())), &|| false)
            .unwrap();
        assert_eq!(size_of(&copy_at), Ok(ByteCount::mib(16)));
        assert!(fs::metadata(&copy_at).unwrap().len() < 1 << 20, "the image is not in the copy");
        flatten(&copy_at).unwrap();
        assert!(fs::metadata(&copy_at).unwrap().len() > 1 << 20, "it has the image's content now");
        assert_eq!(rejection_of(&fs::read(&copy_at).unwrap()), None);
        assert!(!is_open(&copy_at));
        let (copies, id) = (crate::disk::progress::RunningCopies::default(), uuid::Uuid::nil());
        let running = copies.begin(id, &|| false);
        copy(&disk.clone().into(), &copy_at, None, &running).unwrap();
        assert_eq!(copies.progress(id).map(|progress| progress.percent), Some(100));
        let aborted = copy(&disk.clone().into(), &copy_at, None, &|| true);
        assert!(matches!(aborted, Err(StorageError::Unavailable(_))), "{aborted:?}");
        fs::write(&disk, b"guest data").unwrap();
        let data = dir.path().join("data.qcow2");
        for size in [8, 32, 16] {
            ensure_empty(&data, ByteCount::mib(size)).unwrap();
        }
        let made = fs::read(&data).unwrap();
        assert_eq!(size_of(&data), Ok(ByteCount::mib(32)), "a disk never shrinks");
        assert_eq!(rejection_of(&made), None);
    }

    #[test]
    fn copy_size_of_an_adopted_disk_includes_its_backing_file() {
        let dir = tempfile::tempdir().unwrap();
        let (overlay, linked) = (dir.path().join("overlay"), dir.path().join("linked"));
        fs::write(dir.path().join("base"), vec![7; 1 << 20]).unwrap();
        create(&overlay, &["-F", "raw", "-b", "base"].map(OsStr::new), None).unwrap();
        std::os::unix::fs::symlink(&overlay, &linked).unwrap();
        assert!(copy_bytes(&overlay) < 1 << 20);
        assert!(copy_bytes(&linked) >= 1 << 20);
    }
}
