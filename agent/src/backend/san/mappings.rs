//! The devices through which this host reaches the volumes of a SAN pool; see dmsetup(8).
//!
//! A device that is revoked while it is open fails all I/O from then on. The disk gets a new one if it
//! returns to this host, so a guest that has lost a disk can never write to it again.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::ByteCount;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::lun::Lun;
use super::roster::HostKey;
use super::volume_group::{SanVolume, VolumeGroup, VolumeVersion};
use crate::backend::helper::{self, dmsetup};
use crate::drives::writers;
use crate::files::{self, Fsync};

/// Seconds after which a device that nothing has opened is removed.
const IDLE_MAX_S: i64 = 600;

/// An entry of a host's list in the roster: the volume's name, its version, and whether it is open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attachment(pub(super) String, pub(super) VolumeVersion, pub(super) bool);

/// What this host knows about its use of one device. Like the mappings, it lasts until a reboot.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LocalState {
    #[serde(skip)]
    file: PathBuf,
    /// `None` until the host has registered and checked its mappings.
    pub(super) key: Option<HostKey>,
    /// The list that the roster has for that key.
    pub(super) published: Option<Vec<Attachment>>,
    mappings: Vec<Mapping>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Mapping {
    device: String,
    /// `None` once it is revoked.
    link: Option<String>,
    attachment: Attachment,
    /// The table in use. It is empty if that is not known.
    table: String,
    /// Why it could not be loaded the last time.
    #[serde(skip)]
    error: Option<io::Error>,
    /// When it was last attached or open, in seconds since boot.
    used_s: i64,
}

impl Mapping {
    fn path(&self) -> PathBuf {
        Path::new("/dev/mapper").join(&self.device)
    }

    fn load(&mut self, table: String) -> io::Result<()> {
        if !self.path().exists() {
            helper::create_device(&self.device, &table)?;
        } else if self.table != table {
            dmsetup(&["reload", &self.device, "--table", &table])?;
            dmsetup(&["resume", "--nolockfs", &self.device])?;
        }
        self.table = table;
        Ok(())
    }

    fn fail_io(&mut self) -> io::Result<()> {
        if !self.path().exists() {
            return Ok(());
        }
        self.load(format!("0 {} error", helper::size_of(&self.path())?.0 / ByteCount::SECTOR.0))
    }

    /// Returns whether the device is gone. It stays if a process has it open.
    fn remove(&self) -> bool {
        !self.path().exists() || (!self.attachment.2 && dmsetup(&["remove", &self.device]).is_ok())
    }

    fn make_link(&self, link: &Path) -> io::Result<()> {
        if fs::read_link(link).is_ok_and(|it| it == self.path()) {
            return Ok(());
        }
        // It may lead to a LUN that has been replaced by its copy.
        files::remove(link)?;
        link.parent().map_or(Ok(()), fs::create_dir_all)?;
        symlink(self.path(), link)
    }

    fn unlink(&mut self) -> io::Result<()> {
        let Some(link) = self.link.as_deref().map(Path::new) else { return Ok(()) };
        files::remove(link)?;
        let _ = link.parent().map(fs::remove_dir);
        self.link = None;
        Ok(())
    }
}

impl LocalState {
    /// Reads the state for the device `id`, which the caller has locked on this host.
    pub(super) fn load(id: &str) -> io::Result<Self> {
        let file = helper::state_file(id).with_extension("json");
        let state =
            files::optional(fs::read(&file))?.map(|it| serde_json::from_slice(&it)).transpose()?;
        Ok(Self { file, ..state.unwrap_or_default() })
    }

    pub(super) fn save(&self) -> io::Result<()> {
        files::replace(&self.file, &serde_json::to_vec(self)?, Fsync::No)
    }

    /// Holds all I/O until [`Self::load_tables`] or [`Self::fail_io`], and forgets the key.
    pub(super) fn suspend(&mut self) -> io::Result<()> {
        (self.key, self.published) = (None, None);
        self.mappings.iter_mut().for_each(|it| it.table.clear());
        self.save()?;
        let mut existing = self.mappings.iter().filter(|it| it.path().exists());
        existing.try_for_each(|it| dmsetup(&["suspend", "--nolockfs", &it.device]))
    }

    /// Makes all I/O fail until [`Self::load_tables`], which pauses the guests.
    pub(super) fn fail_io(&mut self) {
        self.mappings.iter_mut().for_each(|it| drop(it.fail_io()));
    }

    /// Finds out which devices are open for writing.
    pub(super) fn check_writers(&mut self) -> io::Result<()> {
        let open =
            if self.mappings.is_empty() { BTreeSet::new() } else { writers::open_devices()? };
        for mapping in &mut self.mappings {
            mapping.attachment.2 =
                mapping.path().metadata().is_ok_and(|it| open.contains(&it.rdev()));
            mapping.used_s = if mapping.attachment.2 { now_s() } else { mapping.used_s };
        }
        Ok(())
    }

    /// Revokes the mappings that `group` no longer admits, and removes those that are not needed.
    pub(super) fn prune(&mut self, group: &VolumeGroup) -> io::Result<()> {
        let mut at = 0;
        while let Some(mapping) = self.mappings.get_mut(at) {
            let Attachment(volume, version, _) = &mapping.attachment;
            let is_valid = mapping.link.is_some()
                && group.volumes.get(volume).is_some_and(|it| it.admits(*version));
            if !is_valid {
                mapping.fail_io()?;
                mapping.unlink()?;
            }
            if (!is_valid || now_s() - mapping.used_s > IDLE_MAX_S) && mapping.remove() {
                mapping.unlink()?;
                self.mappings.remove(at);
            } else {
                at += 1;
            }
        }
        Ok(())
    }

    /// Has the next [`Self::prune`] remove the mappings below `prefix` that are not open.
    pub(super) fn expire(&mut self, prefix: &str) {
        let below = self
            .mappings
            .iter_mut()
            .filter(|it| it.link.as_ref().is_some_and(|it| it.starts_with(prefix)));
        below.for_each(|it| it.used_s = -IDLE_MAX_S);
    }

    /// Plans a device for `volume` at `link`, unless there is one. [`Self::prune`] must have seen the
    /// latest change.
    pub(super) fn attach(&mut self, link: String, volume: &SanVolume) {
        if let Some(known) = self.mappings.iter_mut().find(|it| it.link.as_ref() == Some(&link)) {
            known.used_s = now_s();
            return;
        }
        self.mappings.push(Mapping {
            device: format!("novacron.{}.{:x}", volume.name, Uuid::new_v4().as_fields().0),
            link: Some(link),
            attachment: Attachment(volume.name.clone(), volume.version(), false),
            table: String::new(),
            error: None,
            used_s: now_s(),
        });
    }

    /// Keeps the mappings of `volume` valid when this host claims it with `epoch`.
    pub(super) fn raise_epoch(&mut self, volume: &str, epoch: u64) {
        let own = self.mappings.iter_mut().filter(|it| it.attachment.0 == volume);
        own.for_each(|it| it.attachment.1.epoch = Some(epoch));
    }

    /// Returns the name of the volume at `link`.
    pub(super) fn volume_at(&self, link: &str) -> Option<&String> {
        self.mappings.iter().find(|it| it.link.as_deref() == Some(link)).map(|it| &it.attachment.0)
    }

    /// Returns the volumes that this host can write to.
    pub(super) fn attachments(&self) -> Vec<Attachment> {
        self.mappings
            .iter()
            .filter(|it| it.link.is_some())
            .map(|it| it.attachment.clone())
            .collect()
    }

    /// Makes each device show all of its volume. The other hosts must know the attachments by now.
    pub(super) fn load_tables(&mut self, lun: &Lun, group: &VolumeGroup) -> io::Result<()> {
        let (number, sector) = (helper::device_number(&lun.device())?, ByteCount::SECTOR.0);
        for mapping in &mut self.mappings {
            let Some((link, volume)) =
                mapping.link.clone().zip(group.volumes.get(&mapping.attachment.0))
            else {
                continue;
            };
            let lines = volume.pieces.iter().map(|(offset, (start, len))| {
                format!("{} {} linear {number} {}", offset / sector, len / sector, start / sector)
            });
            let loaded = mapping.load(Vec::from_iter(lines).join("\n"));
            // One disk that fails, such as one in a new part of the device, must not hold up the others.
            if loaded.is_err() && mapping.table.is_empty() {
                mapping.fail_io()?;
            }
            mapping.error = loaded.and_then(|()| mapping.make_link(Path::new(&link))).err();
        }
        Ok(())
    }

    /// Fails if [`Self::load_tables`] has failed for the device at `link`.
    pub(super) fn check_loaded(&mut self, link: &str) -> io::Result<()> {
        let mapping = self.mappings.iter_mut().find(|it| it.link.as_deref() == Some(link));
        mapping.and_then(|it| it.error.take()).map_or(Ok(()), Err)
    }
}

fn now_s() -> i64 {
    clock_gettime(ClockId::Monotonic).tv_sec
}
