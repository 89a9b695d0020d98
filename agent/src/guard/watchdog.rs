//! A watchdog device, which resets the machine unless it is fed: the last fence, for a guard or a kernel that hangs and
//! for a guest that no signal ends. The kernel's `Documentation/watchdog/watchdog-api.rst` has the interface.

use std::ffi::c_int;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

/// From the last meal to the reset. Enough for systemd to replace a guard that hangs, and less than what is left of a
/// lease that is being renewed.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// Guests are killed so much sooner where there is one: they have to be gone before the reset, also on a busy host.
pub(super) const KILL_SOONER: Duration = Duration::from_secs(2);
const WDIOC_SETTIMEOUT: Opcode = opcode::read_write::<c_int>(b'W', 6);
/// Written last, it has the device stop when it is closed. Any other byte feeds it.
const MAGIC_CLOSE: &[u8] = b"V";

/// One that is dropped, as by a guard that dies, is fed once more by the kernel and counts on.
#[derive(Debug)]
pub(super) struct Watchdog {
    path: PathBuf,
    device: Option<File>,
    has_failed: bool,
}

impl Watchdog {
    /// It counts from its first meal on.
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), device: None, has_failed: false }
    }

    /// A device that does not work is no reason to stop guarding, and is tried again: its driver may come late.
    pub(super) fn feed(&mut self) {
        let fed = match &mut self.device {
            Some(device) => device.write_all(b"."),
            None => self.open(),
        };
        let had_failed = std::mem::replace(&mut self.has_failed, fed.is_err());
        if let (Err(error), false) = (fed, had_failed) {
            tracing::error!(path = %self.path.display(), %error, "cannot use the watchdog; guards without it");
        }
    }

    /// Has it stop counting, where its driver allows that.
    pub(super) fn disarm(self) -> io::Result<()> {
        self.device.map_or(Ok(()), |mut device| device.write_all(MAGIC_CLOSE))
    }

    fn open(&mut self) -> io::Result<()> {
        let mut device = File::options().write(true).open(&self.path)?;
        let refusal = match set_timeout(&device) {
            Ok(timeout) if timeout == TIMEOUT => {
                tracing::info!(path = %self.path.display(), ?timeout, "the watchdog counts");
                self.device = Some(device);
                return Ok(());
            }
            Ok(timeout) => format!("it waits {timeout:?}"),
            Err(error) => error.to_string(),
        };
        // To open it has started it.
        device.write_all(MAGIC_CLOSE)?;
        Err(io::Error::other(format!("cannot be set to {TIMEOUT:?}: {refusal}")))
    }
}

/// Whether the kernel calls a watchdog so. Anything else, a disk for one, must not be written to.
pub(crate) fn is_watchdog(path: &Path) -> bool {
    let number = path.to_str().and_then(|path| path.strip_prefix("/dev/watchdog"));
    number.is_some_and(|number| number.bytes().all(|digit| digit.is_ascii_digit()))
}

/// Gives what the device has made of it.
#[expect(unsafe_code, reason = "the kernel takes it in no other way")]
fn set_timeout(device: &File) -> io::Result<Duration> {
    let mut seconds = TIMEOUT.as_secs() as c_int;
    // SAFETY: this request reads and writes one `int`.
    unsafe { ioctl(device, Updater::<WDIOC_SETTIMEOUT, c_int>::new(&mut seconds)) }?;
    Ok(Duration::from_secs(seconds.unsigned_abs().into()))
}
