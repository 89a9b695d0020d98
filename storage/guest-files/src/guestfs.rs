//! The calls of libguestfs that the worker needs; see guestfs(3).
//!
//! The library is loaded at run time, so that a host without it loses only this feature.
#![allow(unsafe_code, reason = "libguestfs is a C library")]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io;
use std::ptr::{self, NonNull};

use libloading::Library;

type Handle = *mut c_void;
type Text = *const c_char;

/// Memory of the VM. Mounting needs far less than the default of 1,280 MiB.
const MEMORY_MIB: c_int = 512;
/// Keys of `guestfs_add_drive_opts` and `guestfs_disk_create`, from `guestfs.h`.
const DRIVE_FORMAT: c_int = 1;
const DRIVE_CACHE_MODE: c_int = 9;
const BACKING_FILE: c_int = 0;
const BACKING_FORMAT: c_int = 1;
const END_OF_OPTIONS: c_int = -1;

/// Declares [`Functions`], with a field for each `guestfs_` symbol.
macro_rules! functions {
    ($($name:ident: $signature:ty,)*) => {
        struct Functions {
            $($name: $signature,)*
        }

        impl Functions {
            fn load() -> Result<Self, libloading::Error> {
                // SAFETY: the library has a stable ABI, the signatures are those of `guestfs.h`, and
                // it is never unloaded.
                unsafe {
                    let library = Box::leak(Box::new(Library::new("libguestfs.so.0")?));
                    Ok(Self { $($name: *library.get(concat!("guestfs_", stringify!($name)).as_bytes())?,)* })
                }
            }
        }
    };
}

functions! {
    create: unsafe extern "C" fn() -> Handle,
    close: unsafe extern "C" fn(Handle),
    last_error: unsafe extern "C" fn(Handle) -> Text,
    set_error_handler: unsafe extern "C" fn(Handle, *const c_void, *const c_void),
    set_autosync: unsafe extern "C" fn(Handle, c_int) -> c_int,
    set_backend: unsafe extern "C" fn(Handle, Text) -> c_int,
    set_backend_setting: unsafe extern "C" fn(Handle, Text, Text) -> c_int,
    set_memsize: unsafe extern "C" fn(Handle, c_int) -> c_int,
    disk_create: unsafe extern "C" fn(Handle, Text, Text, i64, ...) -> c_int,
    add_drive_opts: unsafe extern "C" fn(Handle, Text, ...) -> c_int,
    launch: unsafe extern "C" fn(Handle) -> c_int,
    dmesg: unsafe extern "C" fn(Handle) -> *mut c_char,
    list_partitions: unsafe extern "C" fn(Handle) -> *mut *mut c_char,
    lvs: unsafe extern "C" fn(Handle) -> *mut *mut c_char,
    vfs_type: unsafe extern "C" fn(Handle, Text) -> *mut c_char,
    blockdev_getsize64: unsafe extern "C" fn(Handle, Text) -> i64,
    umount_all: unsafe extern "C" fn(Handle) -> c_int,
    mount_options: unsafe extern "C" fn(Handle, Text, Text, Text) -> c_int,
    ls: unsafe extern "C" fn(Handle, Text) -> *mut *mut c_char,
    lstatns: unsafe extern "C" fn(Handle, Text) -> *mut Stat,
    readlink: unsafe extern "C" fn(Handle, Text) -> *mut c_char,
    pread: unsafe extern "C" fn(Handle, Text, c_int, i64, *mut usize) -> *mut u8,
}

unsafe extern "C" {
    fn free(allocation: *mut c_void);
}

/// The leading fields of `struct guestfs_statns`.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Stat {
    _device_and_inode: [i64; 2],
    pub(crate) mode: i64,
    _links: i64,
    pub(crate) uid: i64,
    pub(crate) gid: i64,
    _special_device: i64,
    pub(crate) size_bytes: i64,
    _blocks_and_access_time: [i64; 4],
    pub(crate) modified_s: i64,
}

/// A running VM that sees one disk as `/dev/sda`.
pub(crate) struct Appliance {
    call: Functions,
    handle: Handle,
}

impl Appliance {
    /// Boots the VM. What it writes, such as a replayed journal, goes to the new file `overlay`.
    pub(crate) fn launch(disk: &CStr, overlay: &CStr, uses_kvm: bool) -> io::Result<Self> {
        let call = Functions::load().map_err(|error| {
            io::Error::other(format!(
                "install libguestfs on this host (Debian: libguestfs0): {error}"
            ))
        })?;
        // SAFETY: the function has no preconditions.
        let handle =
            NonNull::new(unsafe { (call.create)() }).ok_or(io::ErrorKind::OutOfMemory)?.as_ptr();
        let this = Self { call, handle };
        let [disk, overlay, raw, qcow2, cache] =
            [disk, overlay, c"raw", c"qcow2", c"unsafe"].map(CStr::as_ptr);
        let call = &this.call;
        // SAFETY: the handle is open, and each list of options has pairs of key and string.
        unsafe {
            (call.set_error_handler)(handle, ptr::null(), ptr::null());
            this.check((call.set_autosync)(handle, 0))?;
            this.check((call.set_backend)(handle, c"direct".as_ptr()))?;
            if !uses_kvm {
                // libguestfs takes any /dev/kvm that it can open, also one on which guests hang.
                this.check((call.set_backend_setting)(
                    handle,
                    c"force_tcg".as_ptr(),
                    c"1".as_ptr(),
                ))?;
            }
            this.check((call.set_memsize)(handle, MEMORY_MIB))?;
            this.check((call.disk_create)(
                handle,
                overlay,
                qcow2,
                -1,
                BACKING_FILE,
                disk,
                BACKING_FORMAT,
                raw,
                END_OF_OPTIONS,
            ))?;
            this.check((call.add_drive_opts)(
                handle,
                overlay,
                DRIVE_FORMAT,
                qcow2,
                DRIVE_CACHE_MODE,
                cache,
                END_OF_OPTIONS,
            ))?;
            this.check((call.launch)(handle))?;
        }
        Ok(this)
    }

    pub(crate) fn kernel_log(&self) -> io::Result<CString> {
        // SAFETY: the handle is open, and the caller owns the result.
        unsafe { self.take_text((self.call.dmesg)(self.handle)) }
    }

    /// Lists devices such as `/dev/sda1`.
    pub(crate) fn partitions(&self) -> io::Result<Vec<CString>> {
        // SAFETY: the handle is open, and the caller owns the result.
        unsafe { self.take_list((self.call.list_partitions)(self.handle)) }
    }

    /// Lists devices of the form `/dev/GROUP/NAME`.
    pub(crate) fn logical_volumes(&self) -> io::Result<Vec<CString>> {
        // SAFETY: the handle is open, and the caller owns the result.
        unsafe { self.take_list((self.call.lvs)(self.handle)) }
    }

    /// Returns what blkid(8) finds on `device`, or an empty string.
    pub(crate) fn content_type(&self, device: &CStr) -> io::Result<CString> {
        // SAFETY: the handle is open, and the caller owns the result.
        unsafe { self.take_text((self.call.vfs_type)(self.handle, device.as_ptr())) }
    }

    pub(crate) fn size_bytes(&self, device: &CStr) -> io::Result<u64> {
        // SAFETY: the handle is open.
        let size = unsafe { (self.call.blockdev_getsize64)(self.handle, device.as_ptr()) };
        size.try_into().map_err(|_| self.error())
    }

    /// Makes `device` the root of all paths.
    pub(crate) fn mount(&self, device: &CStr, options: &CStr) -> io::Result<()> {
        // SAFETY: the handle is open.
        unsafe {
            self.check((self.call.umount_all)(self.handle))?;
            self.check((self.call.mount_options)(
                self.handle,
                options.as_ptr(),
                device.as_ptr(),
                c"/".as_ptr(),
            ))
        }
    }

    pub(crate) fn list(&self, directory: &CStr) -> io::Result<Vec<CString>> {
        // SAFETY: the handle is open, and the caller owns the result.
        unsafe { self.take_list((self.call.ls)(self.handle, directory.as_ptr())) }
    }

    pub(crate) fn lstat(&self, path: &CStr) -> io::Result<Stat> {
        // SAFETY: the handle is open, and the caller owns the result, which has no inner allocations.
        unsafe { self.take((self.call.lstatns)(self.handle, path.as_ptr()), |stat| *stat) }
    }

    pub(crate) fn read_link(&self, path: &CStr) -> io::Result<CString> {
        // SAFETY: the handle is open, and the caller owns the result.
        unsafe { self.take_text((self.call.readlink)(self.handle, path.as_ptr())) }
    }

    /// Reads up to 1 MiB, well below the library's limit for a message.
    pub(crate) fn read_at(&self, path: &CStr, offset: u64) -> io::Result<Vec<u8>> {
        let (mut len, offset) = (0, offset.try_into().map_err(io::Error::other)?);
        // SAFETY: the handle is open, and the caller owns the `len` bytes of the result.
        unsafe {
            let data = (self.call.pread)(self.handle, path.as_ptr(), 1 << 20, offset, &raw mut len);
            self.take(data, |data| std::slice::from_raw_parts(data, len).to_vec())
        }
    }

    /// Copies and frees `result`, which must be null after an error or else come from `malloc`.
    unsafe fn take<T, U>(&self, result: *mut T, copy: impl FnOnce(*mut T) -> U) -> io::Result<U> {
        let copied = copy(NonNull::new(result).ok_or_else(|| self.error())?.as_ptr());
        // SAFETY: the caller gives up the allocation.
        unsafe { free(result.cast()) };
        Ok(copied)
    }

    unsafe fn take_text(&self, text: *mut c_char) -> io::Result<CString> {
        // SAFETY: the caller passes a C string as for `take`.
        unsafe { self.take(text, |text| CStr::from_ptr(text).to_owned()) }
    }

    unsafe fn take_list(&self, list: *mut *mut c_char) -> io::Result<Vec<CString>> {
        // SAFETY: the caller passes a null-terminated array of C strings, each as for `take`.
        unsafe {
            self.take(list, |list| {
                let texts =
                    (0..usize::MAX).map(|at| *list.add(at)).take_while(|text| !text.is_null());
                texts.map(|text| self.take_text(text)).collect()
            })?
        }
    }

    fn check(&self, status: c_int) -> io::Result<()> {
        if status < 0 { Err(self.error()) } else { Ok(()) }
    }

    fn error(&self) -> io::Error {
        // SAFETY: the handle is open, and its message stays valid until its next call.
        let text = unsafe {
            NonNull::new((self.call.last_error)(self.handle).cast_mut())
                .map(|it| CStr::from_ptr(it.as_ptr()))
        };
        // The other lines are advice for debugging libguestfs.
        io::Error::other(
            text.unwrap_or_default()
                .to_string_lossy()
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned(),
        )
    }
}

impl Drop for Appliance {
    fn drop(&mut self) {
        // SAFETY: the handle is open, and is not used again.
        unsafe { (self.call.close)(self.handle) };
    }
}
