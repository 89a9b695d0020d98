//! Exposes serial consoles and VNC displays as Unix sockets.
//!
//! QEMU provides the VNC socket. A serial console is a libvirt stream: an event callback copies
//! guest output to a socket, and a thread copies input back. Each console has its own libvirt
//! connection, so a flood of output delays no other call.
//!
//! Output that the socket cannot take immediately is dropped and replaced by a notice, which bounds
//! memory and keeps the view current. The VM's console log has the full output.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::io::{self, Read as _};
use std::net::Shutdown;
use std::os::fd::{FromRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use novacron_protocol::VmId;
use rustix::net::{SendFlags, send};
use virt::connect::Connect;
use virt::domain::Domain;
use virt::error::Error;
use virt::stream::Stream;
use virt::sys;

use super::{CallError, CallResult};

/// Maximum bytes of serial console output read per libvirt stream event.
const OUTPUT_CHUNK_BYTES: usize = 16 << 10;
/// Size of the serial console's input buffer in bytes; enough for a pasted page of text.
const INPUT_CHUNK_BYTES: usize = 4 << 10;
/// Stack size of the input thread, which only copies bytes through libvirt's client.
const STACK_BYTES: usize = 256 << 10;
/// Return value of a non-blocking libvirt stream call that would block.
const WOULD_BLOCK: c_int = -2;
const PAUSE: Duration = Duration::from_millis(10);
/// Interval for checking that the guest still runs, because libvirt does not close the console
/// stream when the guest stops.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);

/// Opens a guest's serial console. Disconnects any previous session, such as `virsh console`.
pub(super) fn serial(uri: &str, vm: VmId) -> CallResult<UnixStream> {
    let io = |error: io::Error| CallError::Refused(format!("cannot open console: {error}"));
    let connect = Connect::open(Some(uri))?;
    let domain = connect.lookup_domain_by_uuid(vm.as_uuid())?;
    let stream = Stream::new(&connect, sys::VIR_STREAM_NONBLOCK)?;
    domain.open_console(None, &stream, sys::VIR_DOMAIN_CONSOLE_FORCE)?;
    let line = SerialConsole { stream, vm, domain_id: domain.id(), connect };
    let (near, far) = UnixStream::pair().map_err(io)?;
    near.set_read_timeout(Some(LIVENESS_INTERVAL)).map_err(io)?;
    line.forward_output(ConsoleOutput { socket: near.try_clone().map_err(io)?, dropped_bytes: 0 })?;
    thread::Builder::new()
        .name("console".to_owned())
        .stack_size(STACK_BYTES)
        .spawn(move || line.forward_input(near))
        .map_err(io)?;
    Ok(far)
}

/// Opens a guest's VNC display.
pub(super) fn screen(domain: &Domain) -> CallResult<UnixStream> {
    let fd = domain.open_graphics_fd(0, 0)?;
    let fd = i32::try_from(fd).map_err(|_| {
        CallError::Refused("cannot open VNC display: invalid file descriptor".to_owned())
    })?;
    // SAFETY: libvirt just created this socket and transferred its ownership to us.
    Ok(UnixStream::from(unsafe { OwnedFd::from_raw_fd(fd) }))
}

/// An open serial console. The field order drops the stream before the connection.
struct SerialConsole {
    stream: Stream,
    vm: VmId,
    /// libvirt's domain id, which changes each time the guest starts.
    domain_id: Option<u32>,
    connect: Connect,
}

/// The socket to which a guest's serial console output is forwarded. libvirt owns this value and
/// passes it to the stream's event callback.
struct ConsoleOutput {
    socket: UnixStream,
    dropped_bytes: usize,
}

impl SerialConsole {
    fn forward_output(&self, screen: ConsoleOutput) -> CallResult<()> {
        let events = sys::VIR_STREAM_EVENT_READABLE
            | sys::VIR_STREAM_EVENT_ERROR
            | sys::VIR_STREAM_EVENT_HANGUP;
        let opaque = Box::into_raw(Box::new(screen));
        // SAFETY: the stream is open. If the callback is registered, libvirt owns `opaque` and
        // frees it through `free_output`. Otherwise it is freed here.
        unsafe {
            let added = sys::virStreamEventAddCallback(
                self.stream.as_ptr(),
                events as c_int,
                Some(on_event),
                opaque.cast(),
                Some(free_output),
            );
            if added < 0 {
                drop(Box::from_raw(opaque));
                return Err(Error::last_error().into());
            }
        }
        Ok(())
    }

    /// Forwards the user's input from the socket `near` to the guest's serial console, until the
    /// socket closes or the guest stops.
    fn forward_input(self, mut near: UnixStream) {
        let mut input = [0; INPUT_CHUNK_BYTES];
        loop {
            let mut rest = match near.read(&mut input) {
                Ok(len @ 1..) => &input[..len],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && self.is_up() => continue,
                _ => return,
            };
            while !rest.is_empty() {
                // SAFETY: the stream stays open while `self` exists, and libvirt reads at most
                // `rest.len()` bytes from `rest`.
                let sent = unsafe {
                    sys::virStreamSend(self.stream.as_ptr(), rest.as_ptr().cast(), rest.len())
                };
                match usize::try_from(sent) {
                    Ok(sent) => rest = &rest[sent..],
                    Err(_) if sent == WOULD_BLOCK => thread::sleep(PAUSE),
                    Err(_) => return,
                }
            }
        }
    }

    fn is_up(&self) -> bool {
        let domain = self.connect.lookup_domain_by_uuid(self.vm.as_uuid());
        domain.is_ok_and(|domain| domain.id() == self.domain_id)
    }
}

impl Drop for SerialConsole {
    fn drop(&mut self) {
        // SAFETY: the stream pointer is valid. Both calls fail harmlessly if the stream has ended
        // or has no callback.
        unsafe {
            sys::virStreamEventRemoveCallback(self.stream.as_ptr());
            sys::virStreamAbort(self.stream.as_ptr());
        }
    }
}

impl ConsoleOutput {
    fn show(&mut self, chunk: &[u8]) {
        if self.dropped_bytes > 0 {
            let note = format!("\r\n[{} bytes dropped]\r\n", self.dropped_bytes);
            if !self.put(note.as_bytes()) {
                self.dropped_bytes += chunk.len();
                return;
            }
            self.dropped_bytes = 0;
        }
        if !self.put(chunk) {
            self.dropped_bytes = chunk.len();
        }
    }

    /// Sends `bytes` without blocking. Returns `false` if the socket is full.
    fn put(&self, bytes: &[u8]) -> bool {
        // Console output comes in chunks of at most 16 KiB, which a Unix socket accepts entirely or
        // not at all.
        send(&self.socket, bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL).is_ok()
    }
}

unsafe extern "C" fn on_event(stream: sys::virStreamPtr, _events: c_int, opaque: *mut c_void) {
    let mut chunk = [0_u8; OUTPUT_CHUNK_BYTES];
    // SAFETY: libvirt serializes callbacks and passes an open stream and the registered `opaque`.
    // It writes at most `chunk.len()` bytes.
    unsafe {
        let screen = &mut *opaque.cast::<ConsoleOutput>();
        let len = sys::virStreamRecv(stream, chunk.as_mut_ptr().cast(), chunk.len());
        match usize::try_from(len) {
            Ok(len @ 1..) => screen.show(&chunk[..len]),
            Err(_) if len == WOULD_BLOCK => {}
            _ => {
                // The console stream has ended. Disable its callback, or libvirt would report the
                // hangup forever.
                sys::virStreamEventUpdateCallback(stream, 0);
                let _ = screen.socket.shutdown(Shutdown::Both);
            }
        }
    }
}

unsafe extern "C" fn free_output(opaque: *mut c_void) {
    // SAFETY: libvirt calls this function once per registered callback, with the `Box` pointer
    // passed at registration.
    drop(unsafe { Box::from_raw(opaque.cast::<ConsoleOutput>()) });
}
