//! The service that runs LVM, ZFS and DRBD for the agent, which lacks the privileges, and its client.
//!
//! `novacron-pools.socket` starts one process for each connection. That process outlives an agent that
//! stops, so a change is not cut short. Each request and response is one line of JSON.

use std::fs::{DirBuilder, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use novacron_daemon::systemd;
use novacron_protocol::storage::drive::{FORMAT_TIMEOUT, FormatDrives};
use novacron_protocol::storage::pool::{PoolBackend, PoolSettings};
use novacron_protocol::{Digest, ObjectId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::drbd::{DrbdDevices, DrbdResource, LinkStep};
use super::engine::{self, COMMAND_TIMEOUT, ThinEngine, ThinListing, ThinStep};
use super::lvm::Lvm;
use super::mapper::{self, LinearDevice};
use super::naming::{self, VolumeRole};
use super::zfs::Zfs;
use crate::disk::{StorageError, StorageResult};
use crate::drives;

const SOCKET: &str = "/run/novacron-pools.sock";
/// Directory of the files that keep two processes from changing one pool.
const LOCK_DIR: &str = "/run/novacron-pools";

#[derive(Debug, Serialize, Deserialize)]
struct PoolRequest {
    location: PoolBackend,
    action: PoolAction,
}

#[derive(Debug, Serialize, Deserialize)]
enum PoolAction {
    /// Takes the steps, and returns the [`ThinListing`].
    Apply(Vec<ThinStep>),
    /// Returns whether a process has this volume open for writing.
    IsOpen(String),
    Format(FormatDrives),
    /// Does not wait for other changes, which may be waiting for the writes that this one releases.
    ChangeLink(ObjectId, LinkStep),
}

/// A connection to the service, which is opened when it is needed.
#[derive(Debug, Default)]
pub(super) struct PoolService(Option<BufReader<UnixStream>>);

impl PoolService {
    pub(super) fn apply(
        &mut self,
        location: &PoolBackend,
        steps: Vec<ThinStep>,
    ) -> StorageResult<ThinListing> {
        // One more for the listing, and one for a process that an earlier agent has left at work.
        let timeout = COMMAND_TIMEOUT * (steps.len() as u32 + 2);
        self.call(location, PoolAction::Apply(steps), timeout)
    }

    pub(super) fn is_open(&mut self, location: &PoolBackend, name: &str) -> StorageResult<bool> {
        self.call(location, PoolAction::IsOpen(name.to_owned()), COMMAND_TIMEOUT)
    }

    pub(super) fn change_link(
        &mut self,
        location: &PoolBackend,
        pair: ObjectId,
        step: LinkStep,
    ) -> StorageResult<()> {
        self.call(location, PoolAction::ChangeLink(pair, step), 3 * COMMAND_TIMEOUT)
    }

    pub(super) fn format(
        &mut self,
        location: &PoolBackend,
        request: &FormatDrives,
    ) -> StorageResult<()> {
        self.call(location, PoolAction::Format(request.clone()), FORMAT_TIMEOUT)
    }

    fn call<T: DeserializeOwned>(
        &mut self,
        location: &PoolBackend,
        action: PoolAction,
        timeout: Duration,
    ) -> StorageResult<T> {
        let request = PoolRequest { location: location.clone(), action };
        let unavailable =
            |error| StorageError::Unavailable(format!("cannot ask novacron-pools.socket: {error}"));
        // An agent that was started by hand has no sandbox.
        let response = match systemd::is_service() || Path::new(SOCKET).exists() {
            true => self.exchange(&request, timeout).map_err(unavailable)??,
            false => handle(request)?,
        };
        serde_json::from_value(response).map_err(|error| unavailable(error.into()))
    }

    /// After an error, the connection is closed, so that a late response is never taken for the next.
    fn exchange(
        &mut self,
        request: &PoolRequest,
        timeout: Duration,
    ) -> io::Result<StorageResult<Value>> {
        let mut socket =
            self.0.take().map_or_else(|| UnixStream::connect(SOCKET).map(BufReader::new), Ok)?;
        socket.get_ref().set_read_timeout(Some(timeout))?;
        socket.get_mut().write_all((serde_json::to_string(request)? + "\n").as_bytes())?;
        let mut line = String::new();
        socket.read_line(&mut line)?;
        let response = serde_json::from_str(&line)?;
        self.0 = Some(socket);
        Ok(response)
    }
}

/// Answers the requests on the standard input until it ends.
///
/// # Errors
/// If a request is malformed. It is no error if the agent has stopped meanwhile.
pub fn serve() -> serde_json::Result<()> {
    for line in io::stdin().lines().map_while(Result::ok) {
        let response = serde_json::to_string(&handle(serde_json::from_str(&line)?))?;
        if writeln!(io::stdout(), "{response}").is_err() {
            break;
        }
    }
    Ok(())
}

/// Fails if `location` is not a valid thin pool or dataset.
pub(super) fn engine_of(location: &PoolBackend) -> StorageResult<Box<dyn ThinEngine>> {
    match (location.clone(), PoolSettings::new(location.clone()).first_error()) {
        (PoolBackend::LvmThin { volume_group, thin_pool }, None) => {
            Ok(Box::new(Lvm { group: volume_group, pool: thin_pool }))
        }
        (PoolBackend::Zfs { dataset }, None) => Ok(Box::new(Zfs { dataset })),
        _ => Err(StorageError::Refused(format!("{location} is not a thin pool or dataset"))),
    }
}

fn handle(PoolRequest { location, action }: PoolRequest) -> StorageResult<Value> {
    let engine = engine_of(&location)?;
    let unavailable = |error| StorageError::Unavailable(format!("cannot use {location}: {error}"));
    let failed = |verb: &str, error: io::Error| {
        let text = format!("cannot {verb} {location}: {error}");
        match error.kind() {
            io::ErrorKind::TimedOut => StorageError::Unavailable(text),
            _ => StorageError::Refused(text),
        }
    };
    match action {
        PoolAction::Apply(steps) if steps.iter().all(ThinStep::is_valid) => {
            let _lock = lock(&location.to_string()).map_err(unavailable)?;
            let stack = DeviceStack { location: &location, engine: &*engine };
            let applied = steps.iter().try_for_each(|step| stack.apply(step));
            let listing = stack.list(!steps.is_empty());
            applied.map_err(|it| failed("change", it))?;
            Ok(json!(listing.map_err(unavailable)?))
        }
        PoolAction::ChangeLink(pair, step) => {
            // A request of an agent that has since stopped must not overtake a later one.
            let _lock = lock(&pair.to_string()).map_err(unavailable)?;
            DrbdResource(pair)
                .change_link(&step)
                .map_err(|it| failed("replicate a disk in", it))?;
            Ok(Value::Null)
        }
        PoolAction::IsOpen(name) if engine::is_own(&name) => {
            let is_open =
                |path: String| drives::writers::is_open(Path::new(&path)).map_err(unavailable);
            Ok(json!(
                is_open(mapper::guest_path(&location, &name))? || is_open(engine.device(&name))?
            ))
        }
        PoolAction::Format(request) if request.first_error().is_none() => {
            // Requests for two pools may name the same drive.
            let _lock = lock("").map_err(unavailable)?;
            let drives =
                engine.check_can_format().and_then(|()| drives::erase::make_empty(&request));
            let made = drives.and_then(|drives| engine.format(&drives, request.redundancy()));
            made.map(|()| Value::Null).map_err(|error| failed("make", error))
        }
        _ => Err(StorageError::Refused(format!("invalid request for {location}"))),
    }
}

/// A pool's volumes with the devices on top of them.
struct DeviceStack<'a> {
    location: &'a PoolBackend,
    engine: &'a dyn ThinEngine,
}

impl DeviceStack<'_> {
    fn apply(&self, step: &ThinStep) -> io::Result<()> {
        match step {
            ThinStep::Drbd { name, pair, step } => {
                let devices = DrbdDevices {
                    volume: self.engine.device(name).into(),
                    metadata: self.engine.device(&naming::metadata_volume(*pair)).into(),
                    guest: LinearDevice::of_volume(self.location, name),
                };
                return DrbdResource(*pair).apply(*step, &devices);
            }
            ThinStep::Remove(name) | ThinStep::Rename { from: name, .. } => {
                LinearDevice::of_volume(self.location, name).remove()?;
            }
            _ => {}
        }
        self.engine.apply(step)
    }

    /// Lists the volumes. If the pool `has_changed`, first updates the guests' devices that need no DRBD.
    fn list(&self, has_changed: bool) -> io::Result<ThinListing> {
        let mut listing = self.engine.list()?;
        for (name, volume) in &mut listing.volumes {
            let key = VolumeRole::Disk.key(name, volume).filter(naming::is_for_guest);
            if key.is_some() && volume.is_active && naming::pair(volume).is_none() {
                let device = LinearDevice::of_volume(self.location, name);
                if has_changed {
                    device.point_to(Path::new(&self.engine.device(name)))?;
                }
                volume.is_active = device.exists();
            }
        }
        Ok(listing)
    }
}

fn lock(subject: &str) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(LOCK_DIR)?;
    let path = format!("{LOCK_DIR}/{}", Digest::of(subject.as_bytes()));
    let file = File::options().append(true).create(true).open(path)?;
    file.lock().map(|()| file)
}
