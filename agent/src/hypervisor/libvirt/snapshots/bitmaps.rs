//! Removes the dirty bitmaps and checkpoints of a domain, including those of other backup tools.
//! The next backup then reads the whole disks.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::path::PathBuf;

use virt::domain::Domain;
use virt::error::Error;
use virt::sys;

use crate::disk::qemu_img;
use crate::hypervisor::libvirt::qemu::QemuMonitor;
use crate::hypervisor::libvirt::{CallError, CallResult};

unsafe extern "C" {
    fn free(pointer: *mut c_void);
}

/// Removes all bitmaps and checkpoints of `domain`, whose writable qcow2 disks are `files`.
pub(super) fn remove_all(domain: &Domain, files: &[PathBuf]) -> CallResult<()> {
    if domain.is_active()? {
        QemuMonitor(domain).remove_bitmaps()?;
    } else {
        let removed = files.iter().try_for_each(|file| qemu_img::remove_bitmaps(file));
        removed.map_err(|why| CallError::Refused(format!("cannot remove dirty bitmaps: {why}")))?;
    }
    forget_checkpoints(domain)
}

pub(super) fn has_checkpoints(domain: &Domain) -> bool {
    // SAFETY: `domain` keeps the pointer valid. With a null list, libvirt only counts.
    unsafe { sys::virDomainListAllCheckpoints(domain.as_ptr(), std::ptr::null_mut(), 0) > 0 }
}

/// Deletes libvirt's metadata of all checkpoints.
fn forget_checkpoints(domain: &Domain) -> CallResult<()> {
    let mut list: *mut sys::virDomainCheckpointPtr = std::ptr::null_mut();
    let mut result = Ok(());
    // SAFETY: `domain` keeps the pointer valid. On success we own `list` and its `count` entries,
    // and free each of them once.
    unsafe {
        let count = sys::virDomainListAllCheckpoints(domain.as_ptr(), &raw mut list, 0);
        let count = usize::try_from(count).map_err(|_| Error::last_error())?;
        for at in 0..count {
            let checkpoint = *list.add(at);
            let flags = sys::VIR_DOMAIN_CHECKPOINT_DELETE_METADATA_ONLY;
            if sys::virDomainCheckpointDelete(checkpoint, flags) < 0 {
                result = Err(CallError::from(Error::last_error()));
            }
            sys::virDomainCheckpointFree(checkpoint);
        }
        free(list.cast());
    }
    result
}
