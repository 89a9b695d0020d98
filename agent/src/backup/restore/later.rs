//! Lets a takeover use a backup that schedules have made while the site was cut off.

use std::time::Duration;

use novacron_protocol::UtcTime;
use novacron_repository::access::{OpenError, StoreClient};

use super::context::{JobContext, RestoreError};
use crate::backup::search::{self, FoundBackup, SearchScope};

/// Time for which a repository may delay a failover.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(10);

impl JobContext {
    /// Chooses the newest backup in the site that the control plane did not know. Blocks.
    pub(super) fn choose_later(&self, client: &StoreClient) -> Option<FoundBackup> {
        let known = self.restore.known_sequence?;
        let mut sources = self.input.lock().sources.clone();
        sources.retain(|source| source.is_current() && source.access.is_local(source.access.scope));
        let scope = SearchScope::After(Some(self.restore.manifest));
        let found = search::search(sources, scope, client, SEARCH_TIME_MAX);
        for problem in &found.problems {
            tracing::warn!(vm = %self.vm, %problem, "a newer backup may be missed");
        }
        let mut later = self.later.lock();
        let chosen = found.backups.into_iter().find(|it| {
            it.metadata.sequence() > known && !later.unusable.contains(&(it.access.id, it.id))
        });
        later.current.clone_from(&chosen);
        chosen
    }

    /// Rules out the chosen backup if it is the cause of `error`. Returns whether it was.
    pub(super) fn reject_later(&self, error: &RestoreError) -> bool {
        let is_its_fault = matches!(error,
            RestoreError::Repository(OpenError::Repository(cause)) if search::is_unusable(cause));
        let mut later = self.later.lock();
        let rejected = later.current.take().filter(|_| is_its_fault);
        rejected.is_some_and(|it| later.unusable.insert((it.access.id, it.id)))
    }

    /// Notes that the chosen backup, if there is one, has become the VM's disks.
    pub(super) fn confirm_later(&self) {
        let mut later = self.later.lock();
        if let Some(FoundBackup { id, metadata, .. }) = later.current.take() {
            let (name, at) = (metadata.origin.vm_name, UtcTime(metadata.taken_at));
            later.unreported = Some(format!("VM {name} failed over with backup {id} of {at}"));
        }
    }
}
