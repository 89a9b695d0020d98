//! Keeps the targets of several mirror jobs accessible under AppArmor.
//!
//! When one job ends, libvirt 11.3 rebuilds the guest's profile without the targets of the others.
//! QEMU therefore gets hard links with names that `packaging/apparmor/libvirt-qemu` always allows.
//! The names are random, and no guest's QEMU may list the directories.

use std::fs;
use std::path::PathBuf;

use novacron_protocol::VmId;
use uuid::Uuid;

use crate::disk::DiskCopy;

/// Hard links that are removed on drop.
pub(super) struct TargetLinks(Vec<PathBuf>);

impl TargetLinks {
    /// Replaces the target files of `copies` by links. A target that cannot be linked keeps its name.
    pub(super) fn substitute(vm: VmId, copies: &mut [DiskCopy]) -> Self {
        let prefix = format!("novacron-mirror-{vm}-");
        // An agent that crashed has left its links behind.
        let dirs = copies.iter().filter_map(|copy| fs::read_dir(copy.to.file()?.parent()?).ok());
        for entry in dirs.flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(&prefix) {
                let _ = fs::remove_file(entry.path());
            }
        }
        let link = |copy: &mut DiskCopy| {
            let target = copy.to.file()?;
            let link = target.with_file_name(format!("{prefix}{}.qcow2", Uuid::new_v4()));
            fs::hard_link(target, &link).ok()?;
            copy.to = link.clone().into();
            Some(link)
        };
        Self(if copies.len() > 1 {
            copies.iter_mut().filter_map(link).collect()
        } else {
            Vec::new()
        })
    }
}

impl Drop for TargetLinks {
    fn drop(&mut self) {
        for link in &self.0 {
            let _ = fs::remove_file(link);
        }
    }
}
