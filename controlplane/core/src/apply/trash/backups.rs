//! Moves backups between the catalog and the trash.

use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::{Millis, ObjectId};

use crate::apply::transaction::Transaction;
use crate::outcome::Rejection;
use crate::resources::backup::catalog::Backup;
use crate::resources::event::EventKind;
use crate::resources::trash::TrashEntry;
use crate::store::{Manifest, name_with_id_suffix};

impl Transaction<'_> {
    /// Whether a deletion moves its data to the trash, given whether it asks to `purge`.
    pub(crate) fn uses_trash(&self, purge: bool) -> bool {
        !purge && !self.is_from_0_2 && self.trash.retention() > Millis::ZERO
    }

    pub(crate) fn trash_backup(&mut self, backup: Backup) {
        let (meta, vm) = (&backup.meta, Some(backup.spec.origin.vm));
        let entry =
            self.new_trash_entry(meta.id, TrashKind::Backup, (&meta.project, &meta.name), vm);
        self.forget_backup(meta.id);
        self.emit_for_entry(EventKind::TrashAdded, &entry, "is in the trash");
        self.trash.put(TrashEntry { backup: Some(Box::new(backup)), ..entry });
    }

    pub(super) fn restore_trashed_backup(&mut self, entry: &TrashEntry) -> Result<(), Rejection> {
        self.return_to_catalog(entry)?;
        self.emit_for_entry(EventKind::TrashRestored, entry, "is restored from the trash");
        self.protect_backup(entry.id, true).map(drop)
    }

    /// The leader removes a backup from its repository while the catalog lists it as being deleted.
    pub(super) fn purge_trashed_backup(&mut self, entry: &TrashEntry) -> Result<(), Rejection> {
        self.return_to_catalog(entry)?;
        // If a VM is being restored from another copy of it, the backup simply stays.
        let _ = self.discard_backup(entry.id, true);
        Ok(())
    }

    fn return_to_catalog(&mut self, entry: &TrashEntry) -> Result<(), Rejection> {
        let mut backup =
            *entry.backup.clone().ok_or_else(|| conflict!("{entry} is not a backup"))?;
        let store = &self.resources.backups;
        if store.by_name(entry.project.as_str(), &entry.name).is_some() {
            backup.meta.name = name_with_id_suffix(&entry.name, entry.id.as_bytes());
        }
        let manifest = Manifest::new(entry.id, backup.meta.name.clone(), backup.spec.clone());
        store.check_new(&Manifest { project: entry.project.clone(), ..manifest })?;
        self.trash.remove(entry.id);
        self.put(backup);
        Ok(())
    }

    /// Forgets the trashed backups of `repository`, or of all. A scan finds them again.
    pub(crate) fn forget_trashed_backups(&mut self, repository: Option<ObjectId>) {
        let backups = self.trash.entries().filter_map(|entry| entry.backup.as_ref());
        let ids = backups
            .filter(|it| repository.is_none_or(|id| it.spec.repository == id))
            .map(|it| it.meta.id);
        for id in Vec::from_iter(ids) {
            self.trash.remove(id);
        }
    }
}
