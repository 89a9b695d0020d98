//! Keeps the synchronous replicas of this host's VMs connected.
//!
//! Each VM has two loops. The [guard](SyncReplicator::guard) reacts to a lost replica at once, and lets
//! the guest's writes go on when [the rule](novacron_agent_core::host::SyncJob) allows it. The
//! [sender](SyncSender) does everything that can take long: it opens the disks, connects them, and commits.

mod precedence;
mod sender;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_daemon::{Clock, clock};
use novacron_protocol::storage::replica::ReplicaStatus;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ObjectId, VmId};
use novacron_transport::Links;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use self::sender::SyncSender;
use super::sender::{SenderStatuses, truncate_error};
use crate::backend::thin::{CopyState, DrbdStatuses, LinkState, LinkStep, SyncDisk};
use crate::blocking;
use crate::disk::{StorageError, StorageResult};
use crate::storage::layout::VmFiles;

/// A function that the event loop calls with the reconciler.
pub(crate) type CoreCall = Box<dyn FnOnce(&mut HostReconciler) + Send>;

/// Interval at which DRBD's state is read. It adds to the time for which a guest's writes are held.
const POLL: Duration = Duration::from_millis(250);
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a start or a migration waits for a replica that makes no progress.
const PATIENCE: Duration = Duration::from_secs(60);
const NOT_SET_UP: &str = "the replica is being connected";

#[derive(Debug, Clone)]
pub(crate) struct SyncReplicator {
    files: VmFiles,
    links: Arc<Links>,
    clock: Clock,
    calls_tx: mpsc::Sender<CoreCall>,
    statuses: watch::Sender<SenderStatuses>,
    gates: Arc<Mutex<BTreeMap<VmId, Arc<WriteGate>>>>,
}

/// Orders the steps that hold and release a VM's writes, together with the decisions behind them.
type WriteGate = tokio::sync::Mutex<GateState>;

#[derive(Debug, Default)]
struct GateState {
    /// The pairs that were in sync, and whose loss the guard has yet to handle.
    watched: Vec<ObjectId>,
    /// Each [`ReplicaPin`] has a clone.
    pins: Arc<()>,
}

/// Keeps a VM from writing without its replica, which a migration's destination is about to use.
#[derive(Debug)]
pub(crate) struct ReplicaPin {
    pairs: Vec<ObjectId>,
    _pin: Arc<()>,
}

impl GateState {
    fn is_pinned(&self) -> bool {
        Arc::strong_count(&self.pins) > 1
    }
}

impl ReplicaPin {
    /// Completes when the replica is lost. The migration must end before the pin is dropped.
    pub(crate) async fn lost(&self) {
        while are_replicated(&self.pairs) {
            sleep(POLL).await;
        }
    }
}

impl SyncReplicator {
    pub(crate) fn new(
        files: VmFiles,
        links: Arc<Links>,
        clock: Clock,
        calls_tx: mpsc::Sender<CoreCall>,
    ) -> Self {
        Self {
            files,
            links,
            clock,
            calls_tx,
            statuses: watch::Sender::default(),
            gates: Arc::default(),
        }
    }

    pub(crate) fn statuses(&self) -> watch::Receiver<SenderStatuses> {
        self.statuses.subscribe()
    }

    /// Runs the loops of the `wanted` VMs, and of those that still have a replica. Never returns.
    pub(crate) async fn run(self, wanted_rx: watch::Receiver<Vec<VmId>>) {
        let mut tasks = BTreeMap::new();
        loop {
            let mut vms = self.files.paired_vms();
            vms.extend(wanted_rx.borrow().iter());
            tasks.retain(|vm, _| vms.contains(vm));
            self.gates.lock().retain(|vm, _| vms.contains(vm));
            self.statuses.send_if_modified(|all| {
                let before = all.len();
                all.retain(|vm, _| vms.contains(vm));
                all.len() < before
            });
            for vm in vms {
                tasks.entry(vm).or_insert_with(|| {
                    let (guard, sender) =
                        (self.clone().guard(vm), SyncSender::new(self.clone(), vm).run());
                    [tokio::spawn(guard), tokio::spawn(sender)].map(AbortOnDropHandle::new)
                });
            }
            sleep(SCAN_INTERVAL).await;
        }
    }

    /// Waits until a guest can open all disks in the spec of `vm` that have a replica.
    ///
    /// # Errors
    /// If that takes too long, with the cause.
    pub(crate) async fn opened(&self, vm: &DesiredVm) -> StorageResult<()> {
        let is_usable = |disk: &SyncDisk| {
            let has_data = |it: crate::backend::thin::DrbdStatus| {
                it.disk.max(it.peer_disk) == CopyState::UpToDate
            };
            disk.is_open_to_guest() && disk.status().is_some_and(has_data)
        };
        let until = Instant::now() + PATIENCE;
        while !self.files.paired_disks_in_spec(vm).iter().all(is_usable) {
            if Instant::now() > until {
                return Err(StorageError::Unavailable(format!(
                    "cannot open the disks: {}",
                    self.problem(vm.id)
                )));
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Waits until the `count` disks of `vm` are in sync, and pins their replica.
    ///
    /// # Errors
    /// If the replica makes no progress, with the cause.
    pub(crate) async fn pin(&self, vm: VmId, count: usize) -> Result<ReplicaPin, String> {
        let (gate, mut until) = (self.gate(vm), Instant::now() + PATIENCE);
        loop {
            let disks = self.files.paired_disks(vm);
            let pairs = Vec::from_iter(disks.iter().filter_map(SyncDisk::pair));
            if pairs.len() >= count && are_replicated(&pairs) {
                let mut state = gate.lock().await;
                state.watched.clone_from(&pairs);
                change_links(disks.clone(), LinkStep::Protect)
                    .await
                    .map_err(|it| it.to_string())?;
                if are_replicated(&pairs) {
                    return Ok(ReplicaPin { pairs, _pin: Arc::clone(&state.pins) });
                }
            }
            if disks
                .iter()
                .filter_map(SyncDisk::status)
                .any(|it| it.peer_disk == CopyState::Inconsistent)
            {
                until = Instant::now() + PATIENCE;
            }
            if Instant::now() > until {
                return Err(format!("the replica is not in sync: {}", self.problem(vm)));
            }
            sleep(POLL).await;
        }
    }

    async fn guard(self, vm: VmId) {
        let gate = self.gate(vm);
        loop {
            if let Err(error) = self.check(vm, &gate).await {
                tracing::warn!(%vm, %error, "cannot continue without the replica");
                sleep(SCAN_INTERVAL).await;
            }
            sleep(POLL).await;
        }
    }

    async fn check(&self, vm: VmId, gate: &WriteGate) -> StorageResult<()> {
        let mut state = gate.lock().await;
        let (disks, all) = (self.files.paired_disks(vm), DrbdStatuses::read());
        let statuses = Vec::from_iter(disks.iter().filter_map(|it| all.of(it.pair()?)));
        let failed = statuses.iter().find(|it| it.is_primary && it.disk != CopyState::UpToDate);
        let is_served = failed
            .is_some_and(|it| it.peer_disk == CopyState::UpToDate || !state.watched.is_empty());
        if is_served && !self.files.is_replica_ahead(vm) {
            tracing::error!(%vm, "a disk has failed; the VM runs from its replica");
            if let Err(error) = self.files.set_replica_ahead(vm, true) {
                tracing::error!(%vm, %error, "cannot record that the replica is ahead");
            }
        }
        if are_replicated(&state.watched) && statuses.iter().all(|it| !it.is_suspended) {
            return Ok(());
        }
        let is_ahead = failed.is_some() || self.files.is_replica_ahead(vm);
        let is_lost = |disk: &SyncDisk| {
            let status = disk.status().filter(|it| it.link != LinkState::StandAlone);
            status.is_some_and(|it| it.peer_disk <= CopyState::Diskless)
        };
        if !is_ahead {
            // A connection that returned by itself would resynchronise the replica without a checkpoint.
            change_links(
                disks.iter().filter(|it| is_lost(it)).cloned().collect(),
                LinkStep::Disconnect,
            )
            .await?;
        }
        let ask = move |core: &mut HostReconciler| {
            core.handle_replica_lost(clock::since_boot(), vm, is_ahead)
        };
        if self.with_core(ask).await == Some(true) && !state.is_pinned() {
            change_links(disks, LinkStep::Release).await?;
            state.watched.clear();
            tracing::warn!(%vm, "the VM continues without its replica");
        }
        Ok(())
    }

    fn gate(&self, vm: VmId) -> Arc<WriteGate> {
        Arc::clone(self.gates.lock().entry(vm).or_default())
    }

    fn problem(&self, vm: VmId) -> String {
        match self.statuses.borrow().get(&vm) {
            Some(ReplicaStatus::Sender(text) | ReplicaStatus::Ahead(text)) => text.clone(),
            _ => NOT_SET_UP.to_owned(),
        }
    }

    fn set_problem(&self, vm: VmId, text: Option<String>) {
        let status = text.map(truncate_error).map(|text| match self.files.is_replica_ahead(vm) {
            true => ReplicaStatus::Ahead(text),
            false => ReplicaStatus::Sender(text),
        });
        self.statuses.send_if_modified(|all| match status {
            None => all.remove(&vm).is_some(),
            Some(status) => all.insert(vm, status.clone()) != Some(status),
        });
    }

    /// Returns `None` if the agent is stopping.
    async fn with_core<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut HostReconciler) -> T + Send + 'static,
    ) -> Option<T> {
        let (result_tx, result_rx) = oneshot::channel();
        self.calls_tx.send(Box::new(move |core| drop(result_tx.send(call(core))))).await.ok()?;
        result_rx.await.ok()
    }
}

/// Whether the other copy of each of `pairs` has every write, and gets the next one.
fn are_replicated(pairs: &[ObjectId]) -> bool {
    let all = DrbdStatuses::read();
    pairs.iter().all(|it| all.of(*it).is_some_and(|it| it.peer_disk == CopyState::UpToDate))
}

async fn change_links(disks: Vec<SyncDisk>, step: LinkStep) -> StorageResult<()> {
    on_thread(move || disks.iter().try_for_each(|disk| disk.change_link(step.clone()))).await
}

/// A pool can hang, so its work gets a thread of its own.
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> StorageResult<T> + Send + 'static,
) -> StorageResult<T> {
    let done = blocking::run_long(work).await;
    done.unwrap_or_else(|error| Err(StorageError::Unavailable(error.to_string())))
}
