//! A VM's own disks, made by `qemu-img`: the root disk is a qcow2 overlay on the file of its image,
//! the others begin empty.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use novacron_protocol::ByteCount;
use novacron_protocol::image::{FileRole, ImageFile};

use super::ImageError;
use crate::files;

/// Making an overlay writes 200 KiB; a disk that needs this long for it is not usable.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How often a child is looked at. `qemu-img create` takes 10 to 20 ms.
const POLL: Duration = Duration::from_millis(2);

/// Makes the overlay at `path` on the image file at `base`, unless there is one: what a guest
/// wrote is never replaced. `size` is what the guest sees; `None` is the size of the base. A disk
/// that is there grows to it.
pub fn ensure(
    path: &Path,
    image: &ImageFile,
    base: &Path,
    size: Option<ByteCount>,
) -> Result<(), ImageError> {
    if path.try_exists().map_err(|error| disk(&error))? {
        return size.map_or(Ok(()), |size| grow(path, size));
    }
    if let Some(size) = size.filter(|size| *size < image.virtual_size) {
        let text = format!("a disk of {size} is smaller than the image's, {}", image.virtual_size);
        return Err(ImageError::Refused(text));
    }
    let format = OsStr::new(format_of(image));
    create(path, &[OsStr::new("-F"), format, OsStr::new("-b"), base.as_os_str()], size)
}

/// Makes a copy at `to` of the disk at `from`, which nobody writes to. It stands on `base` as that does, and
/// has none of its snapshots. Given up once `is_vain`.
pub fn copy(
    from: &Path,
    to: &Path,
    base: Option<&(ImageFile, PathBuf)>,
    is_vain: &dyn Fn() -> bool,
) -> Result<(), ImageError> {
    let mut command = Command::new("qemu-img");
    command.args(["convert", "-q", "-f", "qcow2", "-O", "qcow2"]);
    if let Some((image, base)) = base {
        command.args(["-F", format_of(image), "-B"]).arg(base);
    }
    run(command.arg(from).arg(to), is_vain)?;
    files::close_to_others(to);
    Ok(())
}

/// Whether a guest has the disk at `path` open, or may have: of one that cannot be read nobody knows.
pub fn is_open(path: &Path) -> bool {
    // QEMU locks what it writes to, and `qemu-img` does not read that.
    let looked = run(Command::new("qemu-img").arg("info").arg(path), &late());
    let says_so = |text: &str| text.contains("lock") || text.contains("Permission denied");
    matches!(looked, Err(ImageError::Refused(text)) if says_so(&text))
}

/// Whether there is a snapshot `name` in a disk, which may be open or gone; `None` when it cannot be read.
pub fn has_snapshot(path: &Path, name: &str) -> Option<bool> {
    if !path.try_exists().ok()? {
        return Some(false);
    }
    let mut command = Command::new("qemu-img");
    command.args(["measure", "--force-share", "-f", "qcow2", "-O", "raw", "-l"]);
    match run(command.arg(format!("snapshot.name={name}")).arg(path), &late()) {
        Ok(()) => Some(true),
        Err(error) => error.to_string().contains("Failed to load snapshot").then_some(false),
    }
}

/// Has the disk at `path` stand on nothing: what it has of its image is copied into it.
pub fn stand_alone(path: &Path) -> Result<(), ImageError> {
    let mut command = Command::new("qemu-img");
    // However large the image is.
    run(command.args(["rebase", "-q", "-f", "qcow2", "-b", ""]).arg(path), &|| false)
}

/// Has the disk at `path` stand on the image file at `base`, which is the same that it stood on at another place.
pub fn stand_on(path: &Path, image: &ImageFile, base: &Path) -> Result<(), ImageError> {
    let mut command = Command::new("qemu-img");
    command.args(["rebase", "-q", "-u", "-f", "qcow2", "-F", format_of(image), "-b"]);
    run(command.arg(base).arg(path), &late())
}

fn format_of(image: &ImageFile) -> &'static str {
    if image.role == FileRole::RawDisk { "raw" } else { "qcow2" }
}

/// Makes an empty disk at `path`, unless there is one; that grows to `size`.
pub fn ensure_empty(path: &Path, size: ByteCount) -> Result<(), ImageError> {
    match path.try_exists().map_err(|error| disk(&error))? {
        true => grow(path, size),
        false => create(path, &[], Some(size)),
    }
}

fn create(path: &Path, options: &[&OsStr], size: Option<ByteCount>) -> Result<(), ImageError> {
    let draft = path.with_extension("draft");
    let mut command = Command::new("qemu-img");
    command.args(["create", "-q", "-f", "qcow2"]).args(options).arg(&draft);
    if let Some(size) = size {
        command.arg(size.0.to_string());
    }
    run(&mut command, &late())?;
    files::close_to_others(&draft);
    File::open(&draft).and_then(|file| file.sync_all()).map_err(|error| disk(&error))?;
    files::publish(&draft, path, files::Sync::Yes).map_err(|error| disk(&error))
}

/// Has the guest see at least `size` of the disk at `path`.
pub fn grow(path: &Path, size: ByteCount) -> Result<(), ImageError> {
    if size_of(path)? >= size {
        return Ok(());
    }
    let mut command = Command::new("qemu-img");
    command.args(["resize", "-q", "-f", "qcow2"]).arg(path).arg(size.0.to_string());
    run(&mut command, &late())
}

/// What the guest sees of the disk at `path`.
pub fn size_of(path: &Path) -> Result<ByteCount, ImageError> {
    let mut header = [0; HEADER_BYTES as usize];
    File::open(path)
        .and_then(|mut file| file.read_exact(&mut header))
        .map_err(|error| disk(&error))?;
    Ok(ByteCount(number(&header, VIRTUAL_SIZE).unwrap_or_default()))
}

/// Refuses a qcow2 that names another file: QEMU would open that file of the host for the guest.
pub fn check_base(path: &Path) -> Result<(), ImageError> {
    let refusal = refusal_of(&header_of(path).map_err(|error| disk(&error))?);
    refusal.map_or(Ok(()), |text| Err(ImageError::Refused(format!("the image's disk {text}"))))
}

/// What a guest sees of a disk that somebody else has made, or why it cannot be one of ours.
pub fn measure(path: &Path) -> Result<ByteCount, String> {
    let header = header_of(path).map_err(|error| error.to_string())?;
    let size = ByteCount(number(&header, VIRTUAL_SIZE).unwrap_or_default());
    refusal_of(&header).map_or(Ok(size), |text| Err(format!("the file {text}")))
}

fn header_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut header = Vec::new();
    File::open(path)?.take(HEADER_BYTES).read_to_end(&mut header)?;
    Ok(header)
}

/// As docs/interop/qcow2.txt of QEMU has it; numbers are big-endian.
const HEADER_BYTES: u64 = 104;
const BACKING_FILE_OFFSET: usize = 8;
const VIRTUAL_SIZE: usize = 24;
const INCOMPATIBLE_FEATURES: usize = 72;
const EXTERNAL_DATA_FILE: u64 = 1 << 2;

fn refusal_of(header: &[u8]) -> Option<&'static str> {
    let number = |at| number(header, at);
    let version = header.strip_prefix(b"QFI\xfb").and_then(|rest| rest.first_chunk::<4>());
    let Some(version) = version.map(|bytes| u32::from_be_bytes(*bytes)) else {
        return Some("is not qcow2");
    };
    let external = number(INCOMPATIBLE_FEATURES).map(|bits| bits & EXTERNAL_DATA_FILE);
    match (version, number(BACKING_FILE_OFFSET), external) {
        (2 | 3, Some(1..), _) => Some("has a backing file"),
        (3, _, Some(1..)) => Some("has an external data file"),
        (2, Some(0), _) | (3, Some(0), Some(0)) => None,
        _ => Some("is of an unknown qcow2 version, or cut short"),
    }
}

fn number(header: &[u8], at: usize) -> Option<u64> {
    let bytes = header.get(at..at + 8).and_then(|bytes| bytes.try_into().ok());
    bytes.map(u64::from_be_bytes)
}

/// Whether what begins now has taken too long.
fn late() -> impl Fn() -> bool {
    let deadline = Instant::now() + TIMEOUT;
    move || Instant::now() > deadline
}

/// Runs `command` to its end, or until it `is_vain`.
fn run(command: &mut Command, is_vain: &dyn Fn() -> bool) -> Result<(), ImageError> {
    let child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| ImageError::Refused(format!("cannot run qemu-img: {error}")))?;
    let (status, text) = wait(child, is_vain).map_err(|error| disk(&error))?;
    match status {
        Some(true) => Ok(()),
        Some(false) => Err(ImageError::Refused(format!("qemu-img: {}", text.trim()))),
        None => Err(ImageError::Unavailable("qemu-img took too long".to_owned())),
    }
}

/// Whether the child succeeded, and what it complained of; `None` when it had to be killed.
fn wait(mut child: Child, is_vain: &dyn Fn() -> bool) -> io::Result<(Option<bool>, String)> {
    let status = loop {
        match child.try_wait()? {
            Some(status) => break Some(status.success()),
            None if is_vain() => break None,
            None => std::thread::sleep(POLL),
        }
    };
    if status.is_none() {
        child.kill()?;
        child.wait()?;
    }
    let mut text = String::new();
    if let Some(stderr) = child.stderr.take() {
        // A full pipe would have stopped it; 4 KiB of complaint are enough.
        let _ = stderr.take(4096).read_to_string(&mut text);
    }
    Ok((status, text))
}

fn disk(error: &io::Error) -> ImageError {
    ImageError::Refused(format!("cannot make the disk: {error}"))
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
        header.resize(INCOMPATIBLE_FEATURES, 0);
        header.extend(features.to_be_bytes());
        header
    }

    #[test]
    fn a_qcow2_that_names_a_file_of_the_host_is_refused() {
        assert_eq!(refusal_of(&header(3, 0, 0)), None);
        assert_eq!(refusal_of(&header(2, 0, 0)), None);
        assert_eq!(refusal_of(&header(3, 0, 1)), None, "dirty is no harm");
        assert!(refusal_of(&header(3, 512, 0)).unwrap().contains("backing"));
        assert!(refusal_of(&header(2, 512, 0)).unwrap().contains("backing"));
        assert!(refusal_of(&header(3, 0, 4)).unwrap().contains("external"));
        assert!(refusal_of(&header(4, 0, 0)).is_some());
        for cut in 0..80 {
            assert!(refusal_of(&header(3, 0, 0)[..cut]).is_some(), "{cut}");
        }
    }

    #[test]
    fn an_overlay_is_made_once_and_never_replaced() {
        if Command::new("qemu-img").arg("--version").output().is_err() {
            eprintln!("qemu-img is not installed: nothing to prove");
            return;
        }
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
        assert!(matches!(small, Err(ImageError::Refused(_))));
        ensure(&disk, &image, &base, Some(ByteCount::mib(8))).unwrap();
        let made = fs::read(&disk).unwrap();
        assert_eq!(u64::from_be_bytes(made[24..32].try_into().unwrap()), 8 << 20, "virtual size");
        assert!(refusal_of(&made).unwrap().contains("backing"));
        ensure(&disk, &image, &base, Some(ByteCount::mib(16))).unwrap();
        assert_eq!(number(&fs::read(&disk).unwrap(), VIRTUAL_SIZE), Some(16 << 20), "it grows");
        fs::write(&disk, b"what the guest wrote").unwrap();
        ensure(&disk, &image, &base, None).unwrap();
        assert_eq!(fs::read(&disk).unwrap(), b"what the guest wrote");
        let copy_at = dir.path().join("copy.qcow2");
        fs::remove_file(&disk).unwrap();
        ensure(&disk, &image, &base, Some(ByteCount::mib(16))).unwrap();
        copy(&disk, &copy_at, Some(&(image.clone(), base.clone())), &|| false).unwrap();
        assert_eq!(size_of(&copy_at), Ok(ByteCount::mib(16)));
        assert!(fs::metadata(&copy_at).unwrap().len() < 1 << 20, "the image is not in the copy");
        stand_alone(&copy_at).unwrap();
        assert!(fs::metadata(&copy_at).unwrap().len() > 1 << 20, "it has the image's content now");
        assert_eq!(refusal_of(&fs::read(&copy_at).unwrap()), None);
        assert!(!is_open(&copy_at));
        let vain = copy(&disk, &copy_at, None, &|| true);
        assert!(matches!(vain, Err(ImageError::Unavailable(_))), "{vain:?}");
        fs::write(&disk, b"what the guest wrote").unwrap();
        let data = dir.path().join("data.qcow2");
        for size in [8, 32, 16] {
            ensure_empty(&data, ByteCount::mib(size)).unwrap();
        }
        let made = fs::read(&data).unwrap();
        assert_eq!(number(&made, VIRTUAL_SIZE), Some(32 << 20), "and never shrinks");
        assert_eq!(refusal_of(&made), None);
    }
}
