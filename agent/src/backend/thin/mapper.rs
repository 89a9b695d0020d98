//! The device through which a guest reaches a thin volume; see dmsetup(8).
//!
//! It is a linear mapping whose table can change while it is open. That puts DRBD under a running guest,
//! or takes it away, and gives the disk the same path on every host.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::storage::pool::PoolBackend;
use novacron_protocol::{ByteCount, Digest};

use super::engine;
use crate::backend::helper::{LINK_DIR, create_device, device_number, dmsetup, size_of, sysfs_dir};
use crate::files;

/// A linear mapping, which need not exist. The methods block, and only `exists` works without privileges.
#[derive(Debug)]
pub(super) struct LinearDevice {
    name: String,
    link: Option<PathBuf>,
}

impl LinearDevice {
    /// The device for the guest of the volume `name`.
    pub(super) fn of_volume(location: &PoolBackend, name: &str) -> Self {
        let link = guest_path(location, name);
        let name = format!("{name}.{:.8}", Digest::of(link.as_bytes()).to_string());
        Self { name, link: Some(link.into()) }
    }

    pub(super) fn named(name: String) -> Self {
        Self { name, link: None }
    }

    pub(super) fn path(&self) -> PathBuf {
        Path::new("/dev/mapper").join(&self.name)
    }

    pub(super) fn exists(&self) -> bool {
        self.link.as_ref().map_or_else(|| self.path().exists(), |link| link.exists())
    }

    /// Makes the device show all of the block device `target`. Requests in flight complete first.
    pub(super) fn point_to(&self, target: &Path) -> io::Result<()> {
        let (number, sectors) = (device_number(target)?, size_of(target)?.0 / ByteCount::SECTOR.0);
        let table = format!("0 {sectors} linear {number} 0");
        if !self.path().exists() {
            create_device(&self.name, &table)?;
        } else if !self.shows(target)? {
            dmsetup(&["reload", &self.name, "--table", &table])?;
            dmsetup(&["resume", &self.name])?;
        }
        let Some(link) = self.link.as_ref().filter(|link| !link.is_symlink()) else {
            return Ok(());
        };
        link.parent().map_or(Ok(()), fs::create_dir_all)?;
        symlink(self.path(), link)
    }

    /// Fails if the device is open. Idempotent.
    pub(super) fn remove(&self) -> io::Result<()> {
        if self.path().exists() {
            dmsetup(&["remove", "--retry", &self.name])?;
        }
        self.link.as_deref().map_or(Ok(()), files::remove)
    }

    pub(super) fn shows(&self, target: &Path) -> io::Result<bool> {
        let kernel_name = fs::canonicalize(sysfs_dir(target)?)?;
        let below = sysfs_dir(&self.path())?.join("slaves");
        let is_below = kernel_name.file_name().is_some_and(|name| below.join(name).exists());
        Ok(is_below && size_of(&self.path())? == size_of(target)?)
    }
}

/// Returns the path at which a guest opens the volume `name`.
pub(super) fn guest_path(location: &PoolBackend, name: &str) -> String {
    format!("{LINK_DIR}/{}/{location}/{name}", location.kind())
}

/// Undoes [`guest_path`].
pub(super) fn parse_guest_path(path: &Path) -> Option<(PoolBackend, String)> {
    let (kind, rest) = path.strip_prefix(LINK_DIR).ok()?.to_str()?.split_once('/')?;
    let (pool, name) = rest.rsplit_once('/')?;
    let location = match kind {
        "zfs" => PoolBackend::Zfs { dataset: pool.to_owned() },
        _ => {
            let (group, pool) = pool.split_once('/')?;
            PoolBackend::LvmThin {
                volume_group: group.parse().ok()?,
                thin_pool: pool.parse().ok()?,
            }
        }
    };
    (location.kind() == kind && engine::is_own(name)).then(|| (location, name.to_owned()))
}
