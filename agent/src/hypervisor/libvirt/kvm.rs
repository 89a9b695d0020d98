//! Checks that KVM works. Being able to open `/dev/kvm` is not sufficient.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// Creates and drops a KVM VM with one vCPU. The error names the step that failed.
pub(super) fn probe() -> Result<(), String> {
    let device = File::options()
        .read(true)
        .write(true)
        .open("/dev/kvm")
        .map_err(|error| format!("cannot open /dev/kvm: {error}"))?;
    let machine =
        make(&device, KVM_CREATE_VM).map_err(|error| format!("cannot create a KVM VM: {error}"))?;
    make(&machine, KVM_CREATE_VCPU)
        .map_err(|error| format!("cannot create a KVM vCPU: {error}"))?;
    Ok(())
}

/// `_IO(KVMIO, 0x01)` and `_IO(KVMIO, 0x41)` from linux/kvm.h. Both take an integer and return a
/// file descriptor.
const KVM_CREATE_VM: libc::Ioctl = 0xae01;
const KVM_CREATE_VCPU: libc::Ioctl = 0xae41;

fn make(parent: &impl AsRawFd, request: libc::Ioctl) -> io::Result<OwnedFd> {
    // SAFETY: the file is open. Both ioctls take an integer (0 is the default machine type or the
    // first vCPU) and return a new file descriptor that we own.
    unsafe {
        let fd = libc::ioctl(parent.as_raw_fd(), request, 0);
        if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(OwnedFd::from_raw_fd(fd)) }
    }
}
