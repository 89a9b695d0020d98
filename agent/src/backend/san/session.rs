//! The actions on a SAN pool, while this host holds its lock.
//!
//! Two rules keep the data safe. A host lists a volume in the roster before it can write to it. And a
//! volume gets a new writer, or is freed, only after every host that lists it has given it up or is fenced.

use std::io::{self, ErrorKind};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use novacron_protocol::storage::pool::PoolSpace;
use novacron_protocol::{ByteCount, ObjectId};
use novacron_qcow2::DiskSummary;
use serde_json::{Value, json};

use super::lun::{BLOCK_BYTES, Lun};
use super::mappings::{Attachment, LocalState};
use super::request::{self, AttachedDisk, BASES, SanAction, VolumeKey};
use super::roster::{self, HostKey, Observations, ROSTER_BYTES, Roster};
use super::volume_group::{SanVolume, VolumeGroup, VolumeUse, VolumeVersion};
use crate::backend::PoolKey;
use crate::disk::native::FenceStep;

/// A host that has not given up a claimed disk is fenced once it has been silent for two of its checks.
const CLAIM_SILENCE: Duration = Duration::from_secs(20);
/// After this silence, a host's disks no longer count as open.
const OPEN_SILENCE: Duration = Duration::from_secs(60);
/// After this silence, a host is fenced so that it holds neither a slot nor deleted disks.
const RETIRED_SILENCE: Duration = Duration::from_secs(24 * 3600);
/// Space that disks leave free, because deleting a VM and saving its firmware state need new records.
const RECORD_SPACE: ByteCount = ByteCount::mib(32);
/// A record's volume begins with the length of the content, as a little-endian `u64`.
const HEADER_BYTES: usize = 8;

/// An action fails with [`ErrorKind::ResourceBusy`] if it should be tried again in a few seconds.
pub(super) struct LockedPool<'a> {
    pub(super) id: ObjectId,
    pub(super) lun: &'a Lun,
    pub(super) roster: Roster<'a>,
    pub(super) seen: &'a Observations,
    pub(super) local: &'a mut LocalState,
    pub(super) group: VolumeGroup,
}

impl LockedPool<'_> {
    /// Brings this host's devices, and its list in the roster, in line with the volume group.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.local.prune(&self.group)?;
        let list = self.local.attachments();
        if self.local.published.as_ref() != Some(&list) {
            self.local.published = None;
            self.local.save()?;
            self.roster.write_list(&list)?;
            self.local.published = Some(list);
        }
        self.local.load_tables(self.lun, &self.group)
    }

    pub(super) fn apply(&mut self, action: &SanAction) -> io::Result<Value> {
        Ok(match action {
            SanAction::Space => {
                let capacity =
                    self.group.size.saturating_sub(ByteCount(ROSTER_BYTES) + RECORD_SPACE);
                json!(PoolSpace { capacity, free: self.group.free.saturating_sub(RECORD_SPACE) })
            }
            SanAction::List { folder, are_records } => {
                let keys = self.group.current().into_keys();
                let keys = keys.filter(|it| matches!(it, VolumeKey::Record(_)) == *are_records);
                keys.filter(|it| it.key().folder == *folder)
                    .map(|it| it.key().file.clone())
                    .collect()
            }
            SanAction::Size(key) => {
                json!(self.disk(key).map(|(it, _)| self.size(&it)).transpose()?)
            }
            SanAction::IsOpen(key) => match self.disk(key) {
                Some((volume, _)) => {
                    json!(self.is_open_here(&volume) || self.is_open_elsewhere(&volume)?)
                }
                None => json!(false),
            },
            SanAction::Attach(key) => json!(self.attach(key)?),
            SanAction::AttachAlone(key) if self.is_open_elsewhere(&self.require(key)?.0)? => {
                return Err(busy(key));
            }
            SanAction::AttachAlone(key) => json!(self.attach(key)?),
            SanAction::ReadRecord(key) => {
                let found = self.find(&VolumeKey::Record(key.clone()));
                json!(found.map(|(volume, _)| self.read_record(&volume)).transpose()?)
            }
            SanAction::Fence { step, folder, epoch, disks } => {
                json!(self.fence(*step, folder, *epoch, disks)?)
            }
            _ => json!(self.change(action)?),
        })
    }

    fn change(&mut self, action: &SanAction) -> io::Result<()> {
        // A replaced volume would come back when its successor is renamed or removed.
        self.unassign(self.group.replaced())?;
        match action {
            SanAction::Activate if self.group.follow_size(self.lun)? => self.reread()?,
            SanAction::Leave => self.local.expire(&request::link_dir(self.id)),
            SanAction::DiscardDraft(key) => self.local.expire(&request::link(self.id, key)),
            SanAction::Extend(key, capacity) => {
                let (volume, _) = self.require(key)?;
                if volume.capacity() < *capacity {
                    self.group
                        .require_space(capacity.saturating_sub(volume.capacity()), RECORD_SPACE)?;
                    self.group.extend(self.lun, &volume, *capacity)?;
                    self.reread()?;
                }
                self.attach(key)?;
            }
            SanAction::CreateDraft(key, capacity) => {
                self.group.require_space(*capacity, RECORD_SPACE)?;
                let volume = self.create(*capacity)?;
                self.map(key, &volume)?;
            }
            SanAction::Publish { draft, key, base, replaces } => {
                self.publish(draft, key, base.clone(), *replaces)?;
            }
            SanAction::ForgetBase(key) => {
                let (volume, usage) = self.require(key)?;
                self.assign(&volume, &VolumeUse { base: None, ..usage })?;
            }
            SanAction::Rename(from, to) => self.rename(from, to)?,
            SanAction::Remove(key) => self.remove_where(|it| it == key)?,
            SanAction::RemoveFolder(folder) => {
                self.remove_where(|it| it.key().folder == *folder)?;
            }
            // A draft may be a copy in progress, whose base is not recorded yet.
            SanAction::RemoveUnusedBases
                if self.group.volumes.values().all(|it| !it.is_unused()) =>
            {
                let used = Vec::from_iter(
                    self.group.current().into_values().filter_map(|(_, it)| it.base),
                );
                self.remove_where(|it| it.key().folder == BASES && !used.contains(&it.key().file))?;
            }
            SanAction::WriteRecord(key, text) => self.write_record(key, text)?,
            _ => {}
        }
        self.unassign(self.group.replaced())?;
        self.sync()?;
        self.free_unused()
    }

    fn fence(
        &mut self,
        step: FenceStep,
        folder: &str,
        epoch: u64,
        disks: &[PoolKey],
    ) -> io::Result<()> {
        let all = self.group.current().into_iter();
        let own =
            all.filter(|(key, _)| matches!(key, VolumeKey::Disk(key) if key.folder == folder));
        let own = Vec::from_iter(own.map(|(_, (volume, usage))| (volume.clone(), usage)));
        if let Some(latest) =
            own.iter().filter_map(|(_, it)| it.version.epoch).max().filter(|it| *it > epoch)
        {
            let text = format!(
                "another host has taken over the VM's disks (epoch {latest}, but this host has {epoch})"
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        // A host lists a disk before it gives it a device, so the writers need no other record.
        if matches!(step, FenceStep::Claim | FenceStep::Renew { .. } | FenceStep::Start)
            && !own.is_empty()
        {
            self.claim(&own, epoch, step == FenceStep::Start)?;
        }
        let existing = Vec::from_iter(disks.iter().filter(|key| self.disk(key).is_some()));
        existing.into_iter().try_for_each(|key| self.attach(key).map(drop))
    }

    /// Returns once no host can write to `own` by an earlier claim. If it `is_exclusive`, that includes this epoch.
    fn claim(
        &mut self,
        own: &[(SanVolume, VolumeUse)],
        epoch: u64,
        is_exclusive: bool,
    ) -> io::Result<()> {
        own.iter().for_each(|(volume, _)| self.local.raise_epoch(&volume.name, epoch));
        self.local.save()?;
        for (volume, usage) in own {
            let mut version = VolumeVersion { epoch: Some(epoch), ..usage.version };
            // A migration keeps the epoch, so a host that has missed one could start the guest a second time.
            if is_exclusive {
                self.require_closed(volume, usage.key.key())?;
                version.serial = self.group.next_serial();
            }
            self.assign(volume, &VolumeUse { version, ..usage.clone() })?;
        }
        self.sync()?;
        // A host that is alive gives the disks up by itself, which spares its other guests a pause.
        let is_outdated = |Attachment(name, version, _): &Attachment| {
            own.iter().any(|(it, _)| it.name == *name) && !self.group.volumes[name].admits(*version)
        };
        for host in self.hosts_with(is_outdated)? {
            if self.seen.silence(host) < CLAIM_SILENCE {
                return Err(io::Error::new(
                    ErrorKind::ResourceBusy,
                    "the VM's previous host still has its disks",
                ));
            }
            eprintln!("fencing the host with key {:#x}, which keeps a claimed disk", host.0);
            roster::fence(self.roster.device, self.roster.key, host)?;
        }
        Ok(())
    }

    fn attach(&mut self, key: &PoolKey) -> io::Result<AttachedDisk> {
        let (volume, _) = self.require(key)?;
        self.map(key, &volume)?;
        Ok(AttachedDisk { capacity: volume.capacity(), is_open: self.is_open_here(&volume) })
    }

    fn map(&mut self, key: &PoolKey, volume: &SanVolume) -> io::Result<()> {
        let link = request::link(self.id, key);
        self.local.attach(link.clone(), volume);
        self.sync()?;
        self.local.check_loaded(&link)
    }

    fn publish(
        &mut self,
        draft: &PoolKey,
        key: &PoolKey,
        base: Option<String>,
        replaces: bool,
    ) -> io::Result<()> {
        let name = self.local.volume_at(&request::link(self.id, draft));
        let volume =
            name.and_then(|it| self.group.volumes.get(it)).filter(|it| it.is_unused()).cloned();
        let volume = volume.ok_or_else(|| {
            io::Error::other("the copy was discarded while this host was cut off")
        })?;
        let old = self.disk(key);
        match &old {
            Some((old, _)) if replaces => self.require_closed(old, key)?,
            Some(_) => return Err(taken(key)),
            None => {}
        }
        let epoch = old.and_then(|(_, it)| it.version.epoch);
        let version = VolumeVersion { serial: self.group.next_serial(), epoch };
        self.roster.file.flush()?;
        self.assign(&volume, &VolumeUse { key: VolumeKey::Disk(key.clone()), version, base })
    }

    fn rename(&mut self, from: &PoolKey, to: &PoolKey) -> io::Result<()> {
        let (volume, usage) = self.require(from)?;
        if self.disk(to).is_some() {
            return Err(taken(to));
        }
        self.require_closed(&volume, from)?;
        // Epochs are counted for each VM.
        let epoch = usage.version.epoch.filter(|_| from.folder == to.folder);
        let version = VolumeVersion { serial: self.group.next_serial(), epoch };
        self.assign(&volume, &VolumeUse { key: VolumeKey::Disk(to.clone()), version, ..usage })
    }

    fn remove_where(&mut self, select: impl Fn(&VolumeKey) -> bool) -> io::Result<()> {
        let chosen =
            Vec::from_iter(self.group.current().into_iter().filter(|(key, _)| select(key)));
        for (key, (volume, _)) in chosen.iter().filter(|(key, _)| matches!(key, VolumeKey::Disk(_)))
        {
            self.require_closed(volume, key.key())?;
        }
        self.unassign(chosen.into_iter().map(|(_, (volume, _))| volume.clone()).collect())
    }

    /// Frees the unused volumes that no host lists. The others wait for a later check.
    fn free_unused(&mut self) -> io::Result<()> {
        let mut unused = Vec::from_iter(self.group.volumes.values().filter(|it| it.is_unused()));
        if unused.is_empty() {
            return Ok(());
        }
        let mut lists = vec![Some(self.local.attachments())];
        for (host, list) in self.roster.read_lists::<Vec<Attachment>>()? {
            match self.seen.silence(host) < RETIRED_SILENCE {
                true => lists.push(list),
                false => roster::fence(self.roster.device, self.roster.key, host)?,
            }
        }
        for list in lists {
            unused.retain(|volume| {
                list.as_ref().is_some_and(|all| all.iter().all(|it| it.0 != volume.name))
            });
        }
        if unused.is_empty() { Ok(()) } else { self.group.remove(self.lun, &unused) }
    }

    fn size(&self, volume: &SanVolume) -> io::Result<ByteCount> {
        let summary = DiskSummary::parse(&self.read(volume, BLOCK_BYTES)?);
        summary
            .map(|it| it.virtual_size)
            .map_err(|it| io::Error::new(ErrorKind::InvalidInput, format!("the disk {it}")))
    }

    fn read_record(&self, volume: &SanVolume) -> io::Result<String> {
        let header = self.read(volume, HEADER_BYTES)?.try_into().map(u64::from_le_bytes);
        let len = header.ok().filter(|len| *len <= volume.capacity().0 - HEADER_BYTES as u64);
        let len = len.ok_or_else(|| io::Error::other("a record is corrupt"))? as usize;
        Ok(BASE64_STANDARD.encode(&self.read(volume, HEADER_BYTES + len)?[HEADER_BYTES..]))
    }

    fn write_record(&mut self, key: &PoolKey, text: &str) -> io::Result<()> {
        let content = BASE64_STANDARD.decode(text).map_err(io::Error::other)?;
        let bytes = [&(content.len() as u64).to_le_bytes()[..], &content].concat();
        let size = ByteCount(bytes.len() as u64);
        let volume =
            self.group.require_space(size, ByteCount::ZERO).and_then(|()| self.create(size))?;
        for (offset, (start, len)) in &volume.pieces {
            let rest = bytes.get(*offset as usize..).unwrap_or_default();
            self.roster.file.write(*start, &rest[..rest.len().min(*len as usize)])?;
        }
        self.roster.file.flush()?;
        let version = VolumeVersion { serial: self.group.next_serial(), epoch: None };
        self.assign(
            &volume,
            &VolumeUse { key: VolumeKey::Record(key.clone()), version, base: None },
        )
    }

    /// Returns the first `len` bytes of `volume`.
    fn read(&self, volume: &SanVolume, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for (_, (start, piece)) in volume.pieces.range(..len as u64) {
            bytes.extend(self.roster.file.read(*start, (len - bytes.len()).min(*piece as usize))?);
        }
        Ok(bytes)
    }

    fn create(&mut self, capacity: ByteCount) -> io::Result<SanVolume> {
        let name = self.group.create(self.lun, capacity)?;
        self.reread()?;
        self.group
            .volumes
            .get(&name)
            .cloned()
            .ok_or_else(|| io::Error::other("LVM has lost a new volume"))
    }

    fn assign(&mut self, volume: &SanVolume, usage: &VolumeUse) -> io::Result<()> {
        if volume.usage().as_ref() == Some(usage) {
            return Ok(());
        }
        self.group.assign(self.lun, volume, Some(usage)).and_then(|()| self.reread())
    }

    fn unassign(&mut self, volumes: Vec<SanVolume>) -> io::Result<()> {
        volumes.iter().try_for_each(|it| self.group.assign(self.lun, it, None))?;
        if volumes.is_empty() { Ok(()) } else { self.reread() }
    }

    /// Follows a change by this host, and makes it durable. LVM does not flush the device's cache.
    fn reread(&mut self) -> io::Result<()> {
        self.roster.file.flush()?;
        self.group = VolumeGroup::read(self.lun, self.roster.file, None)?;
        Ok(())
    }

    fn find(&self, key: &VolumeKey) -> Option<(SanVolume, VolumeUse)> {
        self.group.current().remove(key).map(|(volume, usage)| (volume.clone(), usage))
    }

    fn disk(&self, key: &PoolKey) -> Option<(SanVolume, VolumeUse)> {
        self.find(&VolumeKey::Disk(key.clone()))
    }

    fn require(&self, key: &PoolKey) -> io::Result<(SanVolume, VolumeUse)> {
        let text = || format!("disk {}/{} does not exist", key.folder, key.file);
        self.disk(key).ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, text()))
    }

    fn require_closed(&self, volume: &SanVolume, key: &PoolKey) -> io::Result<()> {
        if self.is_open_here(volume) || self.is_open_elsewhere(volume)? {
            Err(busy(key))
        } else {
            Ok(())
        }
    }

    fn is_open_here(&self, volume: &SanVolume) -> bool {
        self.local
            .attachments()
            .iter()
            .any(|Attachment(name, _, is_open)| *is_open && *name == volume.name)
    }

    fn is_open_elsewhere(&self, volume: &SanVolume) -> io::Result<bool> {
        let hosts =
            self.hosts_with(|Attachment(name, _, is_open)| *is_open && *name == volume.name)?;
        Ok(hosts.into_iter().any(|it| self.seen.silence(it) < OPEN_SILENCE))
    }

    /// Returns the other hosts whose list has such an entry, or is unreadable.
    fn hosts_with(&self, matches: impl Fn(&Attachment) -> bool) -> io::Result<Vec<HostKey>> {
        let lists = self.roster.read_lists::<Vec<Attachment>>()?.into_iter();
        let found =
            lists.filter(|(_, list)| list.as_ref().is_none_or(|all| all.iter().any(&matches)));
        Ok(found.map(|(key, _)| key).collect())
    }
}

fn busy(PoolKey { folder, file }: &PoolKey) -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, format!("disk {folder}/{file} is in use"))
}

fn taken(PoolKey { folder, file }: &PoolKey) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, format!("disk {folder}/{file} exists already"))
}
