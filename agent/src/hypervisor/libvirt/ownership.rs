//! Gives QEMU's user the disks in shared directories, and the devices that a running guest gains.
//!
//! libvirt normally does this at each start, and returns a disk to root when the guest stops or
//! fails to start. On NFS, that would take the disk away from a guest that runs on another host.
//! Shared disks therefore opt out of libvirt's relabelling, and keep QEMU's user as their owner.
//!
//! With AppArmor, libvirt 9.0 fails to restore the label of the device that a block copy leaves, so
//! that device's number stays "in use" in the guest's private `/dev`. The next volume gets the same
//! number, and libvirt accepts it only if it belongs to QEMU already.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown, lchown};
use std::path::Path;

use roxmltree::Document;
use virt::domain::Domain;

use super::{CallError, CallResult};
use crate::disk::{DiskLocation, qemu_img};
use crate::hypervisor::domain_xml::source;
use crate::hypervisor::xml::element;

/// Prepares the disks in `xml`, which is a definition of `domain` or one `disk` element.
pub(super) fn grant(domain: &Domain, xml: &str) -> CallResult<()> {
    let document = Document::parse(xml)?;
    let files: Vec<&Path> = document.descendants().filter_map(source::shared_file).collect();
    let added = source::of_node(document.root_element());
    let device = added.as_ref().and_then(DiskLocation::device);
    if files.is_empty() && device.is_none() {
        return Ok(());
    }
    let Some(owner) = qemu_owner(&domain.connect()?.capabilities()?) else { return Ok(()) };
    let refuse = |path: &Path, error| {
        CallError::Refused(format!("cannot make QEMU the owner of {}: {error}", path.display()))
    };
    if let Some(device) = device {
        chown(device, Some(owner.0), Some(owner.1)).map_err(|error| refuse(device, error))?;
    }
    files.into_iter().try_for_each(|it| set_owner(it, owner).map_err(|error| refuse(it, error)))
}

/// Returns QEMU's user and group id, which libvirt's capabilities give as `+64055:+108`.
fn qemu_owner(capabilities: &str) -> Option<(u32, u32)> {
    let document = Document::parse(capabilities).ok()?;
    let mut models = document.descendants().filter(|node| node.has_tag_name("secmodel"));
    let dac = models.find(|it| element(*it, "model").and_then(|it| it.text()) == Some("dac"))?;
    let (user, group) = element(dac, "baselabel")?.text()?.split_once(':')?;
    user.parse().ok().zip(group.parse().ok())
}

fn set_owner(file: &Path, (user, group): (u32, u32)) -> io::Result<()> {
    if fs::metadata(file)?.uid() == user {
        return Ok(());
    }
    // The base image comes first, so that an interrupted change is repeated.
    let info = qemu_img::query(&["info", "--force-share"], file).map_err(io::Error::other)?;
    // The pool's copy of an image lies beside the disk. The header must not give away any other file.
    let base = info["full-backing-filename"]
        .as_str()
        .map(Path::new)
        .filter(|it| it.parent() == file.parent());
    base.into_iter().chain([file]).try_for_each(|path| lchown(path, Some(user), Some(group)))
}
