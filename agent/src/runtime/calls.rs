//! What is asked of the hypervisor, one question of a kind at a time. Each is answered: one that hangs
//! is given up. A question about the host then counts as if the hypervisor were not there; a task of
//! one VM says nothing about the others.

use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::Outcome;
use novacron_protocol::{Name, VmId};
use tokio::sync::mpsc;

use super::Input;
use super::definitions::{self, Guest};
use crate::copier::Copier;
use crate::disk_capacity::DiskRoom;
use crate::hypervisor::{Hypervisor, HypervisorError};
use crate::pool::{CALL_PATIENCE, GIVEN_UP, Pool, apart};

/// 64 GiB of memory at 100 MB/s; less than an operation has.
const LONG_PATIENCE: Duration = Duration::from_secs(700);

/// Asks the hypervisor, and remembers what is not answered yet.
pub(super) struct Calls {
    pool: Arc<Pool>,
    /// For what takes minutes: nothing else waits behind it.
    slow: Pool,
    inputs_tx: mpsc::Sender<Input>,
    is_describing: bool,
    is_counting: bool,
}

impl Calls {
    pub(super) fn new(pool: Arc<Pool>, slow: Pool, inputs_tx: mpsc::Sender<Input>) -> Self {
        Self { pool, slow, inputs_tx, is_describing: false, is_counting: false }
    }

    pub(super) fn inputs_tx(&self) -> mpsc::Sender<Input> {
        self.inputs_tx.clone()
    }

    /// Ends with [`Input::Observed`]. The core asks for one at a time.
    pub(super) fn look(&self) {
        self.ask(Input::Observed(Err(hangs("list its domains"))), |hypervisor| {
            Input::Observed(hypervisor.domains())
        });
    }

    /// Ends with [`Input::Supplies`]. `room` finds what the host has for disks.
    pub(super) fn look_at_supplies(&self, room: impl FnOnce() -> DiskRoom + Send + 'static) {
        self.ask(Input::Supplies(Err(hangs("list its networks")), None), |hypervisor| {
            Input::Supplies(hypervisor.networks(), Some(room()))
        });
    }

    /// Ends with [`Input::About`]. `room` finds what the host has for disks.
    pub(super) fn describe(&mut self, room: impl FnOnce() -> DiskRoom + Send + 'static) {
        if !std::mem::replace(&mut self.is_describing, true) {
            self.ask(Input::About(Err(hangs("describe itself"))), move |hypervisor| {
                Input::About(hypervisor.about().map(|about| (about, room())))
            });
        }
    }

    pub(super) fn is_describing(&self) -> bool {
        self.is_describing
    }

    pub(super) fn handle_described(&mut self) {
        self.is_describing = false;
    }

    /// Ends with [`Input::Counters`], unless the last such question is not answered yet.
    pub(super) fn count(&mut self) -> Question {
        if std::mem::replace(&mut self.is_counting, true) {
            return Question::Unanswered;
        }
        self.ask(Input::Counters(Err(hangs("count"))), |hypervisor| {
            Input::Counters(hypervisor.counters())
        });
        Question::Asked
    }

    pub(super) fn handle_counted(&mut self) {
        self.is_counting = false;
    }

    /// Ends with [`Input::TaskDone`]. The core gives a VM one task at a time.
    pub(super) fn task(
        &self,
        vm: VmId,
        task: impl FnOnce(&dyn Hypervisor) -> Result<(), HypervisorError> + Send + 'static,
    ) {
        self.submit(&self.pool, CALL_PATIENCE, vm, |hypervisor| outcome(task(hypervisor)));
    }

    /// The same, for what waits for the guest, or writes its memory to a disk.
    pub(super) fn long_task(
        &self,
        vm: VmId,
        task: impl FnOnce(&dyn Hypervisor) -> Result<(), HypervisorError> + Send + 'static,
    ) {
        self.submit(&self.slow, LONG_PATIENCE, vm, |hypervisor| outcome(task(hypervisor)));
    }

    pub(super) fn revert(&self, vm: VmId, snapshot: Name, copier: Copier) {
        self.submit(&self.slow, LONG_PATIENCE, vm, move |hypervisor| {
            let _hold = copier.hold(vm);
            let reverted = hypervisor.revert(vm, &snapshot);
            if reverted.is_ok() {
                definitions::note(&copier.vms, hypervisor, vm, Guest::Settled);
            }
            reverted.map_or_else(HypervisorError::into_outcome, Outcome::Reverted)
        });
    }

    /// Ends with [`Input::Compared`].
    pub(super) fn compare(
        &self,
        vm: VmId,
        compare: impl FnOnce(&dyn Hypervisor) -> Result<Vec<String>, HypervisorError> + Send + 'static,
    ) {
        let given_up = Input::Compared { vm, changes: Err(hangs("describe a domain")) };
        self.ask(given_up, move |hypervisor| Input::Compared { vm, changes: compare(hypervisor) });
    }

    /// For somebody who waits, and beside the core: it learns from events what came of it.
    pub(super) fn answer(
        &self,
        call: impl FnOnce(&dyn Hypervisor) -> Result<(), HypervisorError> + Send + 'static,
        then: impl FnOnce(Result<(), HypervisorError>) + Send + 'static,
    ) {
        let pool = Arc::clone(&self.pool);
        tokio::spawn(async move { then(pool.ask(CALL_PATIENCE, call).await) });
    }

    /// A task of which something is left to do once the hypervisor has done its part.
    pub(super) fn task_then(
        &self,
        vm: VmId,
        task: impl FnOnce(&dyn Hypervisor) -> Result<(), HypervisorError> + Send + 'static,
        rest: impl FnOnce() -> Result<(), HypervisorError> + Send + 'static,
    ) {
        let (pool, inputs_tx) = (Arc::clone(&self.pool), self.inputs_tx.clone());
        tokio::spawn(async move {
            let done = match pool.ask(CALL_PATIENCE, task).await {
                // Large files take minutes, and others need the threads for short work.
                Ok(()) => apart(rest).await.and_then(|done| done),
                failed => failed,
            };
            let _ = inputs_tx.send(Input::TaskDone { vm, outcome: outcome(done) }).await;
        });
    }

    fn submit(
        &self,
        pool: &Pool,
        patience: Duration,
        vm: VmId,
        task: impl FnOnce(&dyn Hypervisor) -> Outcome + Send + 'static,
    ) {
        // What it did or did not do is found by looking.
        let given_up = Input::TaskDone { vm, outcome: Outcome::Unavailable(GIVEN_UP.to_owned()) };
        pool.submit(&self.inputs_tx, patience, given_up, move |hypervisor| Input::TaskDone {
            vm,
            outcome: task(hypervisor),
        });
    }

    fn ask(&self, given_up: Input, call: impl FnOnce(&dyn Hypervisor) -> Input + Send + 'static) {
        self.pool.submit(&self.inputs_tx, CALL_PATIENCE, given_up, call);
    }
}

/// What became of a question.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Question {
    Asked,
    /// It was not asked: the one before is still open.
    Unanswered,
}

fn outcome(done: Result<(), HypervisorError>) -> Outcome {
    done.map_or_else(HypervisorError::into_outcome, |()| Outcome::Done)
}

fn hangs(what: &str) -> HypervisorError {
    HypervisorError::Unreachable(format!("a call that makes it {what} hangs"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Mutex;
    use std::sync::mpsc::{Receiver, Sender, channel};

    use novacron_agent_core::Domain;
    use novacron_agent_core::telemetry::VmCounters;

    use super::*;
    use crate::hypervisor::{About, DomainSpec};
    use crate::testing::vm_id;

    /// A hypervisor that answers nothing as long as the sender lives.
    #[derive(Debug)]
    struct Silent(Mutex<Receiver<()>>);

    impl Silent {
        fn hang<T>(&self) -> Result<T, HypervisorError> {
            let _ = self.0.lock().unwrap().recv();
            Err(HypervisorError::NotFound)
        }
    }

    impl Hypervisor for Silent {
        fn about(&self) -> Result<About, HypervisorError> {
            self.hang()
        }

        fn domains(&self) -> Result<Vec<Domain>, HypervisorError> {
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

    /// Calls to a silent hypervisor, and where their ends go.
    fn silent() -> (Calls, mpsc::Receiver<Input>, Sender<()>) {
        let (silence_tx, silence_rx) = channel();
        let hypervisor: Arc<dyn Hypervisor> = Arc::new(Silent(Mutex::new(silence_rx)));
        let (inputs_tx, inputs_rx) = mpsc::channel(10);
        let pool = || Pool::start(&hypervisor).unwrap();
        (Calls::new(Arc::new(pool()), pool(), inputs_tx), inputs_rx, silence_tx)
    }

    #[tokio::test(start_paused = true)]
    async fn a_question_that_hangs_is_answered_as_if_the_hypervisor_were_not_there() {
        let (mut calls, mut inputs_rx, _silence) = silent();
        let unreachable = |error| matches!(error, HypervisorError::Unreachable(_));
        calls.look();
        let Some(Input::Observed(Err(error))) = inputs_rx.recv().await else { panic!("no look") };
        assert!(unreachable(error));
        calls.describe(DiskRoom::default);
        let Some(Input::About(Err(error))) = inputs_rx.recv().await else { panic!("no about") };
        assert!(unreachable(error));
        assert_eq!(calls.count(), Question::Asked);
        let Some(Input::Counters(Err(error))) = inputs_rx.recv().await else { panic!("no count") };
        assert!(unreachable(error));
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_hangs_is_its_own_vms_trouble_and_not_the_hosts() {
        let (calls, mut inputs_rx, _silence) = silent();
        calls.task(vm_id(1), |hypervisor| hypervisor.start(vm_id(1)));
        calls.task_then(
            vm_id(2),
            |hypervisor| hypervisor.undefine(vm_id(2)),
            || panic!("files are touched after the call was given up"),
        );
        for _ in 0..2 {
            let Some(Input::TaskDone { outcome, .. }) = inputs_rx.recv().await else { panic!() };
            assert_eq!(outcome, Outcome::Unavailable(GIVEN_UP.to_owned()));
        }
    }

    #[tokio::test]
    async fn what_takes_minutes_holds_up_nothing_else() {
        let (calls, mut inputs_rx, _silence) = silent();
        for id in 0..10 {
            calls.long_task(vm_id(id), |hypervisor| hypervisor.pause(vm_id(0)));
        }
        calls.task(vm_id(11), |_| Ok(()));
        let Some(Input::TaskDone { vm, outcome }) = inputs_rx.recv().await else { panic!() };
        assert_eq!((vm, outcome), (vm_id(11), Outcome::Done));
    }

    #[tokio::test(start_paused = true)]
    async fn a_question_that_is_open_is_not_asked_again() {
        let (mut calls, mut inputs_rx, _silence) = silent();
        assert_eq!(calls.count(), Question::Asked);
        assert_eq!(calls.count(), Question::Unanswered);
        calls.describe(DiskRoom::default);
        calls.describe(DiskRoom::default);
        let mut ends = [inputs_rx.recv().await.unwrap(), inputs_rx.recv().await.unwrap()];
        ends.sort_by_key(|end| matches!(end, Input::About(_)));
        assert!(matches!(ends, [Input::Counters(_), Input::About(_)]));
        calls.handle_counted();
        assert_eq!(calls.count(), Question::Asked);
        assert!(matches!(inputs_rx.recv().await, Some(Input::Counters(_))));
        assert!(inputs_rx.try_recv().is_err(), "a second description");
    }
}
