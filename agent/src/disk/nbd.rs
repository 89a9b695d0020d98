//! An NBD client on libnbd, and `qemu-nbd` as a server for disks that no guest has open.
//!
//! The declarations follow `libnbd.h`. All of them belong to the stable ABI of libnbd 1.0.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::fs::{self, File, Permissions};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::{
    Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal,
};
use tempfile::TempDir;

use crate::disk::DiskLocation;
use crate::disk::location::QemuImage;
use crate::files;

/// Status flag of the allocation context: the extent reads as zeros.
const STATE_ZERO: u32 = 2;
/// Status flag of a dirty bitmap's context.
const STATE_DIRTY: u32 = 1;
/// Largest read or write that QEMU accepts.
const PAYLOAD_BYTES_MAX: usize = 32 << 20;
/// Largest range of a request without payload; its length field has 32 bits.
pub(crate) const RANGE_BYTES_MAX: u64 = 1 << 30;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL: Duration = Duration::from_millis(2);

type Handle = *mut c_void;

#[repr(C)]
struct ExtentCallback {
    callback:
        unsafe extern "C" fn(*mut c_void, *const c_char, u64, *mut u32, usize, *mut c_int) -> c_int,
    user_data: *mut c_void,
    free: Option<unsafe extern "C" fn(*mut c_void)>,
}

#[link(name = "nbd")]
unsafe extern "C" {
    safe fn nbd_create() -> Handle;
    safe fn nbd_get_error() -> *const c_char;
    safe fn nbd_get_errno() -> c_int;
    fn nbd_close(nbd: Handle);
    fn nbd_aio_disconnect(nbd: Handle, flags: u32) -> c_int;
    fn nbd_set_export_name(nbd: Handle, name: *const c_char) -> c_int;
    fn nbd_add_meta_context(nbd: Handle, name: *const c_char) -> c_int;
    fn nbd_connect_unix(nbd: Handle, path: *const c_char) -> c_int;
    fn nbd_pread(nbd: Handle, data: *mut u8, len: usize, at: u64, flags: u32) -> c_int;
    fn nbd_pwrite(nbd: Handle, data: *const u8, len: usize, at: u64, flags: u32) -> c_int;
    fn nbd_zero(nbd: Handle, len: u64, at: u64, flags: u32) -> c_int;
    fn nbd_flush(nbd: Handle, flags: u32) -> c_int;
    fn nbd_block_status(nbd: Handle, len: u64, at: u64, each: ExtentCallback, flags: u32) -> c_int;
}

/// The parts of an export that [`NbdClient::extents`] lists; see QEMU's `docs/interop/nbd.txt`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ExtentKind {
    /// Those that may hold other bytes than zeros.
    Data,
    /// Those that are dirty in the bitmap of this name.
    Dirty(String),
    /// Those that do not come from a backing file.
    TopLayer,
}

/// One connection to an NBD export. Concurrent calls take turns. Offsets are in bytes.
#[derive(Debug)]
pub(crate) struct NbdClient {
    handle: Handle,
    kind: ExtentKind,
}

// SAFETY: libnbd locks the handle in every call except `nbd_close`, which only `drop` calls.
unsafe impl Send for NbdClient {}
// SAFETY: see above.
unsafe impl Sync for NbdClient {}

impl NbdClient {
    /// Connects to `export`.
    pub(crate) fn connect(socket: &Path, export: &str, kind: ExtentKind) -> io::Result<Self> {
        let (socket, export) =
            (CString::new(socket.as_os_str().as_bytes())?, CString::new(export)?);
        let context = CString::new(match &kind {
            ExtentKind::Data => "base:allocation".to_owned(),
            ExtentKind::Dirty(bitmap) => format!("qemu:dirty-bitmap:{bitmap}"),
            ExtentKind::TopLayer => "qemu:allocation-depth".to_owned(),
        })?;
        let handle = nbd_create();
        if handle.is_null() {
            return Err(last_error());
        }
        let client = Self { handle, kind };
        // SAFETY: the handle is open, and libnbd copies the strings.
        unsafe {
            checked(nbd_set_export_name(handle, export.as_ptr()))?;
            checked(nbd_add_meta_context(handle, context.as_ptr()))?;
            checked(nbd_connect_unix(handle, socket.as_ptr()))?;
        }
        Ok(client)
    }

    pub(crate) fn read_at(&self, mut offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        for part in buffer.chunks_mut(PAYLOAD_BYTES_MAX) {
            // SAFETY: the handle is open, and the call is synchronous.
            checked(unsafe { nbd_pread(self.handle, part.as_mut_ptr(), part.len(), offset, 0) })?;
            offset += part.len() as u64;
        }
        Ok(())
    }

    pub(crate) fn write_at(&self, mut offset: u64, data: &[u8]) -> io::Result<()> {
        for part in data.chunks(PAYLOAD_BYTES_MAX) {
            // SAFETY: the handle is open, and the call is synchronous.
            checked(unsafe { nbd_pwrite(self.handle, part.as_ptr(), part.len(), offset, 0) })?;
            offset += part.len() as u64;
        }
        Ok(())
    }

    /// Zeroes a range of at most [`RANGE_BYTES_MAX`].
    pub(crate) fn zero(&self, range: Range<u64>) -> io::Result<()> {
        // SAFETY: the handle is open.
        checked(unsafe { nbd_zero(self.handle, range.end - range.start, range.start, 0) })
    }

    /// Makes all completed writes durable.
    pub(crate) fn flush(&self) -> io::Result<()> {
        // SAFETY: the handle is open.
        checked(unsafe { nbd_flush(self.handle, 0) })
    }

    /// Returns the parts of `range` that are of this client's [`ExtentKind`].
    pub(crate) fn extents(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        let is_wanted = |flags: u32| match self.kind {
            ExtentKind::Data => flags & STATE_ZERO == 0,
            ExtentKind::Dirty(_) => flags & STATE_DIRTY != 0,
            ExtentKind::TopLayer => flags == 1,
        };
        let (mut at, mut found) = (range.start, Vec::new());
        // A reply may end before or after the requested range.
        while at < range.end {
            let (start, len) = (at, RANGE_BYTES_MAX.min(range.end - at));
            let mut reply: Vec<[u32; 2]> = Vec::new();
            let user_data = (&raw mut reply).cast();
            let each = ExtentCallback { callback: copy_extents, user_data, free: None };
            // SAFETY: the handle is open, and `reply` outlives the synchronous call.
            checked(unsafe { nbd_block_status(self.handle, len, at, each, 0) })?;
            for [len, flags] in reply {
                let end = range.end.min(at + u64::from(len));
                if at < end && is_wanted(flags) {
                    found.push(at..end);
                }
                at = end;
            }
            if at == start {
                return Err(io::Error::other("the NBD server returned no block status"));
            }
        }
        Ok(found)
    }
}

impl Drop for NbdClient {
    fn drop(&mut self) {
        // SAFETY: the handle is open and not used again. Disconnecting keeps QEMU from logging an
        // error, and fails harmlessly without a connection.
        unsafe {
            nbd_aio_disconnect(self.handle, 0);
            nbd_close(self.handle);
        }
    }
}

unsafe extern "C" fn copy_extents(
    reply: *mut c_void,
    _context: *const c_char,
    _offset: u64,
    entries: *mut u32,
    count: usize,
    _error: *mut c_int,
) -> c_int {
    if count > 0 {
        // SAFETY: `reply` is the vector of `NbdClient::extents`, and libnbd passes `count` numbers
        // as pairs of length and flags.
        unsafe {
            let pairs = std::slice::from_raw_parts(entries.cast::<[u32; 2]>(), count / 2);
            *reply.cast::<Vec<[u32; 2]>>() = pairs.to_vec();
        }
    }
    0
}

fn checked(result: c_int) -> io::Result<()> {
    if result < 0 { Err(last_error()) } else { Ok(()) }
}

/// Returns this thread's last libnbd error. Its kind is `InvalidData` if the server reported an
/// I/O error of the disk.
fn last_error() -> io::Error {
    let (text, kind) = match nbd_get_errno() {
        libc::EIO => (nbd_get_error(), io::ErrorKind::InvalidData),
        number => (nbd_get_error(), io::Error::from_raw_os_error(number).kind()),
    };
    if text.is_null() {
        return kind.into();
    }
    // SAFETY: the string is valid until this thread's next libnbd call.
    io::Error::new(kind, unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned())
}

/// A `qemu-nbd` process that serves one disk as the export with the empty name. It is killed on
/// drop, and when the agent dies, because its lock on the disk would keep the VM from starting.
#[derive(Debug)]
pub(crate) struct QemuNbd {
    child: Child,
    /// Time allowed for a clean exit. Ceph keeps the lock and watch of a killed client for 30 s.
    grace: Duration,
    socket: PathBuf,
    /// Has the log and the socket.
    _dir: TempDir,
    /// Keeps alive the thread that started the process.
    _parent: mpsc::Sender<()>,
}

impl QemuNbd {
    /// Serves `disk` and its dirty bitmap `bitmap`.
    pub(crate) fn read_only(disk: &DiskLocation, bitmap: Option<&str>) -> io::Result<Self> {
        let mut options = vec!["--read-only"];
        options.extend(bitmap.into_iter().flat_map(|bitmap| ["--bitmap", bitmap]));
        Self::start(disk, &options, None)
    }

    /// Serves `disk`. Writes are lost unless [`NbdClient::flush`] follows them.
    pub(crate) fn writable(disk: &DiskLocation) -> io::Result<Self> {
        Self::start(disk, &["--cache=writeback"], None)
    }

    /// Like [`Self::writable`], but frees the space of the ranges that are zeroed.
    pub(crate) fn sparse(disk: &DiskLocation) -> io::Result<Self> {
        Self::start(disk, &["--cache=writeback", "--discard=unmap"], None)
    }

    /// Serves `disk` on `socket`, to every user who knows that path.
    pub(crate) fn shared(
        disk: &DiskLocation,
        socket: PathBuf,
        is_writable: bool,
    ) -> io::Result<Self> {
        let option = if is_writable { "--discard=unmap" } else { "--read-only" };
        Self::start(disk, &[option], Some(socket))
    }

    /// Like [`Self::shared`], for a file that is only read.
    pub(crate) fn shared_image(image: &QemuImage, socket: PathBuf) -> io::Result<Self> {
        Self::serve(image, Duration::ZERO, &["--read-only"], Some(socket))
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.socket.clone()
    }

    /// Returns the name by which QEMU opens the export.
    pub(crate) fn uri(&self) -> String {
        format!("nbd+unix:///?socket={}", self.socket.display())
    }

    pub(crate) fn connect(&self) -> io::Result<NbdClient> {
        NbdClient::connect(&self.socket(), "", ExtentKind::Data)
    }

    fn start(disk: &DiskLocation, options: &[&str], shared: Option<PathBuf>) -> io::Result<Self> {
        let grace = disk.native().map_or(Duration::ZERO, |_| STOP_TIMEOUT);
        Self::serve(&disk.qemu_image(), grace, options, shared)
    }

    fn serve(
        image: &QemuImage,
        grace: Duration,
        options: &[&str],
        shared: Option<PathBuf>,
    ) -> io::Result<Self> {
        // Every user can read a command line, so a shared socket gets its secret name through a link.
        let parent = shared.as_deref().and_then(Path::parent);
        parent.map_or(Ok(()), files::make_dir)?;
        let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
        let dir = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let log = dir.path().join("log");
        let mut command = Command::new("qemu-nbd");
        command
            .args(["--persistent", "--shared=0", "--format", image.format.as_str()])
            .args(options);
        let socket = dir.path().join("nbd");
        image.add_to(command.arg("--socket").arg(&socket));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
        let (child, _parent) = spawn_dependent(command)
            .map_err(|error| io::Error::other(format!("cannot run qemu-nbd: {error}")))?;
        let mut server = Self { child, grace, socket, _dir: dir, _parent };
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = server.connect() {
            if server.child.try_wait()?.is_some() {
                return Err(io::Error::other(fs::read_to_string(&log)?.trim().to_owned()));
            }
            if Instant::now() > deadline {
                return Err(error);
            }
            thread::sleep(START_POLL);
        }
        if let Some(shared) = shared {
            fs::set_permissions(&server.socket, Permissions::from_mode(0o666))?;
            fs::hard_link(&server.socket, &shared)?;
            server.socket = shared;
        }
        Ok(server)
    }
}

impl Drop for QemuNbd {
    fn drop(&mut self) {
        let deadline = Instant::now() + self.grace;
        while Instant::now() < deadline && matches!(self.child.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
            thread::sleep(START_POLL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_file(&self.socket);
    }
}

/// Starts a process that the kernel kills when the agent dies or the returned sender is dropped.
/// It needs a thread of its own, because the signal is sent when the parent thread exits.
fn spawn_dependent(mut command: Command) -> io::Result<(Child, mpsc::Sender<()>)> {
    let agent = getpid();
    let request_signal = move || -> io::Result<()> {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() == Some(agent) { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(request_signal) };
    let ((child_tx, child_rx), (alive_tx, alive_rx)) = (mpsc::channel(), mpsc::channel());
    thread::Builder::new().name("qemu-nbd".to_owned()).spawn(move || {
        let _ = child_tx.send(command.spawn());
        let _ = alive_rx.recv();
    })?;
    Ok((child_rx.recv().map_err(io::Error::other)??, alive_tx))
}
