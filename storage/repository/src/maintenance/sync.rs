//! Copying backups to another repository, as incremental backups of their disks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use novacron_protocol::Digest;

use crate::backup::BackupRequest;
use crate::error::{RepositoryError, Result, if_intact};
use crate::format::manifest::Manifest;
use crate::progress::Progress;
use crate::reader::DiskReader;
use crate::repository::Repository;
use crate::source::DiskSource;

/// The result of [`Repository::sync_to`].
#[derive(Debug, Default)]
pub struct SyncReport {
    /// Ids of the backups that were added to the destination.
    pub copied: Vec<String>,
    /// Ids of the backups that could not be read from the source, each with its error.
    pub damaged: Vec<(String, RepositoryError)>,
}

impl SyncReport {
    /// Absorbs errors that concern only backup `id`.
    fn tolerate<T>(&mut self, id: &str, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.is_damage() => self.damaged.push((id.to_owned(), error)),
            Err(RepositoryError::BackupNotFound(_) | RepositoryError::BackupExists(_)) => {}
            other => return other.map(Some),
        }
        Ok(None)
    }
}

impl Repository {
    /// Copies those of the backups `ids` that `destination` lacks, oldest first.
    ///
    /// The repositories may have different keys. Copies keep their id, time, metadata and
    /// protection. Nothing is deleted, and a call after an interruption resumes.
    ///
    /// Each id comes with the digest that its manifest must have, if that is known.
    ///
    /// # Errors
    /// As [`Self::backup`]. Damage in the source is part of the report.
    pub fn sync_to(
        &self,
        destination: &Self,
        ids: &[(String, Option<Digest>)],
        progress: &Progress,
    ) -> Result<SyncReport> {
        destination.lock_interrupted_commits()?;
        let present = BTreeSet::from_iter(destination.list()?);
        let to_protect = &self.protected()? - &destination.protected()?;
        let mut report = SyncReport::default();
        let mut backups = BTreeSet::new();
        for (id, digest) in ids {
            progress.check()?;
            if let Some(manifest) = report.tolerate(id, self.pinned_manifest(id, *digest))? {
                backups.insert((manifest.created_ms, id.as_str(), manifest.group));
            }
        }
        let mut latest = BTreeMap::new();
        for (_, id, group) in backups {
            if !present.contains(id) {
                let copied = self.copy(destination, id, latest.get(&group).copied(), progress);
                let Some(copy) = report.tolerate(id, copied)? else { continue };
                report.copied.push(copy.id);
            }
            if to_protect.contains(id) {
                destination.set_protected(id, true)?;
            }
            latest.insert(group, id);
        }
        Ok(report)
    }

    fn copy(
        &self,
        destination: &Self,
        id: &str,
        previous: Option<&str>,
        progress: &Progress,
    ) -> Result<Manifest> {
        let manifest = self.manifest(id)?;
        let (base, parent) = match previous.or(manifest.parent.as_deref()) {
            Some(id) => (if_intact(self.manifest(id))?, if_intact(destination.manifest(id))?),
            None => (None, None),
        };
        // Differences from the base apply only if the destination's backup is a copy of it.
        let base = base.filter(|base| {
            parent.as_ref().is_some_and(|it| {
                (it.created_ms, &it.group, &it.metadata)
                    == (base.created_ms, &base.group, &base.metadata)
            })
        });
        let mut disks = Vec::new();
        for name in manifest.disks.iter().map(|disk| disk.name.as_str()) {
            let base = base.as_ref().and_then(|base| self.disk_reader(base, name).ok());
            disks.push((name, StoredDisk { disk: self.disk_reader(&manifest, name)?, base }));
        }
        let mut files = Vec::new();
        for name in manifest.attachments.iter().map(|file| file.name.as_str()) {
            files.push((name, self.attachment(&manifest, name)?));
        }
        let request = BackupRequest {
            id,
            group: &manifest.group,
            created_ms: manifest.created_ms,
            parent: parent.as_ref(),
            verify: false,
            metadata: &manifest.metadata,
            disks: &Vec::from_iter(disks.iter().map(|(name, it)| (*name, it as &dyn DiskSource))),
            attachments: &Vec::from_iter(files.iter().map(|(name, it)| (*name, it.as_slice()))),
        };
        destination.backup(&request, progress)
    }
}

/// A disk of a backup, whose changes are found by comparing its index with that of `base`.
struct StoredDisk {
    disk: DiskReader,
    base: Option<DiskReader>,
}

impl DiskSource for StoredDisk {
    fn size(&self) -> u64 {
        self.disk.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.disk.read_at(offset, buffer)
    }

    fn allocated(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        self.disk.allocated(range)
    }

    fn changed(&self, range: Range<u64>) -> io::Result<Option<Vec<Range<u64>>>> {
        let Some(base) = &self.base else { return Ok(None) };
        let differs = |offset| Ok(self.disk.chunk_id(offset)? != base.chunk_id(offset)?);
        if_intact(self.disk.extents(range, differs)).map_err(io::Error::other)
    }
}
