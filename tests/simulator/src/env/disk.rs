//! An in-memory disk that loses, tears and reorders unsynced writes, fills up, and fails mid-write.
//!
//! It gives only the weakest POSIX guarantees: after a power cut, any subset of unsynced sectors
//! and directory changes may have persisted. Sector writes are atomic.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use novacron_controlplane::raft::{Disk, DiskFile, SECTOR_BYTES};

use crate::env::rng::SimRng;

/// Selects which disk writes survive a simulated power cut if they were not yet fsynced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SurvivingWrites {
    Nothing,
    Everything,
    Some,
}

/// The simulated disk of one member. Clones of this handle share the same files.
#[derive(Debug, Clone, Default)]
pub struct SimDisk(Arc<Mutex<Files>>);

type FileId = u64;

#[derive(Debug, Default)]
struct Files {
    contents: BTreeMap<FileId, Content>,
    last_id: FileId,
    names: BTreeMap<String, FileId>,
    durable_names: BTreeMap<String, FileId>,
    unsynced_names: Vec<DirectoryChange>,
    is_full: bool,
    /// Whether a write has failed for lack of space.
    was_full: bool,
    /// Number of disk operations left before the scheduled power cut.
    changes_left: Option<u64>,
}

#[derive(Debug, Clone)]
enum DirectoryChange {
    Name { name: String, file: FileId },
    Rename { from: String, to: String, file: FileId },
    Remove { name: String },
}

#[derive(Debug, Default)]
struct Content {
    now: Vec<u8>,
    durable: Vec<u8>,
    /// Writes to the file since its last fsync, as (offset, data).
    unsynced: Vec<(usize, Vec<u8>)>,
}

impl SimDisk {
    /// Schedules a power cut after `changes` more disk operations.
    pub fn die_after(&self, changes: u64) {
        self.lock().changes_left = Some(changes);
    }

    /// Whether the scheduled power cut has happened.
    pub fn is_dead(&self) -> bool {
        self.lock().changes_left == Some(0)
    }

    pub fn set_full(&self, is_full: bool) {
        self.lock().is_full = is_full;
    }

    /// Returns whether a write has failed because the disk was full, and resets that flag.
    pub fn take_was_full(&self) -> bool {
        std::mem::take(&mut self.lock().was_full)
    }

    /// Cancels a scheduled power cut.
    pub fn cancel_power_cut(&self) {
        self.lock().changes_left = None;
    }

    /// Simulates a power cut. `leftover` selects which unsynced writes survive.
    pub fn cut_power(&self, leftover: SurvivingWrites, rng: &mut SimRng) {
        let mut files = self.lock();
        let mut survives = || match leftover {
            SurvivingWrites::Nothing => false,
            SurvivingWrites::Everything => true,
            SurvivingWrites::Some => rng.chance(500),
        };
        for content in files.contents.values_mut() {
            content.cut_power(&mut survives);
        }
        let mut names = std::mem::take(&mut files.durable_names);
        for change in std::mem::take(&mut files.unsynced_names) {
            if survives() {
                change.apply(&mut names);
            }
        }
        files.changes_left = None;
        files.names = names.clone();
        files.durable_names = names;
        files.forget_unnamed();
    }

    fn lock(&self) -> MutexGuard<'_, Files> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, work: impl FnOnce(&mut Files) -> io::Result<T>) -> io::Result<T> {
        let mut files = self.lock();
        match &mut files.changes_left {
            Some(0) => return Err(io::Error::other("the power is gone")),
            Some(left) => *left -= 1,
            None => {}
        }
        work(&mut files)
    }
}

impl Files {
    fn change_names(&mut self, change: DirectoryChange) {
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    fn find(&self, name: &str) -> io::Result<FileId> {
        self.names.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn check_space(&mut self) -> io::Result<()> {
        self.was_full |= self.is_full;
        if self.is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn content(&mut self, file: FileId) -> &mut Content {
        self.contents.entry(file).or_default()
    }

    fn forget_unnamed(&mut self) {
        let named: Vec<FileId> =
            self.names.values().chain(self.durable_names.values()).copied().collect();
        self.contents.retain(|file, _| named.contains(file));
    }
}

impl Content {
    fn cut_power(&mut self, survives: &mut impl FnMut() -> bool) {
        for (offset, bytes) in std::mem::take(&mut self.unsynced) {
            let end = offset + bytes.len();
            let mut at = offset;
            while at < end {
                // Simulate a torn write: decide separately for each sector whether it survives the
                // power cut.
                let until = ((at / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
                if survives() {
                    write(&mut self.durable, at, &bytes[at - offset..until - offset]);
                }
                at = until;
            }
        }
        self.now.clone_from(&self.durable);
    }
}

fn write(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[offset..end].copy_from_slice(bytes);
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<String, FileId>) {
        match self {
            Self::Name { name, file } => drop(names.insert(name.clone(), *file)),
            Self::Remove { name } => drop(names.remove(name)),
            Self::Rename { from, to, file } => {
                if names.get(from) == Some(file) {
                    names.remove(from);
                }
                names.insert(to.clone(), *file);
            }
        }
    }
}

impl Disk for SimDisk {
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = self.change(|files| {
            files.check_space()?;
            files.last_id += 1;
            let file = files.last_id;
            files.change_names(DirectoryChange::Name { name: name.to_owned(), file });
            Ok(file)
        })?;
        Ok(Box::new(SimFile { disk: self.clone(), file }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = self.lock().find(name)?;
        Ok(Box::new(SimFile { disk: self.clone(), file }))
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut files = self.lock();
        let file = files.find(name)?;
        Ok(files.content(file).now.clone())
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().names.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(|files| {
            let file = files.find(from)?;
            let (from, to) = (from.to_owned(), to.to_owned());
            files.change_names(DirectoryChange::Rename { from, to, file });
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(|files| {
            files.find(name)?;
            files.change_names(DirectoryChange::Remove { name: name.to_owned() });
            Ok(())
        })
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.change(|files| {
            files.durable_names = files.names.clone();
            files.unsynced_names.clear();
            files.forget_unnamed();
            Ok(())
        })
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    file: FileId,
}

impl DiskFile for SimFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        self.disk.change(|files| {
            if files.content(self.file).now.len() < offset + bytes.len() {
                files.check_space()?;
            }
            let content = files.content(self.file);
            write(&mut content.now, offset, bytes);
            content.unsynced.push((offset, bytes.to_vec()));
            Ok(())
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        self.disk.change(|files| {
            let content = files.content(self.file);
            for (offset, bytes) in content.unsynced.drain(..) {
                write(&mut content.durable, offset, &bytes);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(leftover: SurvivingWrites) -> Vec<u8> {
        let disk = SimDisk::default();
        let mut file = disk.create("log").unwrap();
        file.write_at(0, &[1; 2 * SECTOR_BYTES]).unwrap();
        file.sync().unwrap();
        disk.sync_dir().unwrap();
        file.write_at(0, &[2; 2 * SECTOR_BYTES]).unwrap();
        disk.create("later").unwrap();
        disk.cut_power(leftover, &mut SimRng::new(3));
        assert_eq!(
            disk.names().unwrap().len(),
            if leftover == SurvivingWrites::Nothing { 1 } else { 2 }
        );
        disk.read("log").unwrap()
    }

    #[test]
    fn power_cut_can_lose_unsynced_writes() {
        assert_eq!(after(SurvivingWrites::Nothing), [1; 2 * SECTOR_BYTES]);
        assert_eq!(after(SurvivingWrites::Everything), [2; 2 * SECTOR_BYTES]);
    }

    #[test]
    fn disk_rejects_operations_after_a_power_cut() {
        let disk = SimDisk::default();
        let mut file = disk.create("log").unwrap();
        disk.die_after(1);
        file.write_at(0, &[1; 10]).unwrap();
        assert!(file.sync().is_err() && disk.is_dead());
        disk.cut_power(SurvivingWrites::Everything, &mut SimRng::new(1));
        assert_eq!(disk.read("log").unwrap(), [1; 10]);
    }
}
