//! Checks the host's drives and folders in a domain before it starts.

use std::fs;
use std::path::{Path, PathBuf};

use novacron_protocol::VmId;
use parking_lot::Mutex;
use roxmltree::Document;

use super::connection::Connection;
use super::{CallError, CallResult};
use crate::backend::{guest_drives, san};
use crate::drives::writers;
use crate::hypervisor::domain_xml::host_devices;

/// Keeps two guests from starting together with one drive, which can have several names.
static STARTING: Mutex<()> = Mutex::new(());

impl Connection {
    /// Runs `start`, unless the inactive domain of `vm` would get a drive that is in use, or a folder
    /// that leads elsewhere.
    pub(super) fn with_host_devices(
        &self,
        vm: VmId,
        start: impl FnOnce() -> CallResult<()>,
    ) -> CallResult<()> {
        let domain = self.domain(vm)?;
        let xml = domain.xml_desc(0)?;
        if !host_devices::are_in(&xml) || domain.is_active()? {
            return start();
        }
        let (document, _starting) = (Document::parse(&xml)?, STARTING.lock());
        for folder in host_devices::folders(&document) {
            if resolve(folder)? != folder {
                return Err(refused(folder, "its path has a symbolic link"));
            }
        }
        let mut taken = Vec::new();
        for drive in host_devices::drives(&document) {
            let device = resolve(drive)?;
            if san::holds_pool(&device) {
                return Err(refused(drive, "it holds a SAN pool"));
            }
            if writers::is_claimed(&device) {
                return Err(refused(drive, "the host is using it; see `novacron host disks`"));
            }
            if taken.contains(&device) || self.has_guest_with(&device)? {
                return Err(refused(drive, "a guest has it under another name"));
            }
            guest_drives::hide(drive).map_err(|error| refused(drive, &error.to_string()))?;
            taken.push(device);
        }
        start()
    }

    /// QEMU's locks do not tell, because each guest has a private `/dev`.
    fn has_guest_with(&self, device: &Path) -> CallResult<bool> {
        let active = self.domains()?.into_iter().filter(|it| it.is_active().unwrap_or(false));
        for xml in active.filter_map(|it| it.xml_desc(0).ok()) {
            let document = Document::parse(&xml)?;
            let mut paths = document.descendants().filter_map(|it| it.attribute("dev"));
            if paths.any(|path| fs::canonicalize(path).is_ok_and(|it| is_part_of(&it, device))) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether `device` is `drive` or one of its partitions.
fn is_part_of(device: &Path, drive: &Path) -> bool {
    let names = drive.file_name().zip(device.file_name());
    device == drive
        || names.is_some_and(|(drive, part)| {
            Path::new("/sys/block").join(drive).join(part).join("partition").exists()
        })
}

fn resolve(path: &Path) -> CallResult<PathBuf> {
    fs::canonicalize(path).map_err(|error| refused(path, &error.to_string()))
}

fn refused(path: &Path, cause: &str) -> CallError {
    CallError::Refused(format!("cannot give {} to the guest: {cause}", path.display()))
}
