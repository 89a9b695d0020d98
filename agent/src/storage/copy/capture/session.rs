//! Ends captures: on request, when scratch space runs low, and after a crash.
//!
//! A thread watches each capture, because its reader may be blocked on a slow link.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use novacron_protocol::{ByteCount, VmId};
use tokio_util::sync::CancellationToken;

use super::failure::{CaptureError, CaptureResult, FirstFailure};
use crate::disk::nbd::QemuNbd;
use crate::hypervisor::workers::{CALL_TIMEOUT, DriverCall};
use crate::hypervisor::{HypervisorError, HypervisorResult};
use crate::storage::copy::DiskCopier;
use crate::storage::copy::claims::DiskClaim;

const WATCH_INTERVAL: Duration = Duration::from_millis(50);
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Free space that a capture leaves, or a tenth of the file system if that is less. The guest's
/// writes fail if QEMU cannot extend a scratch file.
const RESERVE: ByteCount = ByteCount::gib(1);

/// The resources of a capture, released on drop.
pub(super) struct CaptureSession {
    copier: DiskCopier,
    claim: Arc<DiskClaim>,
    pub(super) servers: Vec<QemuNbd>,
    pub(super) scratch: Vec<PathBuf>,
}

/// The thread that owns a [`CaptureSession`]. Dropping this waits for the session's end.
pub(super) struct SessionWatcher {
    stop_tx: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl CaptureSession {
    pub(super) fn new(copier: DiskCopier, claim: Arc<DiskClaim>) -> Self {
        Self { copier, claim, servers: Vec::new(), scratch: Vec::new() }
    }

    pub(super) fn watch(
        self,
        tokens: [CancellationToken; 2],
        failure: FirstFailure,
    ) -> CaptureResult<SessionWatcher> {
        // An operation that has waited too long for its claim may already be changing the disks.
        self.check(&tokens)?;
        let (stop_tx, stop_rx) = mpsc::channel();
        let thread = spawn(move || {
            while stop_rx.recv_timeout(WATCH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = self.check(&tokens) {
                    failure.record(error);
                    break;
                }
            }
        })?;
        Ok(SessionWatcher { stop_tx, thread: Some(thread) })
    }

    fn check(&self, [cancellation, preemption]: &[CancellationToken; 2]) -> CaptureResult<()> {
        if cancellation.is_cancelled() {
            return Err(CaptureError::Cancelled);
        }
        if preemption.is_cancelled() {
            return Err(CaptureError::preempted());
        }
        Ok(self.scratch.iter().try_for_each(|file| check_reserve(file))?)
    }
}

impl Drop for CaptureSession {
    fn drop(&mut self) {
        let vm = self.claim.vm();
        self.servers.clear();
        if let Err(error) = self.copier.end_capture(vm) {
            tracing::warn!(%vm, %error, "cannot end a capture; retrying");
            self.copier.end_capture_eventually(vm);
        }
    }
}

impl Drop for SessionWatcher {
    fn drop(&mut self) {
        let _ = self.stop_tx.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl DiskCopier {
    /// Thaws the guest and removes what is left of a capture. The caller must have a claim.
    pub(crate) fn end_capture(&self, vm: VmId) -> CaptureResult<()> {
        if self.vms.has_scratch(vm) {
            let marker = self.vms.freeze_marker(vm);
            self.call(move |hypervisor| hypervisor.block()?.end_export(vm, &marker))?;
            self.vms.remove_scratch(vm)?;
        }
        Ok(())
    }

    /// Ends a capture that has no session any longer. Returns whether none is left.
    pub(crate) fn end_stale_capture(&self, vm: VmId) -> bool {
        !self.vms.has_scratch(vm)
            || self.claims.between_copies(vm).is_some_and(|_claim| self.end_capture(vm).is_ok())
    }

    /// Starts ending the captures of a previous agent process.
    pub(crate) fn end_stale_captures(&self) {
        self.vms.vms_with_scratch().into_iter().for_each(|vm| self.end_capture_eventually(vm));
    }

    fn end_capture_eventually(&self, vm: VmId) {
        let copier = self.clone();
        let spawned = spawn(move || {
            while !copier.end_stale_capture(vm) {
                thread::sleep(CLEANUP_RETRY_DELAY);
            }
        });
        if let Err(error) = spawned {
            tracing::error!(%vm, %error, "cannot end a capture; restart the agent");
        }
    }

    /// Calls the hypervisor with a timeout. libvirt's client can hang if its daemon is killed, and
    /// the VM's disks would then stay claimed.
    pub(super) fn call<T: Send + 'static>(&self, call: impl DriverCall<T>) -> HypervisorResult<T> {
        let (hypervisor, (result_tx, result_rx)) = (Arc::clone(&self.hypervisor), mpsc::channel());
        spawn(move || drop(result_tx.send(call(&*hypervisor))))
            .map_err(|error| HypervisorError::Busy(error.to_string()))?;
        result_rx.recv_timeout(CALL_TIMEOUT).unwrap_or_else(|_| {
            self.hypervisor.handle_hang();
            Err(HypervisorError::TimedOut)
        })
    }
}

/// Fails if the file system that holds `file` is nearly full.
pub(super) fn check_reserve(file: &Path) -> io::Result<()> {
    let found = rustix::fs::statvfs(file)?;
    let bytes = |blocks: u64| ByteCount(blocks.saturating_mul(found.f_frsize));
    let reserve = RESERVE.min(bytes(found.f_blocks / 10));
    if bytes(found.f_bavail) >= reserve {
        return Ok(());
    }
    // The name of a scratch file is a secret.
    let dir = file.parent().unwrap_or(file).display();
    let text = format!("not enough scratch space: {dir} has less than {reserve} free");
    Err(io::Error::new(io::ErrorKind::StorageFull, text))
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name("capture".to_owned()).spawn(work)
}
