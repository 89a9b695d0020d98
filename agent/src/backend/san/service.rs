//! The privileged side of a SAN pool: formats its device, registers this host, and takes the lock.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::process::Command;

use novacron_protocol::ObjectId;
use novacron_protocol::storage::drive::{Drive, FormatDrives};
use novacron_protocol::storage::pool::{PoolSettings, UNFORMATTED};
use parking_lot::Mutex;
use rustix::fs::OFlags;
use serde_json::{Value, json};

use super::login;
use super::lun::{Lun, LunFile};
use super::mappings::LocalState;
use super::request::{SanAction, SanRequest};
use super::reservation::{Reservations as _, is_conflict};
use super::roster::{self, HostKey, Observations, Roster};
use super::session::LockedPool;
use super::volume_group::{DEVICE_MIN, GroupLabel, ROSTER_START, VolumeGroup};
use crate::backend::helper::{self, HelperRequest};
use crate::disk::{StorageError, StorageResult};
use crate::drives::erase;

/// What this process remembers between requests, by pool.
static MEMORY: Mutex<BTreeMap<ObjectId, PoolMemory>> = Mutex::new(BTreeMap::new());

#[derive(Debug, Default)]
struct PoolMemory {
    /// It stays open, because udev examines a device each time that a writer closes it.
    file: Option<(Lun, LunFile)>,
    group: Option<VolumeGroup>,
    seen: Observations,
}

impl HelperRequest for SanRequest {
    const KIND: &str = "san";

    fn handle(self) -> StorageResult<Value> {
        let settings =
            PoolSettings { key: self.secret.clone(), ..PoolSettings::new(self.location.clone()) };
        if !self.location.is_san() || settings.first_error().is_some() || !self.action.is_valid() {
            return Err(StorageError::Refused(format!("invalid request for {}", self.location)));
        }
        let mut memory = MEMORY.lock().remove(&self.pool).unwrap_or_default();
        let result = self.run(&mut memory);
        MEMORY.lock().insert(self.pool, memory);
        let error = match result {
            Ok(value) => return Ok(json!(Ok::<_, ()>(value))),
            Err(error) => error,
        };
        match error.kind() {
            ErrorKind::ResourceBusy => Ok(json!(Err::<(), _>(error.to_string()))),
            ErrorKind::InvalidInput | ErrorKind::StorageFull => {
                Err(StorageError::Refused(error.to_string()))
            }
            _ => Err(StorageError::Unavailable(match is_conflict(&error) {
                true => format!("cannot use {}: its reservation excludes this host", self.location),
                false => format!("cannot use {}: {error}", self.location),
            })),
        }
    }
}

impl SanRequest {
    fn run(&self, memory: &mut PoolMemory) -> io::Result<Value> {
        let lun = match self.action {
            SanAction::Format(_) | SanAction::Activate => {
                let _login = helper::lock("san")?;
                login::connect(&self.location, self.secret.as_ref())
                    .inspect(|it| drop(it.follow_size()))?
            }
            _ => login::find(&self.location)?,
        };
        let unreadable = |error| io::Error::other(format!("no path to the device works ({error})"));
        let label =
            lun.open(OFlags::RDONLY).and_then(|it| GroupLabel::read(&it)).map_err(unreadable)?;
        let label = match (&self.action, label) {
            (SanAction::Format(_), Some(_)) => {
                return Err(io::Error::new(
                    ErrorKind::InvalidInput,
                    "the device holds a pool already",
                ));
            }
            (SanAction::Format(request), None) => {
                return self.format(&lun, request).map(|()| Value::Null);
            }
            (SanAction::Activate | SanAction::ReadRecord(_), None) => return Ok(Value::Null),
            (_, None) => return Err(io::Error::other(UNFORMATTED)),
            (_, Some(label)) => label,
        };
        // This also keeps the host from registering again while one of its processes believes in the lock.
        let _alone = helper::lock(&label.id)?;
        let kept = memory.file.take().filter(|(it, _)| *it == lun);
        let file = kept.map_or_else(|| lun.open(OFlags::RDWR), |(_, file)| Ok(file))?;
        // A copy of the LUN has the same label, and must not get the original's guests.
        let mut local = LocalState::load(&format!("{}-{}", label.id, lun.serial()))?;
        let result = self.run_registered(&lun, &file, &mut local, memory);
        if !matches!(self.action, SanAction::Leave) && result.is_ok() {
            memory.file = Some((lun, file));
        }
        local.save().and(result)
    }

    fn run_registered(
        &self,
        lun: &Lun,
        file: &LunFile,
        local: &mut LocalState,
        memory: &mut PoolMemory,
    ) -> io::Result<Value> {
        let roster = |key| Roster { file, device: lun, start: ROSTER_START, key };
        if let Some(key) = local.key {
            // A path that has come back may have lost its registration, and a device may have lost all.
            let checked = match self.action {
                SanAction::Activate => lun.reserve(key.0),
                _ => Ok(()),
            };
            // Only a conflict before the action allows another attempt.
            match checked.and_then(|()| self.run_locked(lun, roster(key), local, memory)) {
                Err(error) if is_conflict(&error) => {}
                result => return result?,
            }
        }
        // Others may have taken over disks while this host was fenced. Its guests wait until that is known.
        eprintln!("registering with {}", self.location);
        let joined = local.suspend().and_then(|()| self.join(lun));
        let result = joined.and_then(|key| self.run_locked(lun, roster(key), local, memory));
        if local.key.is_none() {
            local.fail_io();
        }
        result?
    }

    fn join(&self, lun: &Lun) -> io::Result<HostKey> {
        let key = roster::join(lun, self.host)?;
        lun.follow_cache_mode().map(|()| key)
    }

    /// The outer error means that the action has not begun.
    fn run_locked(
        &self,
        lun: &Lun,
        roster: Roster<'_>,
        local: &mut LocalState,
        PoolMemory { group: known, seen, .. }: &mut PoolMemory,
    ) -> io::Result<io::Result<Value>> {
        roster.with_lock(seen, |seen| {
            let group = VolumeGroup::read(lun, roster.file, known.take())?;
            let mut pool = LockedPool { id: self.pool, lun, roster, seen, local, group };
            if !self.action.is_query() || pool.local.key.is_none() {
                pool.local.check_writers()?;
                pool.sync()?;
                pool.local.key = Some(roster.key);
            }
            let result = pool.apply(&self.action);
            *known = Some(pool.group);
            Ok(result)
        })?
    }

    /// Makes a pool of the device if it is unused, or if `request` confirms the loss of what it holds.
    fn format(&self, lun: &Lun, request: &FormatDrives) -> io::Result<()> {
        let _alone = helper::lock("")?;
        let id = lun.wwid().unwrap_or_else(|| lun.name().to_owned());
        let refused = |text| io::Error::new(ErrorKind::InvalidInput, text);
        if let Some(other) = request.drives.iter().find(|it| **it != id && *it != lun.name()) {
            return Err(refused(format!("the pool's device is {id}, not {other}")));
        }
        let size = lun.size()?;
        if size < DEVICE_MIN {
            return Err(refused(format!("device {id} has {size}, but {DEVICE_MIN} is needed")));
        }
        let is_confirmed = request.erase.contains(&id);
        let in_use = || {
            refused(format!(
                "other hosts are registered with the device; to take it from them, confirm with `--erase {id}`"
            ))
        };
        let is_offered =
            |link: &String| fs::canonicalize(link).is_ok_and(|it| Lun::of(&it) == *lun);
        if request.offered.iter().any(is_offered) {
            return Err(refused(format!(
                "device {id} is offered to guests; see `novacron host device list`"
            )));
        }
        // An earlier attempt may have left this host's own key.
        let is_registered = !lun.keys()?.is_empty();
        if !is_confirmed && roster::has_other_users(lun, self.host)? {
            return Err(in_use());
        }
        if is_confirmed && lun.multipath_name().is_some() {
            // udev has mapped its partitions. Those in use stay, and are found below.
            let _ = helper::run("kpartx", Command::new("kpartx").arg("-d").arg(lun.device()));
        }
        let drive = Drive {
            name: lun.name().to_owned(),
            serial: Some(id.clone()),
            size,
            ..Drive::default()
        };
        erase::make_device_empty(drive, request, &|| {
            if is_registered { lun.clear() } else { Ok(()) }
        })?;
        // Of two hosts that get here at once, at least the later sees the other.
        if !roster::registered(lun, self.join(lun)?)?.is_empty() {
            return Err(in_use());
        }
        VolumeGroup::format(lun, &lun.open(OFlags::RDWR)?)
    }
}
