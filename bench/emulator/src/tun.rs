//! TUN devices with segmentation offload.
//!
//! With virtio-net headers and offloads enabled, the kernel exchanges batches of up to 64 KiB of
//! TCP or UDP along with their segment size. A batch costs one system call and one pass through the
//! network stack, which allows high link rates on a small machine.

#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::ioctl::{self, IntegerSetter, Setter};

/// A TUN device in a network namespace.
#[derive(Debug)]
pub(crate) struct Tun {
    fd: OwnedFd,
}

impl Tun {
    /// Creates the device `name` in the calling thread's network namespace. The kernel removes it
    /// when its last descriptor is closed.
    pub(crate) fn create(name: &str) -> io::Result<Self> {
        let fd = OwnedFd::from(File::options().read(true).write(true).open(DEVICE)?);
        let request = Request::new(name)?;
        // SAFETY: TUNSETIFF reads a `struct ifreq`, whose layout and size `Request` has.
        unsafe { ioctl::ioctl(&fd, Setter::<TUNSETIFF, Request>::new(request)) }?;
        // SAFETY: TUNSETOFFLOAD takes an integer argument, so the kernel dereferences no pointer.
        unsafe { ioctl::ioctl(&fd, IntegerSetter::<TUNSETOFFLOAD>::new_usize(OFFLOADS)) }?;
        fcntl_setfl(&fd, OFlags::NONBLOCK)?;
        Ok(Self { fd })
    }

    /// Reads one frame with its virtio-net header and returns its length, or `None` if no frame is
    /// queued.
    pub(crate) fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        match rustix::io::read(&self.fd, buffer) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes one frame with its virtio-net header into the network namespace.
    pub(crate) fn send(&self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        rustix::io::writev(&self.fd, parts)?;
        Ok(())
    }
}

impl AsFd for Tun {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// `struct ifreq` of linux/if.h, as TUNSETIFF reads it.
#[repr(C)]
#[derive(Debug)]
struct Request {
    name: [u8; 16],
    flags: u16,
    /// Padding to the size of the `ifreq` union.
    rest: [u8; 22],
}

impl Request {
    fn new(name: &str) -> io::Result<Self> {
        let mut request = Self { name: [0; 16], flags: FLAGS, rest: [0; 22] };
        if name.len() >= request.name.len() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a device's name is too long"));
        }
        request.name[..name.len()].copy_from_slice(name.as_bytes());
        Ok(request)
    }
}

/// Maximum IPv4 packet size plus room for the virtio-net header.
pub(crate) const PACKET_BYTES_MAX: usize = 65_535 + 64;

const DEVICE: &str = "/dev/net/tun";
// From linux/if_tun.h: `_IOW('T', 202, int)` and `_IOW('T', 208, unsigned int)`.
const TUNSETIFF: ioctl::Opcode = 0x4004_54ca;
const TUNSETOFFLOAD: ioctl::Opcode = 0x4004_54d0;
/// `IFF_TUN | IFF_NO_PI | IFF_VNET_HDR`: the device carries IP packets, each with a virtio-net
/// header as its only prefix.
const FLAGS: u16 = 0x0001 | 0x1000 | 0x4000;
/// `TUN_F_CSUM | TUN_F_TSO4 | TUN_F_USO4 | TUN_F_USO6`. The kernel requires both USO flags
/// together.
const OFFLOADS: usize = 0x01 | 0x02 | 0x20 | 0x40;
