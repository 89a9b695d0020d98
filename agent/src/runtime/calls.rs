//! Hypervisor calls made by the event loop.
//!
//! Every call produces exactly one input, even if it hangs. A host-level call that times out marks
//! the hypervisor as unreachable; a VM task that times out affects only that VM.

use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::TaskOutcome;
use novacron_protocol::{Name, VmId};
use tokio::sync::mpsc;

use super::LoopInput;
use super::drift_check::{self, LiveState};
use crate::hypervisor::workers::{BlockingWorkers, CALL_TIMED_OUT, CALL_TIMEOUT, apart};
use crate::hypervisor::{Hypervisor, HypervisorError};
use crate::storage::capacity::DiskCapacity;
use crate::storage::copy::DiskCopier;

/// Timeout for slow tasks: 64 GiB of memory at 100 MB/s, and less than the operation timeout.
const LONG_TASK_TIMEOUT: Duration = Duration::from_secs(700);

/// Dispatches hypervisor calls and tracks which are in flight.
pub(super) struct HypervisorCalls {
    pool: Arc<BlockingWorkers>,
    /// Separate workers for tasks that take minutes, so that they delay no other call.
    slow: BlockingWorkers,
    inputs_tx: mpsc::Sender<LoopInput>,
    is_describing: bool,
    is_counting: bool,
}

impl HypervisorCalls {
    pub(super) fn new(
        pool: Arc<BlockingWorkers>,
        slow: BlockingWorkers,
        inputs_tx: mpsc::Sender<LoopInput>,
    ) -> Self {
        Self { pool, slow, inputs_tx, is_describing: false, is_counting: false }
    }

    pub(super) fn inputs_tx(&self) -> mpsc::Sender<LoopInput> {
        self.inputs_tx.clone()
    }

    /// Lists the domains and sends [`LoopInput::Observed`]. The reconciler requests one poll at a
    /// time.
    pub(super) fn poll_domains(&self) {
        self.call(LoopInput::Observed(Err(timed_out("list its domains"))), |hypervisor| {
            LoopInput::Observed(hypervisor.domains())
        });
    }

    /// Lists networks, runs `measure_disks`, and sends [`LoopInput::InventoryRefresh`].
    pub(super) fn refresh_inventory(
        &self,
        measure_disks: impl FnOnce() -> DiskCapacity + Send + 'static,
    ) {
        self.call(
            LoopInput::InventoryRefresh(Err(timed_out("list its networks")), None),
            |hypervisor| LoopInput::InventoryRefresh(hypervisor.networks(), Some(measure_disks())),
        );
    }

    /// Fetches host information, runs `measure_disks`, and sends [`LoopInput::HostInfo`].
    pub(super) fn describe(
        &mut self,
        measure_disks: impl FnOnce() -> DiskCapacity + Send + 'static,
    ) {
        if !std::mem::replace(&mut self.is_describing, true) {
            self.call(
                LoopInput::HostInfo(Err(timed_out("describe the host"))),
                move |hypervisor| {
                    LoopInput::HostInfo(
                        hypervisor.host_info().map(|host_info| (host_info, measure_disks())),
                    )
                },
            );
        }
    }

    pub(super) fn is_describing(&self) -> bool {
        self.is_describing
    }

    pub(super) fn handle_described(&mut self) {
        self.is_describing = false;
    }

    /// Reads VM counters and sends [`LoopInput::Counters`], unless a read is in flight.
    pub(super) fn count(&mut self) -> CallStatus {
        if std::mem::replace(&mut self.is_counting, true) {
            return CallStatus::AlreadyRunning;
        }
        self.call(LoopInput::Counters(Err(timed_out("read VM counters"))), |hypervisor| {
            LoopInput::Counters(hypervisor.counters())
        });
        CallStatus::Started
    }

    pub(super) fn handle_counted(&mut self) {
        self.is_counting = false;
    }

    /// Runs a VM task and sends [`LoopInput::TaskDone`]. A VM has one task at a time.
    pub(super) fn task(
        &self,
        vm: VmId,
        task: impl FnOnce(&dyn Hypervisor) -> Result<(), HypervisorError> + Send + 'static,
    ) {
        self.submit(&self.pool, CALL_TIMEOUT, vm, |hypervisor| outcome(task(hypervisor)));
    }

    /// Runs a VM task that waits for the guest or saves its memory.
    pub(super) fn long_task(
        &self,
        vm: VmId,
        task: impl FnOnce(&dyn Hypervisor) -> Result<(), HypervisorError> + Send + 'static,
    ) {
        self.submit(&self.slow, LONG_TASK_TIMEOUT, vm, |hypervisor| outcome(task(hypervisor)));
    }

    pub(super) fn revert(&self, vm: VmId, snapshot: Name, copier: DiskCopier) {
        self.submit(&self.slow, LONG_TASK_TIMEOUT, vm, move |hypervisor| {
            let _hold = copier.hold(vm);
            let reverted = hypervisor.revert(vm, &snapshot);
            if reverted.is_ok() {
                drift_check::record(&copier.vms, hypervisor, vm, LiveState::Settled);
            }
            reverted.map_or_else(HypervisorError::into_outcome, TaskOutcome::Reverted)
        });
    }

    /// Runs a drift check and sends [`LoopInput::Compared`].
    pub(super) fn compare(
        &self,
        vm: VmId,
        compare: impl FnOnce(&dyn Hypervisor) -> Result<Vec<String>, HypervisorError> + Send + 'static,
    ) {
        let on_timeout = LoopInput::Compared { vm, changes: Err(timed_out("describe a domain")) };
        self.call(on_timeout, move |hypervisor| LoopInput::Compared {
            vm,
            changes: compare(hypervisor),
        });
    }

    /// Runs `call` outside the reconciler and passes the result to `then`. The reconciler sees the
    /// effect through libvirt events.
    pub(super) fn call_then(
        &self,
        call: impl FnOnce(&dyn Hypervisor) -> Result<(), HypervisorError> + Send + 'static,
        then: impl FnOnce(Result<(), HypervisorError>) + Send + 'static,
    ) {
        let pool = Arc::clone(&self.pool);
        tokio::spawn(async move { then(pool.ask(CALL_TIMEOUT, call).await) });
    }

    /// Runs a VM task followed, on success, by slow file work in `rest`.
    pub(super) fn task_then(
        &self,
        vm: VmId,
        task: impl FnOnce(&dyn Hypervisor) -> Result<(), HypervisorError> + Send + 'static,
        rest: impl FnOnce() -> Result<(), HypervisorError> + Send + 'static,
    ) {
        let (pool, inputs_tx) = (Arc::clone(&self.pool), self.inputs_tx.clone());
        tokio::spawn(async move {
            let done = match pool.ask(CALL_TIMEOUT, task).await {
                // Use a dedicated thread, because large files can take minutes.
                Ok(()) => apart(rest).await.and_then(|done| done),
                failed => failed,
            };
            let _ = inputs_tx.send(LoopInput::TaskDone { vm, outcome: outcome(done) }).await;
        });
    }

    fn submit(
        &self,
        pool: &BlockingWorkers,
        time_limit: Duration,
        vm: VmId,
        task: impl FnOnce(&dyn Hypervisor) -> TaskOutcome + Send + 'static,
    ) {
        // After a timeout, the next poll shows whether the task took effect.
        let on_timeout = LoopInput::TaskDone {
            vm,
            outcome: TaskOutcome::Unavailable(CALL_TIMED_OUT.to_owned()),
        };
        pool.submit(&self.inputs_tx, time_limit, on_timeout, move |hypervisor| {
            LoopInput::TaskDone { vm, outcome: task(hypervisor) }
        });
    }

    fn call(
        &self,
        on_timeout: LoopInput,
        call: impl FnOnce(&dyn Hypervisor) -> LoopInput + Send + 'static,
    ) {
        self.pool.submit(&self.inputs_tx, CALL_TIMEOUT, on_timeout, call);
    }
}

/// Whether a deduplicated call was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallStatus {
    Started,
    /// The previous call of this kind is still in flight.
    AlreadyRunning,
}

fn outcome(done: Result<(), HypervisorError>) -> TaskOutcome {
    done.map_or_else(HypervisorError::into_outcome, |()| TaskOutcome::Done)
}

fn timed_out(action: &str) -> HypervisorError {
    HypervisorError::Unreachable(format!("timed out waiting for it to {action}"))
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

    /// A hypervisor whose calls block until the sender is dropped.
    #[derive(Debug)]
    struct HungHypervisor(Mutex<Receiver<()>>);

    impl HungHypervisor {
        fn hang<T>(&self) -> Result<T, HypervisorError> {
            let _ = self.0.lock().unwrap().recv();
            Err(HypervisorError::NotFound)
        }
    }

    impl Hypervisor for HungHypervisor {
        fn host_info(&self) -> Result<HostInfo, HypervisorError> {
            self.hang()
        }

        fn domains(&self) -> Result<Vec<DomainInfo>, HypervisorError> {
            self.hang()
        }

        fn counters(&self) -> Result<BTreeMap<VmId, VmCounters>, HypervisorError> {
            self.hang()
        }

        fn define(&self, _: &DomainSpec) -> Result<(), HypervisorError> {
            self.hang()
        }

        fn start(&self, _: VmId) -> Result<(), HypervisorError> {
            self.hang()
        }

        fn shutdown(&self, _: VmId) -> Result<(), HypervisorError> {
            self.hang()
        }

        fn destroy(&self, _: VmId) -> Result<(), HypervisorError> {
            self.hang()
        }

        fn undefine(&self, _: VmId) -> Result<(), HypervisorError> {
            self.hang()
        }

        fn pause(&self, _: VmId) -> Result<(), HypervisorError> {
            self.hang()
        }

        fn resume(&self, _: VmId) -> Result<(), HypervisorError> {
            self.hang()
        }

        fn reset(&self, _: VmId) -> Result<(), HypervisorError> {
            self.hang()
        }

        fn adjust(&self, _: &DomainSpec) -> Result<(), HypervisorError> {
            self.hang()
        }

        fn needs_images(&self) -> bool {
            false
        }
    }

    /// Returns calls to a hung hypervisor, their input queue, and the sender that releases them.
    fn hung_calls() -> (HypervisorCalls, mpsc::Receiver<LoopInput>, Sender<()>) {
        let (release_tx, release_rx) = channel();
        let hypervisor: Arc<dyn Hypervisor> = Arc::new(HungHypervisor(Mutex::new(release_rx)));
        let (inputs_tx, inputs_rx) = mpsc::channel(10);
        let pool = || BlockingWorkers::start(&hypervisor).unwrap();
        (HypervisorCalls::new(Arc::new(pool()), pool(), inputs_tx), inputs_rx, release_tx)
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
        assert_eq!(calls.count(), CallStatus::Started);
        let Some(LoopInput::Counters(Err(error))) = inputs_rx.recv().await else {
            panic!("expected counters")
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
            || panic!("files are touched after the call was given up"),
        );
        for _ in 0..2 {
            let Some(LoopInput::TaskDone { outcome, .. }) = inputs_rx.recv().await else {
                panic!()
            };
            assert_eq!(outcome, TaskOutcome::Unavailable(CALL_TIMED_OUT.to_owned()));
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
        assert_eq!(calls.count(), CallStatus::Started);
        assert_eq!(calls.count(), CallStatus::AlreadyRunning);
        calls.describe(DiskCapacity::default);
        calls.describe(DiskCapacity::default);
        let mut ends = [inputs_rx.recv().await.unwrap(), inputs_rx.recv().await.unwrap()];
        ends.sort_by_key(|end| matches!(end, LoopInput::HostInfo(_)));
        assert!(matches!(ends, [LoopInput::Counters(_), LoopInput::HostInfo(_)]));
        calls.handle_counted();
        assert_eq!(calls.count(), CallStatus::Started);
        assert!(matches!(inputs_rx.recv().await, Some(LoopInput::Counters(_))));
        assert!(inputs_rx.try_recv().is_err(), "a second description");
    }
}
