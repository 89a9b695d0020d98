//! Runs one step of repository maintenance.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::backup::catalog::BackupMetadata;
use novacron_protocol::backup::maintenance::{
    DescribedBackup, MaintenanceStep, StepOutput, WRAPPED_KEYS,
};
use novacron_protocol::backup::repository::{RepositoryAccess, RepositoryLocation};
use novacron_protocol::{ByteCount, ObjectId};

use super::open::{OpenError, StoreClient, config_key, open, open_checked_store, open_store};
use crate::format::manifest::{PENDING, PROTECTED};
use crate::format::pack::{MARKS, PACKS};
use crate::store::{DirectoryStore, ObjectStore, StoreError, list_by_scope};
use crate::{DEFAULT_GRACE, Layout, Progress, Repository, RepositoryError};

const READ_PROBE: &str = "probes/read";
const WRITE_PROBE: &str = "probes/write";

struct CancelOnDrop(Arc<Progress>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Runs `step` on its own thread. Dropping the future cancels it.
///
/// # Errors
/// If the repository cannot be opened, read or written. Damaged backups are part of the output.
pub async fn run_step(
    access: RepositoryAccess,
    step: MaintenanceStep,
    client: StoreClient,
) -> Result<StepOutput, OpenError> {
    let progress = Arc::new(Progress::default());
    let _cancel = CancelOnDrop(Arc::clone(&progress));
    // A step can take hours or hang on a mount, so it must not occupy the small shared pool.
    let (result_tx, result_rx) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("maintenance".to_owned())
        .spawn(move || drop(result_tx.send(run(&access, step, &client, &progress))))
        .map_err(|error| StoreError::Other(format!("cannot start a thread: {error}")))?;
    result_rx.await.map_err(|_| RepositoryError::Cancelled)?
}

fn run(
    access: &RepositoryAccess,
    step: MaintenanceStep,
    client: &StoreClient,
    progress: &Progress,
) -> Result<StepOutput, OpenError> {
    let store = || open_store(&access.location, &access.secrets, None);
    let repository = || open(access, client);
    let mut output = StepOutput::default();
    match step {
        MaintenanceStep::Initialise => {
            if let RepositoryLocation::Directory { path } = &access.location {
                DirectoryStore::create(path)?;
            }
            match Repository::create(&*store()?, &config_key(access)?, Layout::default()) {
                // An earlier attempt has succeeded.
                Err(RepositoryError::AlreadyInitialized) if open_checked_store(access).is_ok() => {}
                created => created?,
            }
        }
        MaintenanceStep::WriteProbe(value) => {
            let store = open_checked_store(access)?;
            store.put(READ_PROBE, value.to_string().as_bytes())?;
            store.retain(READ_PROBE)?;
        }
        MaintenanceStep::ReadProbe(value) => read_probe(&*store()?, &access.location, value)?,
        MaintenanceStep::SaveKey { recipient, wrapped } => {
            // Opening proves that this is the repository's key, and that its directory is mounted.
            let (store, key) = (open_checked_store(access)?, format!("{WRAPPED_KEYS}{recipient}"));
            store.put(&key, &wrapped)?;
            store.retain(&key)?;
        }
        MaintenanceStep::List => {
            let store = open_checked_store(access)?;
            output.listed = Repository::list_all(&*store)?;
            output.protected = list_by_scope(&*store, PROTECTED, |_| true)?;
        }
        MaintenanceStep::ListScopes { damaged } => {
            let store = open_checked_store(access)?;
            for folder in if damaged { &[MARKS][..] } else { &[PACKS, MARKS, PENDING] } {
                let found =
                    list_by_scope(&*store, folder, |name| !damaged || name.ends_with(".damaged"))?;
                output.listed.extend(found.into_keys().map(|scope| (scope, Default::default())));
            }
        }
        MaintenanceStep::Describe(backups) => return describe(&repository()?, backups),
        MaintenanceStep::Protect(backups) => {
            let repository = repository()?;
            for (id, is_protected) in backups {
                match repository.set_protected(&id, is_protected) {
                    Err(RepositoryError::BackupNotFound(_)) => {}
                    result => result?,
                }
            }
        }
        MaintenanceStep::Delete(backups) => output = delete(&repository()?, backups),
        MaintenanceStep::Prune { now, immediate } => {
            let grace = if immediate { Duration::ZERO } else { DEFAULT_GRACE };
            let report = repository()?.prune(now.0, grace, progress)?;
            output.waiting_packs = report.waiting_packs + report.locked_packs;
            output.freed = ByteCount(report.freed_bytes);
            output.stored = ByteCount(report.stored_bytes);
        }
        MaintenanceStep::Verify(backups) => {
            let report = repository()?.verify(&backups, progress)?;
            output.damaged_pack = report.damaged_packs.into_iter().next();
            (output.backups, output.digests) =
                (report.intact.into_iter().collect(), report.digests);
            output.damaged = causes(report.damaged);
        }
        MaintenanceStep::FindDamage(backups) => {
            let report = repository()?.find_damage(&backups, progress)?;
            output.damaged_pack = report.damaged_packs.into_iter().next();
            output.damaged = causes(report.damaged);
        }
        MaintenanceStep::Copy { backups, to } => {
            let destination = open(&to, client)?;
            let report = repository()?.sync_to(&destination, &backups, progress)?;
            output.backups = report.copied.into_iter().collect();
            output.damaged = causes(report.damaged);
        }
    }
    Ok(output)
}

fn read_probe(
    store: &dyn ObjectStore,
    location: &RepositoryLocation,
    value: ObjectId,
) -> Result<(), OpenError> {
    match store.get(READ_PROBE) {
        Ok(found) if found == value.to_string().as_bytes() => Ok(store.put(WRITE_PROBE, &found)?),
        Ok(_) => Err(OpenError::NotShared(location.to_string())),
        Err(StoreError::NotFound(_)) => Err(OpenError::NotMounted(location.to_string())),
        Err(error) => Err(error.into()),
    }
}

fn describe(repository: &Repository, backups: Vec<String>) -> Result<StepOutput, OpenError> {
    let mut output = StepOutput::default();
    for id in backups {
        let described = repository.signed_manifest(&id).map(|(manifest, signature)| {
            let metadata = BackupMetadata::from_bytes(&manifest.metadata);
            metadata.map(|metadata| DescribedBackup {
                metadata,
                digest: manifest.digest(),
                signature,
            })
        });
        match described {
            Ok(Ok(described)) => _ = output.described.insert(id, described),
            Ok(Err(error)) => _ = output.damaged.insert(id, error.to_string()),
            Err(RepositoryError::BackupNotFound(_)) => {}
            Err(error) if error.is_damage() => _ = output.damaged.insert(id, error.to_string()),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(output)
}

fn delete(repository: &Repository, backups: Vec<String>) -> StepOutput {
    let mut output = StepOutput::default();
    for id in backups {
        match repository.set_protected(&id, false).and_then(|()| repository.delete(&id)) {
            Ok(()) | Err(RepositoryError::BackupNotFound(_)) => _ = output.backups.insert(id),
            Err(error) => _ = output.damaged.insert(id, error.to_string()),
        }
    }
    output
}

fn causes(damaged: Vec<(String, RepositoryError)>) -> BTreeMap<String, String> {
    // A backup may be deleted while a step runs.
    let damaged =
        damaged.into_iter().filter(|it| !matches!(it.1, RepositoryError::BackupNotFound(_)));
    damaged.map(|(id, error)| (id, error.to_string())).collect()
}
