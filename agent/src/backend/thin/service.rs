//! The requests with which the agent has the privileged service run LVM, ZFS and DRBD.

use std::io;
use std::path::Path;
use std::time::Duration;

use novacron_protocol::ObjectId;
use novacron_protocol::storage::drive::{FORMAT_TIMEOUT, FormatDrives};
use novacron_protocol::storage::pool::{PoolBackend, PoolSettings};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::drbd::{DrbdDevices, DrbdResource, LinkStep};
use super::engine::{self, PoolPassphrase, ThinEngine, ThinListing, ThinStep};
use super::lvm::Lvm;
use super::mapper::{self, LinearDevice};
use super::naming::{self, VolumeRole};
use super::zfs::Zfs;
use crate::backend::helper::{COMMAND_TIMEOUT, HelperConnection, HelperRequest, lock};
use crate::disk::{StorageError, StorageResult};
use crate::drives;

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::backend) struct PoolRequest {
    location: PoolBackend,
    action: PoolAction,
}

#[derive(Debug, Serialize, Deserialize)]
enum PoolAction {
    /// Takes the steps, and returns the [`ThinListing`].
    Apply(Vec<ThinStep>),
    /// Returns whether a process has this volume open for writing.
    IsOpen(String),
    /// The passphrases are this host's, newest last.
    Format(FormatDrives, Vec<PoolPassphrase>),
    Unlock(Vec<PoolPassphrase>),
    /// Does not wait for other changes, which may be waiting for the writes that this one releases.
    ChangeLink(ObjectId, LinkStep),
}

/// A connection to the service, which is opened when it is needed.
#[derive(Debug, Default)]
pub(super) struct PoolService(HelperConnection);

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
        self.call(
            location,
            PoolAction::Format(request.clone(), PoolPassphrase::of_host()),
            FORMAT_TIMEOUT,
        )
    }

    /// Does nothing on a host without storage keys.
    pub(super) fn unlock(&mut self, location: &PoolBackend) -> StorageResult<()> {
        match PoolPassphrase::of_host() {
            none if none.is_empty() => Ok(()),
            all => self.call(location, PoolAction::Unlock(all), 2 * COMMAND_TIMEOUT),
        }
    }

    fn call<T: DeserializeOwned>(
        &mut self,
        location: &PoolBackend,
        action: PoolAction,
        timeout: Duration,
    ) -> StorageResult<T> {
        self.0.call(PoolRequest { location: location.clone(), action }, timeout)
    }
}

impl HelperRequest for PoolRequest {
    const KIND: &str = "thin";

    fn handle(self) -> StorageResult<Value> {
        handle(self)
    }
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
        PoolAction::Unlock(passphrases) => {
            let _lock = lock(&location.to_string()).map_err(unavailable)?;
            engine.unlock(&passphrases).map(|()| Value::Null).map_err(unavailable)
        }
        PoolAction::Format(request, passphrases) if request.first_error(&location).is_none() => {
            // Requests for two pools may name the same drive.
            let _locks = ["", &location.to_string()]
                .map(lock)
                .into_iter()
                .collect::<io::Result<Vec<_>>>()
                .map_err(unavailable)?;
            let verb = if request.add { "add drives to" } else { "make" };
            format(&*engine, &request, &passphrases)
                .map(|()| Value::Null)
                .map_err(|it| failed(verb, it))
        }
        _ => Err(StorageError::Refused(format!("invalid request for {location}"))),
    }
}

fn format(
    engine: &dyn ThinEngine,
    request: &FormatDrives,
    passphrases: &[PoolPassphrase],
) -> io::Result<()> {
    let (make_empty, newest) = (|| drives::erase::make_empty(request), passphrases.last());
    if request.add {
        return engine.add_drives(&make_empty, newest);
    }
    let missing = || io::Error::other("this host has not received its storage key yet; try again");
    let passphrase = request.encrypt.then(|| newest.ok_or_else(missing)).transpose()?;
    if request.drives.is_empty() {
        return engine.format_within(passphrase);
    }
    engine.check_can_format(passphrases)?;
    engine.format(&make_empty()?, request.redundancy(), passphrase)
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
