//! The state that a restore's thread shares with the event loop, and its errors.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_protocol::backup::repository::RepositoryAccess;
use novacron_protocol::backup::restore::{DesiredRestore, ObservedRestore};
use novacron_protocol::limits::RESTORE_ERROR_LEN_MAX;
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ObjectId, VmId};
use novacron_repository::RepositoryError;
use novacron_repository::access::OpenError;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::backup::search::{BackupSource, FoundBackup};
use crate::disk::StorageError;
use crate::hypervisor::HypervisorError;
use crate::storage::copy::DiskCopier;

const STOP_POLL: Duration = Duration::from_millis(50);

/// The latest desired state of a restore's VM and repository.
pub(super) struct JobInput {
    pub(super) vm: DesiredVm,
    pub(super) access: Option<RepositoryAccess>,
    /// The repositories that may have a later backup of the VM.
    pub(super) sources: Vec<BackupSource>,
}

/// A restore's use of backups that are newer than the planned one.
#[derive(Debug, Default)]
pub(super) struct LaterBackups {
    /// The backup that the current attempt reads, unless that is the planned one.
    pub(super) current: Option<FoundBackup>,
    /// The repository and id of each backup that turned out to be damaged or deleted.
    pub(super) unusable: BTreeSet<(ObjectId, ObjectId)>,
    /// A message for the VM's events.
    pub(super) unreported: Option<String>,
}

/// The inputs and progress of one restore.
pub(super) struct JobContext {
    pub(super) vm: VmId,
    pub(super) restore: DesiredRestore,
    pub(super) copier: DiskCopier,
    pub(super) input: Mutex<JobInput>,
    /// Fires when the restore leaves the desired state.
    pub(super) stopped: CancellationToken,
    /// Whether the guest may start.
    pub(super) is_usable: watch::Sender<bool>,
    pub(super) later: Mutex<LaterBackups>,
    observed: Mutex<ObservedRestore>,
    changed: Arc<Notify>,
}

impl JobContext {
    pub(super) fn new(
        restore: &DesiredRestore,
        input: JobInput,
        copier: &DiskCopier,
        changed: &Arc<Notify>,
    ) -> Self {
        let observed =
            ObservedRestore { id: restore.id, percent: 0, has_ended: false, error: None };
        Self {
            vm: input.vm.id,
            restore: restore.clone(),
            copier: copier.clone(),
            input: Mutex::new(input),
            stopped: CancellationToken::new(),
            is_usable: watch::Sender::new(false),
            later: Mutex::default(),
            observed: Mutex::new(observed),
            changed: Arc::clone(changed),
        }
    }

    pub(super) fn target(&self) -> TargetState {
        self.input.lock().vm.target
    }

    /// Whether the VM's disks must no longer be replaced.
    pub(super) fn is_cancelled(&self) -> bool {
        self.stopped.is_cancelled()
            || self.input.lock().vm.restore.as_ref().is_some_and(|restore| restore.cancelled)
    }

    /// Sleeps for `duration`. Fails as soon as the restore leaves the desired state.
    pub(super) fn sleep(&self, duration: Duration) -> RestoreResult<()> {
        let deadline = Instant::now() + duration;
        while !self.stopped.is_cancelled() {
            if Instant::now() >= deadline {
                return Ok(());
            }
            std::thread::sleep(STOP_POLL);
        }
        Err(RestoreError::Cancelled)
    }

    pub(super) fn observed(&self) -> ObservedRestore {
        self.observed.lock().clone()
    }

    /// Reports progress beyond that of earlier attempts, so that retries add nothing to the log.
    pub(super) fn advance(&self, done_bytes: u64, total_bytes: u64) {
        let percent = (done_bytes * 10 / total_bytes.max(1)).min(9) as u8 * 10;
        let mut observed = self.observed.lock();
        if percent > observed.percent {
            (observed.percent, observed.error) = (percent, None);
            self.changed.notify_one();
        }
    }

    pub(super) fn report(&self, has_ended: bool, mut error: Option<String>) {
        if let Some(text) = &mut error {
            while text.len() > RESTORE_ERROR_LEN_MAX {
                text.pop();
            }
        }
        let mut observed = self.observed.lock();
        (observed.has_ended, observed.error) = (has_ended, error);
        self.changed.notify_one();
    }
}

/// Failure of one attempt at a restore or boot test.
#[derive(Debug, thiserror::Error)]
pub(super) enum RestoreError {
    #[error("the restore was cancelled before it changed any disk")]
    Cancelled,
    #[error("the host has not received the repository's key")]
    NoAccess,
    #[error("disk {0} belongs to an adopted domain; restore the backup as a new VM")]
    Adopted(String),
    #[error("disk {0} is in use; stop the VM")]
    InUse(String),
    #[error("QEMU stopped copying disk {0}, possibly for lack of disk space")]
    PullStopped(String),
    #[error("the guest did not {0} within {1}")]
    NotBooted(String, novacron_protocol::Millis),
    #[error(transparent)]
    Repository(#[from] OpenError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    #[error("cannot write the VM's files: {0}")]
    Io(io::Error),
}

pub(super) type RestoreResult<T> = Result<T, RestoreError>;

impl RestoreError {
    /// Whether a retry may succeed without an operator's help.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Repository(error) => error.is_transient(),
            Self::Hypervisor(error) => !matches!(error, HypervisorError::Refused(_)),
            other => matches!(other, Self::NoAccess | Self::Storage(StorageError::Unavailable(_))),
        }
    }
}

impl From<RepositoryError> for RestoreError {
    fn from(error: RepositoryError) -> Self {
        match error {
            RepositoryError::Cancelled => Self::Cancelled,
            other => Self::Repository(other.into()),
        }
    }
}

impl From<io::Error> for RestoreError {
    fn from(error: io::Error) -> Self {
        error.downcast::<RepositoryError>().map_or_else(Self::Io, Self::from)
    }
}
