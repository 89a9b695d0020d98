//! The privileged service that changes block devices for the agent, and what its backends have in common.
//!
//! `novacron-pools.socket` starts one process for each connection. That process outlives an agent that
//! stops, so a change is not cut short. Each request and response is one line of JSON.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use novacron_daemon::systemd;
use novacron_protocol::{ByteCount, Digest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::disk::{StorageError, StorageResult};
use crate::service;

const SOCKET: &str = "/run/novacron-pools.sock";
/// Directory of the files that the service's processes share.
const STATE_DIR: &str = "/run/novacron-pools";
/// Holds a link to each device that guests open, because a device's name is too short to describe it.
pub(super) const LINK_DIR: &str = "/dev/novacron";
/// Time after which a program is killed. Removing a large volume can take minutes.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);

/// The request of one backend.
pub(super) trait HelperRequest: Serialize + DeserializeOwned {
    /// Precedes the request, and selects its type.
    const KIND: &str;

    /// Does the work. It needs root's privileges, and must not trust the request.
    fn handle(self) -> StorageResult<Value>;
}

/// A connection to the service, which is opened when it is needed.
#[derive(Debug, Default)]
pub(super) struct HelperConnection(Option<BufReader<UnixStream>>);

impl HelperConnection {
    pub(super) fn call<R: HelperRequest, T: DeserializeOwned>(
        &mut self,
        request: R,
        timeout: Duration,
    ) -> StorageResult<T> {
        let unavailable =
            |error| StorageError::Unavailable(format!("cannot ask novacron-pools.socket: {error}"));
        // An agent that was started by hand has no sandbox.
        let response = match systemd::is_service() || Path::new(SOCKET).exists() {
            true => self.exchange(&(R::KIND, request), timeout).map_err(unavailable)??,
            false => request.handle()?,
        };
        serde_json::from_value(response).map_err(|error| unavailable(error.into()))
    }

    /// After an error, the connection is closed, so that a late response is never taken for the next.
    fn exchange(
        &mut self,
        request: &impl Serialize,
        timeout: Duration,
    ) -> io::Result<StorageResult<Value>> {
        let mut socket =
            self.0.take().map_or_else(|| UnixStream::connect(SOCKET).map(BufReader::new), Ok)?;
        socket.get_mut().write_all((serde_json::to_string(request)? + "\n").as_bytes())?;
        let response = service::read_response(&mut socket, timeout)?;
        self.0 = Some(socket);
        Ok(response)
    }
}

/// The kind of a request, and the function that decodes and handles it.
pub(super) type Handler = (&'static str, fn(Value) -> serde_json::Result<StorageResult<Value>>);

pub(super) const fn handler<R: HelperRequest>() -> Handler {
    (R::KIND, |request| R::deserialize(request).map(R::handle))
}

/// Answers the requests on the standard input until it ends.
pub(super) fn serve(handlers: &[Handler]) -> serde_json::Result<()> {
    for line in io::stdin().lines().map_while(Result::ok) {
        let (kind, request): (String, Value) = serde_json::from_str(&line)?;
        let found = handlers.iter().find(|(its, _)| *its == kind);
        let response = found
            .ok_or_else(|| serde::de::Error::unknown_variant(&kind, &[]))
            .and_then(|(_, handle)| handle(request))?;
        if writeln!(io::stdout(), "{}", serde_json::to_string(&response)?).is_err() {
            break;
        }
    }
    Ok(())
}

/// Returns the path of a file about `subject`, which lasts until the host reboots.
pub(super) fn state_file(subject: &str) -> PathBuf {
    Path::new(STATE_DIR).join(Digest::of(subject.as_bytes()).to_string())
}

/// Waits until no other process of the service has locked `subject`.
pub(super) fn lock(subject: &str) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(STATE_DIR)?;
    let file = File::options().append(true).create(true).open(state_file(subject))?;
    file.lock().map(|()| file)
}

/// Runs a program of the Debian package `package`, and returns its output.
pub(super) fn run(package: &str, command: &mut Command) -> io::Result<String> {
    novacron_process::stdout(output(package, command)?)
}

/// Like [`run`], whatever the exit status.
pub(super) fn output(package: &str, command: &mut Command) -> io::Result<Output> {
    feed(package, command, &[])
}

/// Like [`output`], with a standard input.
pub(super) fn feed(package: &str, command: &mut Command, input: &[u8]) -> io::Result<Output> {
    let output = novacron_process::run(command.env("LC_ALL", "C"), input, COMMAND_TIMEOUT);
    output.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            io::Error::other(format!("{error}; install the package {package}"))
        }
        _ => error,
    })
}

/// Loads a kernel module, unless it is loaded or built in. `remedy` tells how to get it.
pub(super) fn load_module(module: &str, options: &[&str], remedy: &str) -> io::Result<()> {
    if Path::new("/sys/module").join(module).exists() {
        return Ok(());
    }
    run("kmod", Command::new("modprobe").arg(module).args(options)).map(drop).map_err(|error| {
        io::Error::other(format!("cannot load the kernel module {module}; {remedy} ({error})"))
    })
}

pub(super) fn dmsetup(args: &[&str]) -> io::Result<()> {
    run("dmsetup", Command::new("dmsetup").args(args)).map(drop)
}

/// Creates the device `/dev/mapper/NAME` from its table; see dmsetup(8).
pub(super) fn create_device(name: &str, table: &str) -> io::Result<()> {
    // LVM does not look for physical volumes in a device that it takes for a logical volume.
    let uuid = format!("LVM-{}", Digest::of(name.as_bytes()));
    dmsetup(&["create", name, "--uuid", &uuid, "--table", table])
}

/// Returns the size of a block device without opening it, which a DRBD device may not allow.
pub(super) fn size_of(device: &Path) -> io::Result<ByteCount> {
    let sectors = fs::read_to_string(sysfs_dir(device)?.join("size"))?;
    Ok(ByteCount(sectors.trim().parse::<u64>().map_err(io::Error::other)? * ByteCount::SECTOR.0))
}

pub(super) fn sysfs_dir(device: &Path) -> io::Result<PathBuf> {
    Ok(Path::new("/sys/dev/block").join(device_number(device)?))
}

/// Returns `MAJOR:MINOR`.
pub(super) fn device_number(device: &Path) -> io::Result<String> {
    let missing = |error| io::Error::other(format!("cannot find {}: {error}", device.display()));
    let number = fs::metadata(device).map_err(missing)?.rdev();
    Ok(format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number)))
}
