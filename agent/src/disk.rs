//! Disk file primitives shared by the hypervisor drivers and storage.

pub mod qemu_img;
