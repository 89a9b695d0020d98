//! Hypervisor calls made by the event loop.
//!
//! Every call sends exactly one result back to the event loop. If the call hangs, that result is a
//! timeout. A timeout of a host-wide call, such as listing domains, marks the hypervisor as
//! unreachable. A timeout of a call for one VM affects only that VM.

use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::TaskOutcome;
use novacron_daemon::trace;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, VmId};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::Instrument as _;

use super::drift_check::{self, LiveState};
use super::health::HealthProber;
use super::input::LoopInput;
use crate::hypervisor::workers::{DriverCall, HypervisorWorkers};
use crate::hypervisor::{CloudDriver, Hypervisor, HypervisorError, HypervisorResult};
use crate::storage::capacity::DiskCapacity;
use crate::storage::copy::DiskCopier;

/// Timeout for slow VM tasks such as snapshots. It is enough to save 64 GiB of memory at 100 MB/s,
/// and shorter than the control plane's operation timeout.
const LONG_TASK_TIMEOUT: Duration = Duration::from_secs(700);

/// Dispatches hypervisor calls and tracks which are in flight.
pub(super) struct HypervisorCalls {
    workers: HypervisorWorkers,
    /// Separate workers for tasks that take minutes, so that they delay no other call.
    slow: HypervisorWorkers,
    inputs_tx: mpsc::Sender<LoopInput>,
    is_describing: bool,
    address_lookup: Option<JoinHandle<()>>,
    pub(super) prober: HealthProber,
}

impl HypervisorCalls {
    pub(super) fn new(workers: HypervisorWorkers, inputs_tx: mpsc::Sender<LoopInput>) -> Self {
        let slow = HypervisorWorkers::new(workers.hypervisor()).with_timeout(LONG_TASK_TIMEOUT);
        let prober = HealthProber::new(slow.clone(), inputs_tx.clone());
        Self { workers, slow, inputs_tx, is_describing: false, address_lookup: None, prober }
    }

    /// Runs a VM's async `task` in the background and sends [`LoopInput::TaskDone`].
    pub(super) fn spawn(&self, vm: VmId, task: impl Future<Output = TaskOutcome> + Send + 'static) {
        let (inputs_tx, task) = (self.inputs_tx.clone(), task.in_current_span());
        tokio::spawn(async move {
            let _ = inputs_tx.send(LoopInput::TaskDone { vm, outcome: task.await }).await;
        });
    }

    /// Lists the domains and sends [`LoopInput::Observed`]. The reconciler requests one poll at a
    /// time.
    pub(super) fn poll_domains(&self) {
        self.query(|hypervisor| hypervisor.domains(), LoopInput::Observed);
    }

    /// Lists the hypervisor's networks and measures disk capacity with `measure_disks`. Sends both
    /// results to the event loop as [`LoopInput::InventoryRefresh`].
    pub(super) fn refresh_inventory(
        &self,
        measure_disks: impl FnOnce() -> DiskCapacity + Send + 'static,
    ) {
        self.query(
            |hypervisor| Ok((hypervisor.networks(), measure_disks())),
            |result| match result {
                Ok((networks, disks)) => LoopInput::InventoryRefresh(networks, Some(disks)),
                Err(error) => LoopInput::InventoryRefresh(Err(error), None),
            },
        );
    }

    /// Fetches host information, runs `measure_disks`, and sends [`LoopInput::HostInfo`].
    pub(super) fn describe(
        &mut self,
        measure_disks: impl FnOnce() -> DiskCapacity + Send + 'static,
    ) {
        if !std::mem::replace(&mut self.is_describing, true) {
            self.query(|it| Ok((it.host_info()?, measure_disks())), LoopInput::HostInfo);
        }
    }

    pub(super) fn cloud(&self) -> Option<&dyn CloudDriver> {
        self.workers.hypervisor().cloud()
    }

    pub(super) fn is_describing(&self) -> bool {
        self.is_describing
    }

    pub(super) fn handle_described(&mut self) {
        self.is_describing = false;
    }

    /// Sends [`LoopInput::Addresses`] for the VMs that `due` returns, unless a lookup is in flight.
    /// Guests are queried one at a time, so that unresponsive ones cannot exhaust libvirt's
    /// workers.
    pub(super) fn look_up_addresses(&mut self, due: impl FnOnce() -> Vec<VmId>) {
        let is_idle = self.address_lookup.as_ref().is_none_or(JoinHandle::is_finished);
        let has_guests = self.workers.hypervisor().needs_images() || self.cloud().is_some();
        if !is_idle || !has_guests {
            return;
        }
        let (vms, workers, inputs_tx) = (due(), self.slow.clone(), self.inputs_tx.clone());
        self.address_lookup = Some(tokio::spawn(async move {
            for vm in vms {
                if let Ok(found) = workers.call(move |hypervisor| hypervisor.addresses(vm)).await {
                    let _ = inputs_tx.send(LoopInput::Addresses(vm, found)).await;
                }
            }
        }));
    }

    /// Runs a VM task and sends [`LoopInput::TaskDone`]. A VM has one task at a time.
    pub(super) fn task(&self, vm: VmId, task: impl DriverCall<()>) {
        self.submit(&self.workers, vm, |hypervisor| Ok(outcome(task(hypervisor))));
    }

    /// Like [`Self::task`], for a task that can succeed in several ways.
    pub(super) fn task_with_outcome(&self, vm: VmId, task: impl DriverCall<TaskOutcome>) {
        self.submit(&self.workers, vm, task);
    }

    /// Runs a slow VM task, such as a device unplug or memory snapshot, on separate workers with a
    /// longer timeout.
    pub(super) fn long_task(&self, vm: VmId, task: impl DriverCall<()>) {
        self.submit(&self.slow, vm, |hypervisor| Ok(outcome(task(hypervisor))));
    }

    /// Like [`Self::long_task`], but first awaits `preparation`. If that fails, `task` is skipped.
    pub(super) fn long_task_after(
        &self,
        vm: VmId,
        preparation: impl Future<Output = HypervisorResult<()>> + Send + 'static,
        task: impl DriverCall<()>,
    ) {
        self.submit_after(self.slow.clone(), vm, preparation, task);
    }

    /// Like [`Self::task`], but first awaits `preparation`. If that fails, `task` is skipped.
    pub(super) fn task_after(
        &self,
        vm: VmId,
        preparation: impl Future<Output = HypervisorResult<()>> + Send + 'static,
        task: impl DriverCall<()>,
    ) {
        self.submit_after(self.workers.clone(), vm, preparation, task);
    }

    fn submit_after(
        &self,
        workers: HypervisorWorkers,
        vm: VmId,
        preparation: impl Future<Output = HypervisorResult<()>> + Send + 'static,
        task: impl DriverCall<()>,
    ) {
        self.spawn(vm, async move {
            outcome(match preparation.await {
                Ok(()) => workers.call(traced(task)).await,
                failed => failed,
            })
        });
    }

    pub(super) fn revert(&self, desired: Arc<DesiredVm>, snapshot: Name, copier: DiskCopier) {
        let vm = desired.id;
        self.submit(&self.slow, vm, move |hypervisor| {
            let _hold = copier.hold(vm);
            let revision = super::snapshots::revert(&copier, hypervisor, &desired, &snapshot)?;
            drift_check::record(&copier.vms, hypervisor, vm, LiveState::Settled);
            copier.share_snapshots(&desired);
            Ok(TaskOutcome::Reverted(revision))
        });
    }

    /// Checks the VM's domain for changes made outside NovaCron. Sends the result to the event loop
    /// as [`LoopInput::Compared`].
    pub(super) fn compare(&self, vm: VmId, compare: impl DriverCall<Vec<String>>) {
        self.query(compare, move |changes| LoopInput::Compared { vm, changes });
    }

    /// Runs a hypervisor `call` that the reconciler did not request, and passes the result to
    /// `then`. The reconciler learns of any state change through libvirt events.
    pub(super) fn call_then(
        &self,
        call: impl DriverCall<()>,
        then: impl FnOnce(HypervisorResult<()>) + Send + 'static,
    ) {
        let workers = self.workers.clone();
        tokio::spawn(async move { then(workers.call(call).await) });
    }

    /// Runs the hypervisor call `task` for a VM and, if it succeeds, the file operation `rest`. The
    /// file operation has no timeout, because it can be slow.
    pub(super) fn task_then(
        &self,
        vm: VmId,
        task: impl DriverCall<()>,
        rest: impl FnOnce() -> HypervisorResult<()> + Send + 'static,
    ) {
        let workers = self.workers.clone();
        self.spawn(vm, async move {
            let done = match workers.call(traced(task)).await {
                // Use a dedicated thread, because operations on large disk files can take minutes.
                Ok(()) => workers.call_unlimited(|_| rest()).await,
                failed => failed,
            };
            outcome(done)
        });
    }

    fn submit(&self, workers: &HypervisorWorkers, vm: VmId, task: impl DriverCall<TaskOutcome>) {
        let workers = workers.clone();
        self.spawn(vm, async move {
            // If the call times out, the next hypervisor poll shows whether the VM task took
            // effect.
            workers.call(traced(task)).await.unwrap_or_else(HypervisorError::into_outcome)
        });
    }

    /// Runs a host-wide hypervisor call, such as listing domains. The callback `input` converts the
    /// result to a message for the event loop. A timeout counts as an unreachable hypervisor.
    fn query<T: Send + 'static>(
        &self,
        call: impl DriverCall<T>,
        input: impl FnOnce(HypervisorResult<T>) -> LoopInput + Send + 'static,
    ) {
        let (workers, inputs_tx) = (self.workers.clone(), self.inputs_tx.clone());
        tokio::spawn(async move {
            let result = workers.call(call).await.map_err(|error| match error {
                HypervisorError::TimedOut => HypervisorError::Unreachable("timed out".to_owned()),
                other => other,
            });
            let _ = inputs_tx.send(input(result)).await;
        });
    }
}

/// Carries the current trace to the worker thread that runs `call`.
fn traced<T: 'static>(call: impl DriverCall<T>) -> impl DriverCall<T> {
    let parent = trace::current();
    move |hypervisor: &dyn Hypervisor| trace::resume("worker", parent).in_scope(|| call(hypervisor))
}

fn outcome(done: HypervisorResult<()>) -> TaskOutcome {
    done.map_or_else(HypervisorError::into_outcome, |()| TaskOutcome::Done)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Mutex;
    use std::sync::mpsc::{Receiver, Sender, channel};

    use novacron_agent_core::DomainInfo;
    use novacron_agent_core::telemetry::VmCounters;

    use super::*;
    use crate::hypervisor::{DomainSpec, HostInfo};
    use crate::testing::vm_id;

    /// A test hypervisor whose calls block until the sending half of its channel is dropped.
    #[derive(Debug)]
    struct HungHypervisor(Mutex<Receiver<()>>);

    impl HungHypervisor {
        fn hang<T>(&self) -> HypervisorResult<T> {
            let _ = self.0.lock().unwrap().recv();
            Err(HypervisorError::NotFound)
        }
    }

    impl Hypervisor for HungHypervisor {
        fn host_info(&self) -> HypervisorResult<HostInfo> {
            self.hang()
        }

        fn domains(&self) -> HypervisorResult<Vec<DomainInfo>> {
            self.hang()
        }

        fn counters(&self) -> HypervisorResult<BTreeMap<VmId, VmCounters>> {
            self.hang()
        }

        fn define(&self, _: &DomainSpec) -> HypervisorResult<()> {
            self.hang()
        }

        fn start(&self, _: VmId) -> HypervisorResult<()> {
            self.hang()
        }

        fn shutdown(&self, _: VmId) -> HypervisorResult<()> {
            self.hang()
        }

        fn destroy(&self, _: VmId) -> HypervisorResult<()> {
            self.hang()
        }

        fn undefine(&self, _: VmId) -> HypervisorResult<()> {
            self.hang()
        }

        fn pause(&self, _: VmId) -> HypervisorResult<()> {
            self.hang()
        }

        fn resume(&self, _: VmId) -> HypervisorResult<()> {
            self.hang()
        }

        fn reset(&self, _: VmId) -> HypervisorResult<()> {
            self.hang()
        }

        fn adjust(&self, _: &DomainSpec) -> HypervisorResult<()> {
            self.hang()
        }

        fn needs_images(&self) -> bool {
            false
        }
    }

    /// Creates a [`HypervisorCalls`] whose hypervisor blocks in every call. Also returns the queue
    /// of call results and a guard. Dropping the guard unblocks the hypervisor.
    fn hung_calls() -> (HypervisorCalls, mpsc::Receiver<LoopInput>, Sender<()>) {
        let (release_tx, release_rx) = channel();
        let hypervisor: Arc<dyn Hypervisor> = Arc::new(HungHypervisor(Mutex::new(release_rx)));
        let (inputs_tx, inputs_rx) = mpsc::channel(10);
        (
            HypervisorCalls::new(HypervisorWorkers::new(&hypervisor), inputs_tx),
            inputs_rx,
            release_tx,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn hung_host_call_reports_hypervisor_unreachable() {
        let (mut calls, mut inputs_rx, _release) = hung_calls();
        let unreachable = |error| matches!(error, HypervisorError::Unreachable(_));
        calls.poll_domains();
        let Some(LoopInput::Observed(Err(error))) = inputs_rx.recv().await else {
            panic!("expected a poll result")
        };
        assert!(unreachable(error));
        calls.describe(DiskCapacity::default);
        let Some(LoopInput::HostInfo(Err(error))) = inputs_rx.recv().await else {
            panic!("expected host information")
        };
        assert!(unreachable(error));
    }

    #[tokio::test(start_paused = true)]
    async fn hung_task_fails_only_its_vm() {
        let (calls, mut inputs_rx, _release) = hung_calls();
        calls.task(vm_id(1), |hypervisor| hypervisor.start(vm_id(1)));
        calls.task_then(
            vm_id(2),
            |hypervisor| hypervisor.undefine(vm_id(2)),
            || panic!("files are touched after the call timed out"),
        );
        for _ in 0..2 {
            let Some(LoopInput::TaskDone { outcome, .. }) = inputs_rx.recv().await else {
                panic!()
            };
            assert_eq!(outcome, TaskOutcome::Unavailable(HypervisorError::TimedOut.to_string()));
        }
    }

    #[tokio::test]
    async fn long_tasks_do_not_block_short_ones() {
        let (calls, mut inputs_rx, _release) = hung_calls();
        for id in 0..10 {
            calls.long_task(vm_id(id), |hypervisor| hypervisor.pause(vm_id(0)));
        }
        calls.task(vm_id(11), |_| Ok(()));
        let Some(LoopInput::TaskDone { vm, outcome }) = inputs_rx.recv().await else { panic!() };
        assert_eq!((vm, outcome), (vm_id(11), TaskOutcome::Done));
    }

    #[tokio::test(start_paused = true)]
    async fn call_in_flight_is_not_repeated() {
        let (mut calls, mut inputs_rx, _release) = hung_calls();
        calls.describe(DiskCapacity::default);
        calls.describe(DiskCapacity::default);
        assert!(matches!(inputs_rx.recv().await, Some(LoopInput::HostInfo(_))));
        calls.poll_domains();
        assert!(matches!(inputs_rx.recv().await, Some(LoopInput::Observed(_))));
        assert!(inputs_rx.try_recv().is_err(), "a second description");
    }
}
