//! The state that an import's thread shares with the event loop.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_import::source::{self, Source, SourceError, SourceResult};
use novacron_protocol::VmId;
use novacron_protocol::import::job::{DesiredImport, ImportOrder, ObservedImport};
use novacron_protocol::import::source::SourceAccess;
use novacron_protocol::limits::TEXT_LEN_MAX;
use novacron_protocol::wire::desired::DesiredVm;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::disk::StorageError;
use crate::files;
use crate::hypervisor::HypervisorError;
use crate::hypervisor::import::remote;
use crate::storage::copy::DiskCopier;

/// In memory, so that SSH keys never reach a disk.
pub(super) const SECRETS_DIR: &str = "/run/novacron/imports";
const POLL: Duration = Duration::from_millis(50);

/// The latest desired state of an import's VM and source.
#[derive(Clone)]
pub(super) struct ImportInput {
    pub(super) vm: DesiredVm,
    pub(super) import: DesiredImport,
    pub(super) access: Option<SourceAccess>,
}

/// The inputs and progress of one import.
pub(super) struct ImportContext {
    pub(super) vm: VmId,
    pub(super) copier: DiskCopier,
    pub(super) input: Mutex<ImportInput>,
    /// Fires when the import leaves the desired state.
    pub(super) stopped: CancellationToken,
    /// Whether the guest may start.
    pub(super) is_usable: watch::Sender<bool>,
    observed: Mutex<ObservedImport>,
    changed: Arc<Notify>,
}

pub(super) fn open(access: &SourceAccess) -> SourceResult<Box<dyn Source>> {
    files::make_dir(Path::new(SECRETS_DIR))?;
    source::open(access, Path::new(SECRETS_DIR), remote::describe)
}

impl ImportContext {
    pub(super) fn new(input: ImportInput, copier: &DiskCopier, changed: &Arc<Notify>) -> Self {
        Self {
            vm: input.vm.id,
            copier: copier.clone(),
            input: Mutex::new(input),
            stopped: CancellationToken::new(),
            is_usable: watch::Sender::new(false),
            observed: Mutex::default(),
            changed: Arc::clone(changed),
        }
    }

    pub(super) fn order(&self) -> ImportOrder {
        self.input.lock().import.order
    }

    /// Whether the order that is being carried out still stands.
    pub(super) fn is_current(&self) -> bool {
        let number = self.order().number;
        !self.stopped.is_cancelled() && number == self.observed.lock().number
    }

    /// Sleeps for `duration`. Fails as soon as the current order is superseded.
    pub(super) fn sleep(&self, duration: Duration) -> SourceResult {
        let started = Instant::now();
        while self.is_current() {
            if started.elapsed() >= duration {
                return Ok(());
            }
            std::thread::sleep(POLL);
        }
        Err(SourceError::Interrupted)
    }

    pub(super) fn observed(&self) -> ObservedImport {
        self.observed.lock().clone()
    }

    pub(super) fn report(&self, change: impl FnOnce(&mut ObservedImport)) {
        let observed = &mut *self.observed.lock();
        change(observed);
        for text in observed.error.iter_mut().chain(&mut observed.warning) {
            text.truncate(text.floor_char_boundary(TEXT_LEN_MAX));
        }
        self.changed.notify_one();
    }

    /// Reports progress beyond that of earlier attempts, so that retries add nothing to the log.
    pub(super) fn advance(&self, fraction: f64) {
        let percent = ((fraction * 20.0) as u8).min(19) * 5;
        if percent > self.observed.lock().percent {
            self.report(|seen| (seen.percent, seen.error) = (percent, None));
        }
    }
}

/// Converts the failures of this host, and keeps whether a retry may succeed.
pub(super) fn local(error: impl Into<HypervisorError>) -> SourceError {
    match error.into() {
        HypervisorError::Refused(text) => SourceError::Refused(text),
        other => SourceError::Unavailable(other.to_string()),
    }
}

pub(super) fn storage(error: StorageError) -> SourceError {
    local(error)
}
