//! A restore in place that a person on site requests, without the control plane.
//!
//! It makes one attempt. The previous disks stay in the trash until a user purges them. The new
//! ones have no dirty bitmaps, so the next replication and backup read them in full.

use std::sync::Arc;

use novacron_protocol::backup::catalog::ROOT_DISK;
use novacron_protocol::backup::keys::StoredManifest;
use novacron_protocol::backup::restore::{DesiredRestore, RestorePurpose};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, ObjectId, OperationId};
use novacron_repository::access::StoreClient;

use super::context::{JobContext, JobInput, RestoreError};
use super::job;
use super::live::LiveRestore;
use crate::backup::search::FoundBackup;
use crate::storage::copy::DiskCopier;
use crate::storage::layout::VmFiles;

/// Why a restore on site is refused or has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LocalRestoreError {
    #[error(
        "it has a disk in shared pool {pool}, which another host could take over half restored; \
         when the control plane is reachable, run `novacron backup restore {backup} --in-place`; \
         until then, `novacron backup offline export` can copy the data out of the backup"
    )]
    Shared { pool: Name, backup: ObjectId },
    #[error("it no longer has disk {0}, which only the control plane can add")]
    RemovedDisk(String),
    #[error("the backup lacks one of its disks, so its snapshots would be lost")]
    Snapshots,
    #[error("it is being cloned")]
    Cloned,
    #[error("{0}; the VM keeps its disks")]
    Unchanged(String),
    #[error("{0}; the host tries again to complete or undo the restore before it starts the VM")]
    Unfinished(String),
}

/// One restore on site.
#[derive(Clone, derive_more::Debug)]
#[debug("LocalRestore {{ .. }}")]
pub(crate) struct LocalRestore(Arc<JobContext>);

impl LocalRestore {
    /// Prepares the restore of `backup`, which belongs to `vm`. Does no I/O.
    pub(crate) fn new(
        id: OperationId,
        (vm, has_snapshots): (&DesiredVm, bool),
        backup: &FoundBackup,
        copier: &DiskCopier,
    ) -> Result<Self, LocalRestoreError> {
        check_pools(&copier.vms, vm, backup.id)?;
        let (own, saved) = (&vm.spec.disks, &backup.metadata.disks);
        let mut data = saved.iter().filter(|disk| disk.name.as_str() != ROOT_DISK);
        let is_attached = |name: &Name| {
            own.iter().any(|it| it.name == *name)
                && vm.disk_ids.is_same_disk(&backup.metadata.disk_ids, name)
        };
        if let Some(removed) = data.find(|disk| !is_attached(&disk.name)) {
            return Err(LocalRestoreError::RemovedDisk(removed.name.to_string()));
        }
        if has_snapshots && own.iter().any(|disk| saved.iter().all(|it| it.name != disk.name)) {
            return Err(LocalRestoreError::Snapshots);
        }
        let restore = DesiredRestore {
            id,
            repository: backup.access.id,
            manifest: backup.id,
            stored: StoredManifest { scope: backup.access.scope, digest: Some(backup.digest) },
            disks: Vec::new(),
            live: false,
            // With this purpose, the replaced disks do not expire from the trash.
            purpose: RestorePurpose::Recovery,
            cancelled: false,
            lost_disks: None,
            known_sequence: None,
        };
        let input =
            JobInput { vm: vm.clone(), access: Some(backup.access.clone()), sources: Vec::new() };
        Ok(Self(Arc::new(JobContext::new(&restore, input, copier, &Arc::default()))))
    }

    /// Returns the share of the data that has arrived.
    pub(crate) fn percent(&self) -> u8 {
        self.0.observed().percent
    }

    /// Replaces the disks. Blocks.
    pub(crate) fn run(&self, client: &StoreClient) -> Result<(), LocalRestoreError> {
        let context: &JobContext = &self.0;
        let (files, vm) = (&context.copier.vms, context.input.lock().vm.clone());
        let _claim = context.copier.exclude_clones(vm.id).ok_or(LocalRestoreError::Cloned)?;
        let _hold = context.copier.hold(vm.id);
        let attempted =
            (files.begin_local_restore(vm.id, context.restore.id).map_err(RestoreError::from))
                .and_then(|()| job::attempt(context, client, &mut LiveRestore::new(context)));
        let Err(error) = attempted else {
            // The disks are in place, and the next start repeats this step if it fails.
            let _ = files.finish_local_restore(&vm);
            return Ok(());
        };
        match (files.finish_local_restore(&vm), files.committed_restore(vm.id)) {
            (Ok(()), Ok(id)) if id == Some(context.restore.id) => Ok(()),
            (Ok(()), Ok(_)) => Err(LocalRestoreError::Unchanged(error.to_string())),
            _ => Err(LocalRestoreError::Unfinished(error.to_string())),
        }
    }
}

/// Refuses a VM with a disk in a shared pool. The disks are replaced one by one, and only this host
/// has the record that completes that after a crash. A host that got the VM meanwhile would know
/// nothing of the restore, and find a disk missing or a mix of old and new ones.
fn check_pools(files: &VmFiles, vm: &DesiredVm, backup: ObjectId) -> Result<(), LocalRestoreError> {
    let pool = files.shared_pools(vm).into_iter().next().cloned();
    pool.map_or(Ok(()), |pool| Err(LocalRestoreError::Shared { pool, backup }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{desired_vm, with_shared_pool};

    #[test]
    fn refusal_of_a_shared_disk_names_the_pool_and_the_command_to_use() {
        let dir = tempfile::tempdir().unwrap();
        let (files, mut vm) = (with_shared_pool(dir.path(), "nas").1, desired_vm(1));
        let backup = ObjectId::from_uuid(uuid::Uuid::from_u128(7));
        check_pools(&files, &vm, backup).unwrap();

        vm.spec.root.pool = Some("nas".parse().unwrap());
        let error = check_pools(&files, &vm, backup).unwrap_err().to_string();
        assert!(error.contains("shared pool nas"), "{error}");
        assert!(error.contains(&format!("`novacron backup restore {backup} --in-place`")));
    }
}
