//! A shared block device, with the paths that lead to it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use novacron_protocol::ByteCount;
use rustix::fs::{Mode, OFlags};

use crate::backend::helper;

/// The unit of direct I/O, which suits every sector size.
pub(super) const BLOCK_BYTES: usize = 4096;

/// The kernel's name of a multipath device, a SCSI disk with one path, or an NVMe namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lun(String);

/// A [`Lun`] that is open for direct I/O, because other hosts change it.
#[derive(Debug)]
pub(super) struct LunFile(File);

/// Returns the text of a file in `/sys`, which is empty if the file cannot be read.
pub(super) fn attribute(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap_or_default().trim().to_owned()
}

/// Returns the paths of the entries of a directory that may be missing.
pub(super) fn entries(dir: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Runs a command of multipathd(8).
pub(super) fn multipathd(args: &[&str]) -> io::Result<String> {
    helper::run("multipath-tools", Command::new("multipathd").args(args)).map_err(|error| {
        io::Error::other(format!(
            "multipathd {}: {error}; check that multipathd.service runs",
            args[0]
        ))
    })
}

impl Lun {
    /// Returns the device that `path` in `/dev` or `/sys` names, or the multipath device that has it.
    pub(super) fn of(path: &Path) -> Self {
        let named =
            |it: &Path| Self(it.file_name().unwrap_or_default().to_string_lossy().into_owned());
        let own = named(path);
        let mut holders = entries(own.sysfs().join("holders")).map(|it| named(&it));
        holders.find(|it| it.multipath_name().is_some()).unwrap_or(own)
    }

    pub(super) fn name(&self) -> &str {
        &self.0
    }

    pub(super) fn device(&self) -> PathBuf {
        Path::new("/dev").join(&self.0)
    }

    /// Returns the name by which multipathd knows the device, if it is one of its maps.
    pub(super) fn multipath_name(&self) -> Option<String> {
        let dir = self.sysfs();
        attribute(&dir, "dm/uuid").starts_with("mpath-").then(|| attribute(&dir, "dm/name"))
    }

    /// Returns the identifier that is the same on every host.
    pub(super) fn wwid(&self) -> Option<String> {
        let mut ids = self
            .paths()
            .into_iter()
            .flat_map(|it| ["wwid", "device/wwid"].map(|name| attribute(&it.sysfs(), name)));
        ids.find(|it| !it.is_empty()).map(|it| it.replace(' ', ""))
    }

    /// Returns a name that tells the device from a copy of it, also while its paths are down.
    pub(super) fn serial(&self) -> String {
        let ids = ["dm/uuid", "wwid", "device/wwid"].map(|name| attribute(&self.sysfs(), name));
        blake3::hash(ids.concat().as_bytes()).to_hex()[..16].to_owned()
    }

    /// Returns the devices that take reservation commands, without those that are known to be down. NVMe
    /// has one for all paths.
    pub(super) fn paths(&self) -> Vec<Self> {
        let mut all = match self.multipath_name() {
            Some(_) => Vec::from_iter(
                entries(self.sysfs().join("slaves"))
                    .filter_map(|it| Some(Self(it.file_name()?.to_str()?.to_owned()))),
            ),
            None => vec![self.clone()],
        };
        all.retain(|it| it.is_nvme() || attribute(&it.sysfs(), "device/state") == "running");
        all
    }

    pub(super) fn is_nvme(&self) -> bool {
        self.0.starts_with("nvme")
    }

    /// Whether the device is a whole one, and of a kind that has persistent reservations.
    pub(super) fn is_supported(&self) -> bool {
        let is_known =
            self.is_nvme() || self.0.starts_with("sd") || self.multipath_name().is_some();
        is_known && self.sysfs().exists()
    }

    pub(super) fn size(&self) -> io::Result<ByteCount> {
        helper::size_of(&self.device())
    }

    /// Tells the kernel if the storage has made a SCSI device larger. NVMe does that by itself.
    pub(super) fn follow_size(&self) -> io::Result<()> {
        let paths = self.paths();
        let Some(first) = paths.first().filter(|it| !it.is_nvme()) else { return Ok(()) };
        let mut command = Command::new("sg_readcap");
        let text =
            helper::run("sg3-utils", command.args(["--brief", "--readonly"]).arg(first.device()))?;
        let numbers =
            text.split_whitespace().map(|it| u64::from_str_radix(it.trim_start_matches("0x"), 16));
        if numbers.product::<Result<u64, _>>().map_err(io::Error::other)? <= self.size()?.0 {
            return Ok(());
        }
        paths.iter().try_for_each(Self::rescan)?;
        self.multipath_name().map_or(Ok(()), |name| multipathd(&["resize", "map", &name]).map(drop))
    }

    /// Makes the kernel pass flushes on, if the storage has a write cache. The host must be registered, and
    /// the tables of the devices on top must be loaded afterwards.
    ///
    /// A reserved SCSI device may not tell an unregistered host its cache mode. Linux then assumes that there is no
    /// cache, and drops every flush; see `findings/tgt-reserved-cache-mode.sh`.
    pub(super) fn follow_cache_mode(&self) -> io::Result<()> {
        let paths = self.paths();
        let mut doubtful = paths.iter().filter(|it| !it.is_nvme() && !it.sends_flushes());
        doubtful.try_for_each(Self::rescan)?;
        let is_stale = || !self.sends_flushes() && paths.iter().any(Self::sends_flushes);
        if let Some(name) = self.multipath_name().filter(|_| is_stale()) {
            multipathd(&["reload", "map", &name])?;
        }
        match is_stale() {
            true => {
                Err(io::Error::other("its multipath device does not flush the storage's cache"))
            }
            false => Ok(()),
        }
    }

    fn sends_flushes(&self) -> bool {
        attribute(&self.sysfs(), "queue/write_cache") == "write back"
    }

    /// Has the kernel read the properties of a SCSI disk again.
    fn rescan(&self) -> io::Result<()> {
        fs::write(self.sysfs().join("device/rescan"), "1")
    }

    pub(super) fn open(&self, access: OFlags) -> io::Result<LunFile> {
        let flags = access | OFlags::DIRECT | OFlags::CLOEXEC;
        Ok(LunFile(rustix::fs::open(self.device(), flags, Mode::empty())?.into()))
    }

    fn sysfs(&self) -> PathBuf {
        Path::new("/sys/block").join(&self.0)
    }
}

impl LunFile {
    /// `offset` is a multiple of [`BLOCK_BYTES`].
    pub(super) fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        with_aligned(len, |buffer| {
            self.0.read_exact_at(buffer, offset).map(|()| buffer[..len].to_vec())
        })
    }

    /// Writes `bytes`, and zeros up to the end of the block.
    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        with_aligned(bytes.len(), |buffer| {
            buffer[..bytes.len()].copy_from_slice(bytes);
            self.0.write_all_at(buffer, offset)
        })
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[cfg(test)]
impl From<File> for LunFile {
    fn from(file: File) -> Self {
        Self(file)
    }
}

fn with_aligned<T>(len: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
    let len = len.next_multiple_of(BLOCK_BYTES);
    let mut memory = vec![0; len + BLOCK_BYTES];
    let start = memory.as_ptr().align_offset(BLOCK_BYTES);
    work(&mut memory[start..start + len])
}
