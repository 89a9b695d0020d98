//! Background work on this host's pools: health checks, the duties of a shared pool's manager, and
//! copies of firmware state.
//!
//! Each pool has its own task and threads, so a hung pool delays no other.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::limits::POOL_MESSAGE_LEN_MAX;
use novacron_protocol::storage::pool::{DesiredPool, LockSupport, PoolHealth, PoolReport};
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::DesiredVersion;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::{ByteCount, ObjectId, VmId};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::capacity::with_hysteresis;
use super::copy::DiskCopier;
use super::pools::PoolFault;
use super::trash;
use crate::blocking;
use crate::disk::{StorageError, StorageResult};

/// Interval between checks of a directory.
const DIRECTORY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks of any other pool, each of which starts a process.
const COMMAND_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a pool whose check has not returned is reported as hung.
const CHECK_TIMEOUT: Duration = Duration::from_secs(40);
/// The pause between two measurements of a pool is this many times the duration of one.
const MEASURE_PAUSE_FACTOR: u32 = 20;
/// Limit on that pause, because a measurement that spans an outage says nothing about its cost.
const MEASURE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Interval for deleting unused base images. A new VM often needs them again.
const COLLECT_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between checks for changed firmware state, which a host failure would lose.
const STATE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the pools in step with the desired state, and produces the host's reports on them.
pub(crate) struct PoolMonitor {
    copier: DiskCopier,
    synced: Option<DesiredVersion>,
    tasks: BTreeMap<ObjectId, (Arc<PoolWorker>, JoinHandle<()>)>,
    reports_tx: watch::Sender<Vec<PoolReport>>,
}

/// The state of one pool's task.
struct PoolWorker {
    copier: DiskCopier,
    desired: watch::Sender<DesiredPool>,
    /// The VMs whose firmware state is kept in this pool.
    vms: watch::Sender<Arc<[DesiredVm]>>,
    reports_tx: watch::Sender<Vec<PoolReport>>,
}

impl PoolMonitor {
    pub(crate) fn new(copier: DiskCopier) -> Self {
        let (tasks, reports_tx) = Default::default();
        Self { copier, synced: None, tasks, reports_tx }
    }

    /// Subscribes to the reports. The volumes that a report refers to are listed before it is sent.
    pub(crate) fn watch(&self) -> watch::Receiver<Vec<PoolReport>> {
        self.reports_tx.subscribe()
    }

    /// Applies the pools of `set`. Call this before starting any VM task for it.
    pub(crate) fn sync(&mut self, set: &DesiredSet) {
        if self.synced.replace(set.version()) == Some(set.version()) {
            return;
        }
        let (files, is_wanted) = (&self.copier.vms, |id| set.pools.iter().any(|it| it.id == id));
        files.dirs().configure(&set.pools);
        files.volumes().forget_removed_pools();
        files.trash().handle_desired(set);
        let gone: Vec<ObjectId> = self.tasks.keys().copied().filter(|id| !is_wanted(*id)).collect();
        for (_, task) in gone.iter().filter_map(|id| self.tasks.remove(id)) {
            task.abort();
            self.reports_tx.send_modify(|all| all.retain(|report| is_wanted(report.id)));
        }
        for pool in &set.pools {
            let (worker, _) = self.tasks.entry(pool.id).or_insert_with(|| {
                let (copier, reports_tx) = (self.copier.clone(), self.reports_tx.clone());
                reports_tx
                    .send_modify(|all| all.push(PoolReport::new(pool.id, PoolHealth::Pending)));
                let (desired, vms) = (watch::Sender::new(pool.clone()), watch::Sender::default());
                let worker = Arc::new(PoolWorker { copier, desired, vms, reports_tx });
                (Arc::clone(&worker), tokio::spawn(worker.run()))
            });
            crate::watched::publish(&worker.desired, pool.clone());
            worker.update(|_| {});
            let is_kept_here = |vm: &&DesiredVm| {
                self.copier.hypervisor.needs_images()
                    && vm.migration_role.is_resident()
                    && vm.target != TargetState::Absent
                    && files.shared_pools(vm).first() == Some(&&pool.name)
            };
            worker.vms.send_replace(set.vms.iter().filter(is_kept_here).cloned().collect());
        }
    }
}

impl Drop for PoolMonitor {
    fn drop(&mut self) {
        self.tasks.values().for_each(|(_, task)| task.abort());
    }
}

impl PoolWorker {
    async fn run(self: Arc<Self>) {
        let DesiredPool { name, backend, .. } = self.desired.borrow().clone();
        let interval = backend.path().map_or(COMMAND_INTERVAL, |_| trash::DIRECTORY_INTERVAL);
        let trash = self.copier.vms.trash().clone().maintain(Some(name), interval);
        if backend.is_shared() {
            tokio::join!(
                self.check(),
                trash,
                self.list_and_measure(),
                self.remove(),
                self.save_states()
            );
        } else if backend.path().is_none() {
            tokio::join!(self.check(), trash, self.remove());
        } else {
            tokio::join!(self.check(), trash);
        }
    }

    /// Changes the pool's report, and drops the parts that the control plane no longer asks for.
    fn update(&self, change: impl FnOnce(&mut PoolReport)) {
        let pool = self.desired.borrow();
        self.reports_tx.send_if_modified(|all| {
            let Some(report) = all.iter_mut().find(|it| it.id == pool.id) else { return false };
            let before = report.clone();
            change(report);
            report.initiator = crate::backend::san::initiator(&pool.backend);
            report.space = report.space.filter(|_| pool.is_manager);
            report.removed.retain(|vm| pool.removals.iter().any(|removal| removal.vm == *vm));
            *report != before
        });
    }

    /// Runs blocking `work` for the pool on a dedicated thread.
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&DiskCopier, &DesiredPool) -> StorageResult<T> + Send + 'static,
    ) -> StorageResult<T> {
        let (copier, pool) = (self.copier.clone(), self.desired.borrow().clone());
        let done = blocking::run_long(move || work(&copier, &pool)).await;
        done.unwrap_or_else(|error| Err(StorageError::Unavailable(error.to_string())))
    }

    async fn check(&self) {
        let mut desired_rx = self.desired.subscribe();
        loop {
            let mut checking = pin!(self.on_thread(|it, pool| Ok(it.vms.dirs().check(&pool.name))));
            let checked = match timeout(CHECK_TIMEOUT, &mut checking).await {
                Ok(checked) => checked,
                Err(_) => {
                    self.report_health(Err(PoolFault::unavailable("the storage does not respond")));
                    checking.await
                }
            };
            self.report_health(checked.unwrap_or_else(|error| Err(error.into())));
            pause(&mut desired_rx).await;
        }
    }

    fn report_health(&self, checked: Result<(Option<ObjectId>, LockSupport), PoolFault>) {
        let pool = self.desired.borrow().name.clone();
        self.update(|report| match checked {
            Ok((token, locks)) => {
                (report.health, report.token, report.locks) = (PoolHealth::Ready, token, locks);
                report.message.clear();
            }
            Err(PoolFault { health, mut message }) => {
                if report.health != health {
                    tracing::warn!(%pool, error = message, "cannot use storage pool");
                }
                while message.len() > POOL_MESSAGE_LEN_MAX {
                    message.pop();
                }
                (report.health, report.message, report.token) = (health, message, None);
            }
        });
    }

    async fn list_and_measure(&self) {
        let (mut desired_rx, mut next_measurement) = (self.desired.subscribe(), Instant::now());
        loop {
            let began = Instant::now();
            let is_due = began >= next_measurement;
            let measured = self.on_thread(move |DiskCopier { vms, .. }, pool| {
                let name = Some(&pool.name);
                // Measure even if the listing fails, so that the free space does not go stale.
                let is_complete = vms.volumes().scan(name).unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot list storage pool");
                    pool.is_manager
                });
                (is_complete && is_due).then(|| vms.dirs().require(name)?.space()).transpose()
            });
            match measured.await {
                Ok(Some(found)) => {
                    let latest = Instant::now() + MEASURE_PAUSE_MAX;
                    next_measurement = latest.min(began + began.elapsed() * MEASURE_PAUSE_FACTOR);
                    self.update(|report| {
                        let space = report.space.get_or_insert(found);
                        space.capacity = with_hysteresis(space.capacity, found.capacity);
                        space.free = coarse_free(space.free, found.free);
                    });
                }
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, "cannot measure storage pool"),
            }
            pause(&mut desired_rx).await;
        }
    }

    /// Removes the disks of deleted VMs and unused base images, unless another host manages the pool.
    async fn remove(&self) {
        let mut desired_rx = self.desired.subscribe();
        let mut next_collection = Instant::now() + COLLECT_INTERVAL;
        let mut outcomes: BTreeMap<VmId, StorageResult<()>> = BTreeMap::new();
        loop {
            let DesiredPool { name, removals, is_manager, backend, .. } =
                self.desired.borrow().clone();
            outcomes.retain(|vm, _| removals.iter().any(|removal| removal.vm == *vm));
            for removal in removals {
                let (vm, mut is_done) = (removal.vm, false);
                self.update(|report| is_done = report.removed.contains(&vm));
                if is_done {
                    continue;
                }
                let removed = self.on_thread(move |DiskCopier { vms, .. }, pool| {
                    vms.remove_shared(&pool.name, &removal)?;
                    vms.volumes().scan(Some(&pool.name)).map(drop)
                });
                let outcome = removed.await;
                match &outcome {
                    Ok(()) => self.update(|report| report.removed.push(vm)),
                    Err(_) if outcomes.get(&vm) == Some(&outcome) => {}
                    Err(error) => tracing::warn!(pool = %name, %vm, %error, "cannot remove disks"),
                }
                outcomes.insert(vm, outcome);
            }
            if (is_manager || !backend.is_shared()) && Instant::now() >= next_collection {
                next_collection = Instant::now() + COLLECT_INTERVAL;
                let collected = self.on_thread(|DiskCopier { vms, .. }, pool| {
                    vms.dirs().require(Some(&pool.name))?.remove_unused_bases()
                });
                if let Err(error) = collected.await {
                    tracing::warn!(pool = %name, %error, "cannot remove unused base images");
                }
            }
            pause(&mut desired_rx).await;
        }
    }

    async fn save_states(&self) {
        let (mut vms_rx, mut previous) = (self.vms.subscribe(), None);
        while vms_rx.wait_for(|vms| !vms.is_empty()).await.is_ok() {
            let (current_rx, is_first) = (vms_rx.clone(), previous.is_none());
            let saved = self.on_thread(move |DiskCopier { vms, hypervisor, images, .. }, _| {
                let (all, mut failure) = (Arc::clone(&current_rx.borrow()), None);
                // A VM may leave this host while the pool is slow.
                for vm in
                    all.iter().filter(|vm| current_rx.borrow().iter().any(|it| it.id == vm.id))
                {
                    if is_first {
                        // The previous agent process may have ended right after a snapshot.
                        vms.mark_state_changed(vm.id)?;
                    }
                    let saved = vms.save_shared_state(vm, &**hypervisor, images);
                    failure = failure.or(saved.err().map(|error| (vm.id, error)));
                }
                Ok(failure)
            });
            let failure = saved.await.ok().flatten();
            if previous.replace(failure.clone()).flatten() != failure
                && let Some((vm, error)) = failure
            {
                tracing::warn!(%vm, %error, "cannot copy firmware state to the shared pool");
            }
            sleep(STATE_INTERVAL).await;
        }
    }
}

/// Waits until the next check is due or the pool's desired state changes.
async fn pause(desired_rx: &mut watch::Receiver<DesiredPool>) {
    let is_directory = desired_rx.borrow().backend.path().is_some();
    let interval = if is_directory { DIRECTORY_INTERVAL } else { COMMAND_INTERVAL };
    let _ = timeout(interval, desired_rx.changed()).await;
}

/// Returns the free space to report. Every guest write changes it, so changes up to 2 % are left
/// out.
fn coarse_free(reported: ByteCount, found: ByteCount) -> ByteCount {
    if reported.0.abs_diff(found.0) <= reported.0 / 50 { reported } else { found }
}
