//! Hardware watchdog that resets the machine unless it is fed. It is the last resort when the
//! fencer or the kernel hangs, or a guest cannot be killed. See the kernel's
//! `Documentation/watchdog/watchdog-api.rst`.

use std::ffi::c_int;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

/// The watchdog resets the host if it is not fed for this long. The timeout gives systemd enough
/// time to restart a hung fencer. It is also short enough for the reset to happen before the host's
/// lease expires.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// With a hardware watchdog, guests whose lease is running out are killed this much earlier than
/// usual. A killed QEMU process can be slow to exit on a busy host. The extra time lets it exit
/// before the watchdog resets the whole host.
pub(super) const KILL_SOONER: Duration = Duration::from_secs(2);
const WDIOC_SETTIMEOUT: Opcode = opcode::read_write::<c_int>(b'W', 6);
/// Written before close, this byte disarms the watchdog. Any other byte feeds it.
const MAGIC_CLOSE: &[u8] = b"V";

/// A watchdog device. Dropping this handle does not disarm the watchdog; the kernel only restarts
/// its timer.
#[derive(Debug)]
pub(super) struct Watchdog {
    path: PathBuf,
    device: Option<File>,
    has_failed: bool,
}

impl Watchdog {
    /// Creates a handle to the watchdog device at `path`. The device is not armed until
    /// [`Self::feed`] is called.
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), device: None, has_failed: false }
    }

    /// Feeds the watchdog, opening the device first if needed. Errors are only logged, and the next
    /// call tries again, because the watchdog's kernel driver may not be loaded yet.
    pub(super) fn feed(&mut self) {
        let fed = match &mut self.device {
            Some(device) => device.write_all(b"."),
            None => self.open(),
        };
        let had_failed = std::mem::replace(&mut self.has_failed, fed.is_err());
        if let (Err(error), false) = (fed, had_failed) {
            tracing::error!(path = %self.path.display(), %error, "cannot use the watchdog; fencing continues without it");
        }
    }

    /// Disarms the watchdog, if its driver allows that.
    pub(super) fn disarm(self) -> io::Result<()> {
        self.device.map_or(Ok(()), |mut device| device.write_all(MAGIC_CLOSE))
    }

    fn open(&mut self) -> io::Result<()> {
        let mut device = File::options().write(true).open(&self.path)?;
        let rejection = match set_timeout(&device) {
            Ok(timeout) if timeout == TIMEOUT => {
                tracing::info!(path = %self.path.display(), ?timeout, "watchdog armed");
                self.device = Some(device);
                return Ok(());
            }
            Ok(timeout) => format!("the device chose {timeout:?}"),
            Err(error) => error.to_string(),
        };
        // Opening the device armed it, so disarm it again.
        device.write_all(MAGIC_CLOSE)?;
        Err(io::Error::other(format!("cannot set watchdog timeout to {TIMEOUT:?}: {rejection}")))
    }
}

/// Whether `path` names a watchdog device. Prevents writing to another device, such as a disk.
pub(crate) fn is_watchdog(path: &Path) -> bool {
    let number = path.to_str().and_then(|path| path.strip_prefix("/dev/watchdog"));
    number.is_some_and(|number| number.bytes().all(|digit| digit.is_ascii_digit()))
}

/// Sets the watchdog timeout and returns the value that the device applied.
#[expect(unsafe_code, reason = "the timeout can only be set by ioctl")]
fn set_timeout(device: &File) -> io::Result<Duration> {
    let mut seconds = TIMEOUT.as_secs() as c_int;
    // SAFETY: this request reads and writes one `int`.
    unsafe { ioctl(device, Updater::<WDIOC_SETTIMEOUT, c_int>::new(&mut seconds)) }?;
    Ok(Duration::from_secs(seconds.unsigned_abs().into()))
}
