//! A disk as a tree of volumes, directories and files.

use std::cell::Cell;
use std::ffi::{CStr, CString};
use std::fmt::Display;
use std::io::{self, Cursor, Read};

use novacron_protocol::backup::files::FileKind;
use rustix::fs::FileType;

use crate::guestfs::Appliance;
use crate::message::FileError;

const DISK: &CStr = c"/dev/sda";
/// Size that Linux gives an extended partition, which only holds other partitions.
const EXTENDED_BYTES: u64 = 1024;
/// What Linux logs about a damaged file system. It may then skip directory entries without an error.
const DAMAGE: [&str; 10] = [
    "EXT4-fs error",
    "JBD2: Invalid checksum",
    "is corrupt",
    "Corruption",
    "Metadata CRC error",
    "Metadata corruption",
    "BTRFS error",
    "BTRFS critical",
    "): error, ",
    "attempt to access beyond end of device",
];

/// The entries of a directory, each with its name, in the order of the names.
pub(crate) type Children<'a> = Vec<(Vec<u8>, Node<'a>)>;

/// A disk in a running VM, with one of its volumes mounted.
pub(crate) struct Disk {
    appliance: Appliance,
    volumes: Vec<Volume>,
    mounted: Cell<Option<usize>>,
}

struct Volume {
    name: String,
    device: CString,
    /// The type according to blkid(8) and the size in bytes, or why the device cannot be read.
    content: io::Result<(String, u64)>,
}

/// A disk, volume, directory or file.
pub(crate) struct Node<'a> {
    disk: &'a Disk,
    /// The index of a volume and an absolute path in it; `None` for the disk.
    place: Option<(usize, CString)>,
}

pub(crate) struct Metadata {
    pub(crate) kind: FileKind,
    pub(crate) size_bytes: u64,
    /// Permission bits.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Seconds since 1970.
    pub(crate) modified_s: Option<u64>,
    /// A link's target or a volume's file system.
    pub(crate) detail: Vec<u8>,
}

impl Metadata {
    /// Describes an entry that only root may access.
    pub(crate) fn new(kind: FileKind, size_bytes: u64) -> Self {
        let mode = if kind.has_children() { 0o700 } else { 0o600 };
        Self { kind, size_bytes, mode, uid: 0, gid: 0, modified_s: None, detail: Vec::new() }
    }
}

impl Disk {
    pub(crate) fn scan(appliance: Appliance) -> io::Result<Self> {
        let (partitions, logical) = (appliance.partitions()?, appliance.logical_volumes()?);
        let (whole, has_lvm) =
            (partitions.is_empty().then(|| DISK.to_owned()), !logical.is_empty());
        let mut volumes = Vec::new();
        for device in partitions.into_iter().chain(whole).chain(logical) {
            let content = appliance.size_bytes(&device).and_then(|size| {
                Ok((appliance.content_type(&device)?.to_string_lossy().into_owned(), size))
            });
            let is_container = |(kind, size): &(String, u64)| {
                *size <= EXTENDED_BYTES || (has_lvm && kind == "LVM2_member")
            };
            if !content.as_ref().is_ok_and(is_container) {
                volumes.push(Volume {
                    name: volume_name(&device.to_string_lossy()),
                    device,
                    content,
                });
            }
        }
        Ok(Self { appliance, volumes, mounted: Cell::new(None) })
    }

    pub(crate) fn root(&self) -> Node<'_> {
        Node { disk: self, place: None }
    }

    /// Fails if the kernel has come across damage, or the VM has ended.
    pub(crate) fn check(&self) -> Result<(), FileError> {
        let log =
            self.appliance.kernel_log().map_err(|error| FileError::Worker(error.to_string()))?;
        match log
            .to_string_lossy()
            .lines()
            .find(|line| DAMAGE.iter().any(|sign| line.contains(sign)))
        {
            Some(line) => {
                Err(FileError::Damaged(line.split_once("] ").map_or(line, |it| it.1).to_owned()))
            }
            None => Ok(()),
        }
    }

    fn mount(&self, index: usize) -> io::Result<&Appliance> {
        if self.mounted.take() != Some(index) {
            let volume = &self.volumes[index];
            // Linux replays a journal even for a read-only mount.
            let options = match volume.file_system()?.0 {
                "btrfs" => c"ro,subvolid=5",
                "ntfs" | "exfat" => c"ro,dmask=077,fmask=177",
                "vfat" => c"ro,dmask=077,fmask=177,utf8,tz=UTC",
                _ => c"ro",
            };
            self.appliance.mount(&volume.device, options).map_err(|error| {
                unreadable(format!(
                    "the file system on {} is damaged or unsupported: {error}",
                    volume.name
                ))
            })?;
        }
        self.mounted.set(Some(index));
        Ok(&self.appliance)
    }
}

impl Volume {
    fn file_system(&self) -> io::Result<(&str, u64)> {
        let inactive = |error| {
            unreadable(format!("the volume is damaged, or partly on another disk: {error}"))
        };
        let (kind, size_bytes) = self.content.as_ref().map_err(inactive)?;
        match kind.as_str() {
            "" => Err(unreadable("no known file system")),
            "crypto_LUKS" | "BitLocker" => Err(unreadable(format!("encrypted ({kind})"))),
            kind if kind == "swap" || kind.ends_with("_member") => {
                Err(unreadable(format!("{kind} is not a file system")))
            }
            kind => Ok((kind, *size_bytes)),
        }
    }
}

/// Names a partition by its number, and a logical volume as `/dev/mapper` does.
fn volume_name(device: &str) -> String {
    let name = device.trim_start_matches("/dev/");
    match name.strip_prefix("sda").filter(|_| !name.contains('/')) {
        Some("") => "whole".to_owned(),
        Some(number) => format!("part{number}"),
        None => name.replace('-', "--").replace('/', "-"),
    }
}

impl<'a> Node<'a> {
    /// Fails for an entry that cannot be restored; with [`io::ErrorKind::Unsupported`] if it has no data.
    pub(crate) fn metadata(&self) -> io::Result<Metadata> {
        let Some((volume, path)) = &self.place else { return Ok(Metadata::new(FileKind::Disk, 0)) };
        let (file_system, size_bytes) = self.disk.volumes[*volume].file_system()?;
        if path.as_bytes() == b"/" {
            return Ok(Metadata {
                detail: file_system.into(),
                ..Metadata::new(FileKind::Volume, size_bytes)
            });
        }
        let appliance = self.disk.mount(*volume)?;
        let stat = appliance.lstat(path)?;
        let [mode, uid, gid] =
            [stat.mode, stat.uid, stat.gid].map(|it| u32::try_from(it).unwrap_or(0));
        let (kind, detail) = match FileType::from_raw_mode(mode) {
            FileType::RegularFile => (FileKind::File, Vec::new()),
            FileType::Directory => (FileKind::Directory, Vec::new()),
            FileType::Symlink => (FileKind::Symlink, appliance.read_link(path)?.into_bytes()),
            _ => {
                return Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "devices, pipes and sockets are not restored",
                ));
            }
        };
        // That is how ntfs-3g shows a file that Windows has deduplicated, for example.
        if file_system == "ntfs" && detail.starts_with(b"unsupported reparse") {
            return Err(unreadable(String::from_utf8_lossy(&detail)));
        }
        let (size_bytes, modified_s) =
            (stat.size_bytes.try_into().map_err(unreadable)?, stat.modified_s.try_into().ok());
        Ok(Metadata { kind, size_bytes, mode: mode & 0o7777, uid, gid, modified_s, detail })
    }

    pub(crate) fn children(&self) -> io::Result<Children<'a>> {
        let node = |volume, path| Self { disk: self.disk, place: Some((volume, path)) };
        let mut children = Vec::new();
        if let Some((volume, path)) = &self.place {
            let prefix = path.as_bytes().strip_suffix(b"/").unwrap_or(path.as_bytes());
            for name in self.disk.mount(*volume)?.list(path)? {
                let child = node(*volume, CString::new([prefix, b"/", name.as_bytes()].concat())?);
                children.push((name.into_bytes(), child));
            }
        } else {
            let volumes = self.disk.volumes.iter().enumerate();
            children.extend(
                volumes.map(|(at, it)| (it.name.clone().into(), node(at, c"/".to_owned()))),
            );
        }
        children.retain(|(name, _)| !matches!(&name[..], b"." | b".."));
        children.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(children)
    }

    /// Returns a reader that yields exactly `size_bytes` of a regular file, or fails.
    pub(crate) fn open(&self, size_bytes: u64) -> io::Result<impl Read> {
        let (volume, path) = self.place.as_ref().ok_or(io::ErrorKind::IsADirectory)?;
        let appliance = self.disk.mount(*volume)?;
        Ok(FileContent { appliance, path, offset: 0, chunk: Cursor::default() }.take(size_bytes))
    }
}

/// A file whose end is an error.
struct FileContent<'a> {
    appliance: &'a Appliance,
    path: &'a CStr,
    offset: u64,
    chunk: Cursor<Vec<u8>>,
}

impl Read for FileContent<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            let data = self.appliance.read_at(self.path, self.offset)?;
            if data.is_empty() {
                return Err(unreadable(format!("a file ends after {} bytes", self.offset)));
            }
            (self.offset, self.chunk) = (self.offset + data.len() as u64, Cursor::new(data));
        }
        self.chunk.read(buffer)
    }
}

pub(crate) fn unreadable(reason: impl Display) -> io::Error {
    io::Error::other(reason.to_string())
}
