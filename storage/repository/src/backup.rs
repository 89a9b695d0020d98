//! Creating a backup.

mod commit;
mod packer;
mod reuse;
mod writer;

use std::collections::BTreeSet;

use self::writer::DiskWriter;
use crate::error::{RepositoryError, Result, if_intact};
use crate::format::manifest::{BACKUPS, DiskIndex, MAX_ATTACHMENT_BYTES, Manifest, backup_key};
use crate::progress::Progress;
use crate::repository::Repository;
use crate::source::DiskSource;

/// Number of manifests after which [`Repository::find_parent`] gives up.
const SEARCHED_MANIFESTS: usize = 5_000;

/// The input of [`Repository::backup`].
#[derive(Clone, Copy, Default, derive_more::Debug)]
#[debug("BackupRequest {{ id: {id:?}, .. }}")]
pub struct BackupRequest<'a> {
    /// Unique in the repository: 1 to 64 letters, digits, hyphens or underscores.
    pub id: &'a str,
    /// Names the subject of the backup, such as a VM's id.
    pub group: &'a str,
    /// The instant that the disks show, in Unix milliseconds.
    pub created_ms: u64,
    /// The backup that [`DiskSource::changed`] refers to, or else the latest one of the group.
    pub parent: Option<&'a Manifest>,
    /// Whether to read stored data before reusing it. That is always done if a reader has found
    /// damage in `parent`.
    pub verify: bool,
    /// At most 4 MiB, returned in [`Manifest::metadata`].
    pub metadata: &'a [u8],
    /// At most 256 disks with distinct names, of at most 64 TiB each.
    pub disks: &'a [(&'a str, &'a dyn DiskSource)],
    /// At most 256 files with distinct names, of at most 64 MiB each.
    pub attachments: &'a [(&'a str, &'a [u8])],
}

impl Repository {
    /// Stores a backup, which becomes visible only when all of its data is durable.
    ///
    /// To resume after a failure, call this again with the same group and parent. The id and the
    /// disks' contents may differ. Chunks that an earlier attempt stored are read but not sent.
    ///
    /// # Errors
    /// [`RepositoryError::Invalid`], [`RepositoryError::BackupExists`],
    /// [`RepositoryError::Source`], [`RepositoryError::PruneConflict`] or
    /// [`RepositoryError::Cancelled`]. No failure affects another backup.
    pub fn backup(&self, request: &BackupRequest<'_>, progress: &Progress) -> Result<Manifest> {
        let &BackupRequest { id, group, parent, disks, .. } = request;
        let attachments: Vec<(&str, &dyn DiskSource)> =
            request.attachments.iter().map(|(name, bytes)| (*name, bytes as _)).collect();
        validate("disk", disks, 64 << 40)?;
        validate("attachment", &attachments, MAX_ATTACHMENT_BYTES)?;
        if request.metadata.len() > 4 << 20 {
            return Err(RepositoryError::Invalid("a backup's metadata exceeds 4 MiB".into()));
        }
        if self.confirm_backup(id)? {
            return Err(RepositoryError::BackupExists(id.to_owned()));
        }
        progress.add_total(disks.iter().chain(&attachments).map(|(_, disk)| disk.size()).sum());

        let (old_disks, old_attachments) =
            parent.map(|it| (&it.disks[..], &it.attachments[..])).unwrap_or_default();
        let mut writer = DiskWriter::new(self, group, parent, request.verify, progress)?;
        if disks.iter().any(|(name, _)| DiskIndex::find(old_disks, name).is_err()) {
            writer.load_recent_backups()?;
        }
        let disks = writer.write_all(disks, old_disks)?;
        let read_bytes = writer.read_bytes;
        let attachments = writer.write_all(&attachments, old_attachments)?;
        let manifest = Manifest {
            id: id.to_owned(),
            group: group.to_owned(),
            created_ms: request.created_ms,
            parent: parent.map(|parent| parent.id.clone()),
            metadata: request.metadata.to_vec(),
            disks,
            attachments,
            read_bytes,
            stored_bytes: writer.finish()?,
        };
        self.commit(&manifest, progress)?;
        Ok(manifest)
    }

    /// Returns whether an earlier attempt has stored backup `id`. If so, applies Object Lock to its
    /// manifest, which that attempt may not have done.
    ///
    /// # Errors
    /// If `id` is invalid or the store fails.
    pub fn confirm_backup(&self, id: &str) -> Result<bool> {
        let key = backup_key(BACKUPS, id)?;
        let exists = self.exists(&key)?;
        if exists {
            self.store.retain(&key)?;
        }
        Ok(exists)
    }

    /// Searches for the latest backup of `group`, for a caller that knows no parent. Reads only
    /// manifests that are at least as new as the group's oldest pack, and so none for a new group.
    ///
    /// # Errors
    /// If the store fails or `progress` is cancelled.
    pub fn find_parent(&self, group: &str, progress: &Progress) -> Result<Option<Manifest>> {
        let packs = self.list_packs(Some(self.cipher.name_hash(group)))?.packs;
        let Some(since_ms) = packs.values().map(|pack| pack.modified_ms).min() else {
            return Ok(None);
        };
        let mut candidates = BTreeSet::new();
        self.visit_ids(BACKUPS, |id, modified_ms| {
            candidates.extend((modified_ms >= since_ms).then(|| (modified_ms, id.to_owned())));
        })?;
        for (_, id) in candidates.iter().rev().take(SEARCHED_MANIFESTS) {
            progress.check()?;
            if let Some(manifest) = if_intact(self.manifest(id))?.filter(|it| it.group == group) {
                return Ok(Some(manifest));
            }
        }
        Ok(None)
    }
}

fn validate(noun: &str, sources: &[(&str, &dyn DiskSource)], max_bytes: u64) -> Result<()> {
    let mut names = BTreeSet::new();
    for (name, source) in sources {
        let problem = if !names.insert(name) {
            "its name is used twice".to_owned()
        } else if names.len() > 256 {
            format!("a backup holds at most 256 {noun}s")
        } else if source.size() > max_bytes {
            format!("it is larger than {max_bytes} bytes")
        } else {
            continue;
        };
        return Err(RepositoryError::Invalid(format!("cannot back up {noun} {name}: {problem}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::RepositoryKey;
    use crate::store::DirectoryStore;

    #[test]
    fn parent_is_the_latest_remaining_backup_of_the_group() {
        let (dir, progress) = (tempfile::tempdir().unwrap(), Progress::default());
        let store = Arc::new(DirectoryStore::new(dir.path()));
        let repository = Repository::init(store, &RepositoryKey::generate()).unwrap();
        for (id, group) in [("1", "db"), ("2", "db"), ("3", "web")] {
            let disk = id.as_bytes().to_vec();
            let request =
                BackupRequest { id, group, disks: &[("root", &disk)], ..Default::default() };
            repository.backup(&request, &progress).unwrap();
        }
        let parent = |group| repository.find_parent(group, &progress).unwrap().map(|it| it.id);
        assert_eq!([parent("db"), parent("new")], [Some("2".to_owned()), None]);
        repository.delete("2").unwrap();
        assert_eq!(parent("db").unwrap(), "1");
    }
}
