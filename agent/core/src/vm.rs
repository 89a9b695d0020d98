//! The owner of one VM: what it should be, where it is, and the one next step.
//!
//! An [`Owner`] runs the table of [`transition`]. Beside the table it keeps what a table cannot
//! say: how long a guest has left to power off, when a step that went wrong is tried again, and
//! which restarts were done.
//!
//! - A step that was *refused* makes the VM `Failed` with the reason, and is tried again slowly. A
//!   new revision of what is wanted forgets the failure at once.
//! - A step that *could not be tried* (no member to fetch an image from) keeps the state it had
//!   with the reason, and is tried again soon.
//! - A guest that powered itself off though it should run is started again, ever more slowly.
//! - What somebody else did to a VM is undone, unless its policy adopts it: then it becomes an order.
//! - A VM that may not run, because no member was heard for too long, is *held* off. That is no
//!   failure, and comes before every wait.
//! - A restart is done when the VM was off with the restart pending. That is journalled before it
//!   is started again, so a restart is never done twice, whatever dies in between. A pause
//!   supersedes one that is pending: the guest is not restarted when it is resumed.
//! - An errand waits until the VM is where it should be. That it begins is journalled first; after
//!   it the hypervisor is asked what is true.

mod domain;
mod drift;
pub mod journey;
pub mod mirror;
mod passage;
mod task;
pub mod transition;

use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::limits::TEXT_LEN_MAX;
use novacron_protocol::migration::{Motion, Verdict};
use novacron_protocol::vm::{DesiredVm, Errand, ErrandTask, ObservedVm, StopMode, Target, VmState};
use novacron_protocol::{Generation, HostId};

use crate::desired::Counts;
pub use domain::{Domain, DomainState, Ending};
use drift::Drift;
pub use passage::Opening;
use passage::{Look, Passage};
pub use task::{Outcome, Task};
use transition::{Fact, Goal, State, Step};

/// Runs the life of one VM.
#[derive(Debug)]
pub struct Owner {
    desired: Arc<DesiredVm>,
    /// The desired set no longer names the VM: nothing more is begun.
    left: bool,
    /// The VM may not run now, and how it is stopped then.
    hold: Option<StopMode>,
    state: State,
    /// The last state that was certain, for reports while the state is not known.
    shown: VmState,
    /// What is on disk, and what should be there.
    counted: Counts,
    counts: Counts,
    /// What was last handed out to be written.
    told: Counts,
    /// An errand that is counted as begun and was not begun yet.
    errand: Option<Errand>,
    errand_failure: String,
    trouble: Option<Trouble>,
    attempts: u32,
    crashes: u32,
    on_since: Option<Duration>,
    grace_until: Option<Duration>,
    abandon: Abandon,
    passage: Passage,
    drift: Drift,
    /// The VM has come or gone since the task in flight began: what that leaves is looked at before the next step.
    has_moved: bool,
    /// The revision that the domain is being made from.
    defining: Generation,
    has_snapshots: bool,
    ending: Ending,
    /// Nothing was done to the domain since its definition began to be compared.
    is_comparing: bool,
    /// What is to be said of parts of its definition that somebody else has changed; empty when nobody has.
    changed: String,
}

/// Why the owner is not where it should be, and when it goes on.
#[derive(Debug)]
struct Trouble {
    kind: TroubleKind,
    step: Option<Step>,
    reason: String,
    /// `None` once that has come and the step is being tried again.
    until: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TroubleKind {
    Failed,
    Waiting,
    /// The guest went off, and the owner had no part in it.
    Crashed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Abandon {
    No,
    Wanted,
    Asked,
}

/// First and longest wait before a refused step is tried again. A refusal seldom goes away by
/// itself, so trying costs more than it brings.
const FAILED_WAIT: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));
/// The same where something was not to be had: a link that comes back is noticed within seconds.
const WAITING_WAIT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(8));
/// The same for a guest that powers itself off: a guest that dies while booting must not load
/// the host.
const CRASHED_WAIT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(64));
/// What is said of a guest that its hypervisor keeps from executing.
const HELD: &str = "the hypervisor holds it, as it does when a disk is full; resume it after that";
/// What is said where the hypervisor went away during a step.
const UNREACHABLE: &str = "the hypervisor did not answer";
/// What is said of a VM that may not run for now.
const UNHEARD: &str = "off, as its host heard no member in time";
/// What is said of an errand whose end nobody saw.
const INTERRUPTED: &str = "interrupted: whether it was done is not known";
/// A guest that ran this long did not die while booting; the next wait is the first again.
const STEADY_AFTER: Duration = Duration::from_secs(60);

impl Owner {
    /// `verdict` is what became of the last migration that began here.
    pub fn new(desired: Arc<DesiredVm>, counted: Counts, verdict: Option<Verdict>) -> Self {
        let mut counts = counted;
        let was_interrupted = counted.errands_begun > counted.errands_ended;
        counts.errands_ended = counted.errands_begun;
        Self {
            desired,
            left: false,
            hold: None,
            state: State::Unseen,
            shown: VmState::Preparing,
            counted,
            counts,
            told: counted,
            errand: None,
            errand_failure: if was_interrupted { INTERRUPTED.to_owned() } else { String::new() },
            trouble: None,
            attempts: 0,
            crashes: 0,
            on_since: None,
            grace_until: None,
            abandon: Abandon::No,
            passage: Passage::new(verdict),
            drift: Drift::default(),
            has_moved: false,
            defining: Generation(0),
            has_snapshots: false,
            ending: Ending::Unknown,
            is_comparing: false,
            changed: String::new(),
        }
    }

    /// Takes a new entry of the desired set; the same one changes nothing.
    pub fn handle_desired(&mut self, desired: Arc<DesiredVm>) {
        self.left = false;
        if *self.desired == *desired {
            return;
        }
        if self.desired.revision != desired.revision {
            self.trouble = None;
            self.attempts = 0;
            self.crashes = 0;
        }
        let useless = desired.target == Target::Absent || desired.boot != self.desired.boot;
        let called_off = !matches!(desired.motion, Motion::Leaving(_) | Motion::Given(_));
        let is_vain = match self.state {
            State::Preparing => useless,
            State::Leaving => called_off,
            _ => false,
        };
        if is_vain && self.abandon == Abandon::No {
            self.abandon = Abandon::Wanted;
        }
        self.handle_motion(&desired.motion);
        self.drift.handle_desired(&self.desired, &desired);
        self.desired = desired;
        if self.state == State::Starting {
            // What that is told as depends on what is wanted.
            self.enter(State::Starting);
        }
    }

    /// What came from another host came unseen, so that it is looked for first.
    fn handle_motion(&mut self, next: &Motion) {
        let arrives = |motion: &Motion| matches!(motion, Motion::Arriving { .. });
        if arrives(&self.desired.motion) != arrives(next) {
            self.passage.handle_moved();
            if self.state.is_busy() {
                self.has_moved = true;
            } else if self.state != State::On {
                self.state = State::Unseen;
            }
        }
    }

    /// The agent of the VM's last host wants to send it.
    pub fn handle_arrive(&mut self, from: HostId, attempt: u32) -> Opening {
        if self.left || self.desired.motion != (Motion::Arriving { attempt, from }) {
            return Opening::Unexpected;
        }
        if self.hold.is_some() {
            // It could not run here.
            return Opening::NotYet;
        }
        let (opening, look) = self.passage.handle_arrive(self.state);
        if look == Look::Needed {
            self.state = State::Unseen;
        }
        match (opening, &self.trouble) {
            (Opening::NotYet, Some(Trouble { reason, until: Some(_), .. })) => {
                Opening::Hindered(reason.clone())
            }
            (opening, _) => opening,
        }
    }

    /// The host `from` has given the VM away: all of it is here, paused. Says whether the VM is this
    /// host's now.
    pub fn handle_taken(&mut self, from: HostId, attempt: u32) -> bool {
        if self.left || matches!(self.desired.motion, Motion::Here | Motion::Landed) {
            return !self.left && self.desired.target != Target::Absent;
        }
        if self.desired.motion != (Motion::Arriving { attempt, from }) || self.state.is_busy() {
            return false;
        }
        self.passage.handle_taken();
        if self.state != State::On {
            self.enter(State::Paused);
        }
        true
    }

    /// The desired set no longer names the VM: it stays as it is, and no further step is taken.
    pub fn handle_left(&mut self) {
        self.left = true;
        if self.state == State::Preparing && self.abandon == Abandon::No {
            self.abandon = Abandon::Wanted;
        }
    }

    /// Says whether the VM may run now, or how it is to be stopped; tells whether that is news.
    pub fn handle_hold(&mut self, hold: Option<StopMode>) -> bool {
        if self.hold == hold {
            return false;
        }
        self.hold = hold;
        self.drift.forget();
        self.trouble = None;
        self.attempts = 0;
        if hold.is_some() && self.errand.take().is_some() {
            self.counts.errands_ended = self.counts.errands_begun;
            self.errand_failure = UNHEARD.to_owned();
        }
        true
    }

    /// Somebody on the host has said what the VM should be.
    pub fn handle_ordered(&mut self) {
        self.drift.forget();
    }

    /// Whether the VM may not run now.
    pub fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// What a list of all domains said of the VM beside its state.
    pub fn handle_look(&mut self, domain: Option<&Domain>) {
        self.has_snapshots = domain.is_some_and(|domain| domain.has_snapshots);
        self.ending = domain.map(|domain| domain.ending).unwrap_or_default();
    }

    /// Whether there is a domain that nothing is being done to. What comes of the comparison counts until something is.
    pub fn begin_comparison(&mut self) -> bool {
        self.is_comparing = self.has_domain() && !self.left && self.desired.motion.is_home();
        self.is_comparing
    }

    /// Takes the parts of the domain's definition that somebody else has changed; tells whether that is news.
    pub fn handle_compared(&mut self, changes: &[String]) -> bool {
        let changed = match changes {
            [] => String::new(),
            parts => cut(format!(
                "somebody on its host changed its definition ({}), as virsh does; its next start undoes that",
                parts.join(", ")
            )),
        };
        let is_news = self.is_comparing && changed != self.changed;
        if is_news {
            self.changed = changed;
        }
        self.is_comparing = false;
        is_news
    }

    /// What a list of all domains said: `None` when the VM was not on it.
    pub fn handle_seen(&mut self, now: Duration, seen: Option<DomainState>) {
        let fact = match seen {
            None => Fact::SeenAbsent,
            Some(DomainState::Off) => Fact::SeenOff,
            // Members would take it for proof that its last host has given it away.
            Some(DomainState::On) if self.passage.is_awaiting(&self.desired.motion) => {
                Fact::SeenPaused
            }
            Some(DomainState::On) => Fact::SeenOn,
            Some(DomainState::Paused) => Fact::SeenPaused,
            // What ran counts as running until it is off; nothing begins to.
            Some(DomainState::Dying) if self.state == State::On => Fact::SeenOn,
            Some(DomainState::Held | DomainState::Dying) => Fact::SeenHeld,
        };
        let was_up = matches!(self.state, State::On | State::Paused | State::Held);
        let up_for = self.on_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        let (before, was_at_rest) = (self.state, self.is_settled() || self.drift.is_pending());
        self.settle(now, fact);
        if self.state != before && was_at_rest && self.hold.is_none() {
            self.drift.handle_change(now, &self.desired, self.state, self.ending);
        }
        if was_up
            && !self.drift.is_pending()
            && self.state.is_halted()
            && matches!(self.goal(), Goal::Run | Goal::Resume)
        {
            self.handle_crash(now, up_for);
        }
    }

    /// The hypervisor does not answer: what is not in flight is not known any more.
    pub fn handle_unreachable(&mut self) {
        if !self.state.is_busy() {
            self.state = State::Unseen;
            self.grace_until = None;
            self.on_since = None;
        }
    }

    /// The task in flight ended.
    pub fn handle_outcome(&mut self, now: Duration, outcome: Outcome) {
        if self.state == State::Attending {
            self.handle_errand_ended(outcome);
            return;
        }
        let step = step_in_flight(self.state);
        debug_assert!(step.is_some(), "an outcome without a task");
        self.abandon = Abandon::No;
        if step == Some(Step::Define) && outcome == Outcome::Done {
            self.counts.defined = self.defining;
            self.changed.clear();
        }
        match outcome {
            Outcome::Done | Outcome::Reverted(_) => {
                if self.trouble.as_ref().is_some_and(|trouble| trouble.step == step) {
                    self.trouble = None;
                }
                match step {
                    Some(Step::Leave) => self.passage.handle_end(&self.desired.motion, None),
                    Some(Step::Tell) => self.passage.handle_told(),
                    _ => {}
                }
                self.settle(now, Fact::Done);
            }
            Outcome::Refused(reason) if step == Some(Step::Leave) => {
                self.settle(now, Fact::Failed);
                self.trouble = None;
                self.passage.handle_end(&self.desired.motion, Some(cut(reason)));
            }
            Outcome::Refused(reason) => {
                self.settle(now, Fact::Failed);
                if self.state != State::Stopping {
                    self.trouble(now, TroubleKind::Failed, step, reason);
                }
            }
            Outcome::Unavailable(reason) => {
                self.settle(now, Fact::Failed);
                self.trouble(now, TroubleKind::Waiting, step, reason);
            }
            Outcome::NotFound => {
                self.state = State::Unseen;
                self.trouble(now, TroubleKind::Waiting, step, "its domain vanished".to_owned());
            }
            Outcome::Unreachable => {
                self.state = State::Unseen;
                self.trouble(now, TroubleKind::Waiting, step, UNREACHABLE.to_owned());
            }
            Outcome::Abandoned => self.state = State::Unseen,
        }
        if std::mem::take(&mut self.has_moved) && self.state != State::On {
            self.state = State::Unseen;
        }
        self.rest_if_reached();
    }

    pub fn handle_timeout(&mut self, now: Duration) {
        if self.grace_until.is_some_and(|until| until <= now) {
            self.settle(now, Fact::GraceOver);
        }
        if let Some(trouble) = &mut self.trouble {
            trouble.until = trouble.until.filter(|until| *until > now);
        }
    }

    /// What could not be had may be there now: not waited for any longer.
    pub fn handle_supply(&mut self) {
        if let Some(trouble) = &mut self.trouble
            && trouble.kind == TroubleKind::Waiting
        {
            trouble.until = None;
        }
    }

    /// These counts are on disk.
    pub fn handle_counted(&mut self, counts: Counts) {
        self.counted = counts;
    }

    /// Counts that are to be on disk, some of them before the next step.
    pub fn poll_count(&mut self) -> Option<Counts> {
        if self.left {
            return None;
        }
        if self.state.is_halted() || self.desired.target == Target::Paused {
            self.counts.restarts = self.counts.restarts.max(self.desired.restarts);
        }
        if let Some(errand) = self.next_errand() {
            self.counts.errands_begun = errand.number;
            self.errand = Some(errand);
        }
        let mut counts = self.counts;
        if matches!(self.state, State::Defined | State::Starting) {
            // A start does not wait for it, and one write tells of both.
            counts.defined = self.told.defined;
        }
        let is_news = counts != self.told;
        self.told = counts;
        is_news.then_some(counts)
    }

    /// What somebody has made of the VM, to be ordered on this host.
    pub fn poll_order(&mut self, now: Duration) -> Option<Target> {
        self.drift.poll_order(now)
    }

    /// What became of a migration, to be on disk before the next step.
    pub fn poll_verdict(&mut self) -> Option<Verdict> {
        self.passage.poll_verdict()
    }

    /// What [`Self::poll_verdict`] gave is on disk.
    pub fn handle_verdict(&mut self, verdict: Verdict) {
        self.passage.handle_journalled(verdict);
    }

    /// The next task, if it is time for one. The owner is busy until its outcome comes.
    pub fn poll_task(&mut self) -> Option<Task> {
        let held = self.trouble.as_ref().is_some_and(|trouble| trouble.until.is_some());
        let waits = self.is_counting() || self.passage.is_waiting() || self.drift.is_pending();
        if self.left || waits || held || self.state.is_busy() {
            return None;
        }
        if let Some(errand) = self.errand.take() {
            self.enter(State::Attending);
            self.defining = match errand.task {
                ErrandTask::Adjust { whole: true } => self.desired.revision,
                _ => self.counts.defined,
            };
            return Some(Task::Errand(errand.task, Arc::clone(&self.desired)));
        }
        let (next, step) = self.state.towards(self.goal());
        self.enter(next);
        self.rest_if_reached();
        step.map(|step| self.task(step))
    }

    /// Whether the task in flight has become useless; says so once.
    pub fn poll_abandon(&mut self) -> bool {
        let wanted = self.abandon == Abandon::Wanted;
        if wanted {
            self.abandon = Abandon::Asked;
        }
        wanted
    }

    pub fn poll_timeout(&self) -> Option<Duration> {
        let retry = self.trouble.as_ref().and_then(|trouble| trouble.until);
        [self.grace_until, retry, self.drift.poll_timeout()].into_iter().flatten().min()
    }

    pub fn desired(&self) -> &Arc<DesiredVm> {
        &self.desired
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// Whether the VM is known to be where it should be.
    pub fn is_settled(&self) -> bool {
        let is_known = !matches!(self.state, State::Unseen | State::Stopping | State::Overdue);
        is_known && !self.state.is_busy() && self.state.towards(self.goal()).1.is_none()
    }

    /// What the VM does, or did when that was last known, whatever went wrong.
    pub fn shown(&self) -> VmState {
        self.shown
    }

    /// Whether nothing is known of the VM and a list of all domains would tell.
    pub fn wants_look(&self) -> bool {
        self.state == State::Unseen
    }

    /// Whether the owner can be forgotten.
    pub fn is_gone(&self) -> bool {
        self.left && !self.state.is_busy()
    }

    pub fn observed(&self) -> ObservedVm {
        let (state, reason) = match &self.trouble {
            Some(Trouble { kind: TroubleKind::Failed, reason, .. }) => {
                (VmState::Failed, reason.as_str())
            }
            Some(Trouble { kind: TroubleKind::Waiting | TroubleKind::Crashed, reason, .. }) => {
                (self.shown, reason.as_str())
            }
            _ if self.goal() == Goal::Resume && self.state == State::Absent => {
                (VmState::Failed, "nothing is left here of what came from its last host")
            }
            _ if self.is_held_off() => (self.shown, UNHEARD),
            _ if self.state == State::Held => (self.shown, HELD),
            _ => (self.shown, self.changed.as_str()),
        };
        ObservedVm {
            id: self.desired.id,
            revision: self.desired.revision,
            state,
            restarts: self.counted.restarts,
            reason: reason.to_owned(),
            verdict: self.passage.verdict(&self.desired.motion).cloned(),
            errands: self.counts.errands_ended,
            errand_failure: self.errand_failure.clone(),
            defined: self.counts.defined,
            has_snapshots: self.has_snapshots,
        }
    }

    /// Whether something has to be on disk before the next step.
    fn is_counting(&self) -> bool {
        let (on_disk, wanted) = (&self.counted, &self.counts);
        (on_disk.restarts, on_disk.errands_begun) != (wanted.restarts, wanted.errands_begun)
    }

    /// The errand to begin, once the VM is where it should be.
    fn next_errand(&self) -> Option<Errand> {
        let errand = self.desired.errand.as_ref()?;
        let is_new = errand.number > self.counts.errands_begun;
        let at_rest = self.has_domain() && self.state.towards(self.goal()).1.is_none();
        // A snapshot of a guest that ran would bring it back running.
        (is_new && at_rest && self.hold.is_none()).then(|| errand.clone())
    }

    /// Whether it is known to have one, and nothing is being done to it.
    fn has_domain(&self) -> bool {
        matches!(self.state, State::On | State::Paused | State::Held | State::Off | State::Defined)
    }

    /// Whether it is off, or about to be, for nothing but the silence of the members.
    fn is_held_off(&self) -> bool {
        self.hold.is_some() && matches!(self.desired.target, Target::Running | Target::Paused)
    }

    fn handle_errand_ended(&mut self, outcome: Outcome) {
        self.state = State::Unseen;
        self.counts.errands_ended = self.counts.errands_begun;
        match outcome {
            Outcome::Done => self.counts.defined = self.defining,
            Outcome::Reverted(revision) => self.counts.defined = revision,
            _ => {}
        }
        self.errand_failure = match outcome {
            Outcome::Done | Outcome::Reverted(_) => String::new(),
            Outcome::Refused(reason) | Outcome::Unavailable(reason) => cut(reason),
            Outcome::NotFound => "its domain vanished".to_owned(),
            Outcome::Unreachable | Outcome::Abandoned => INTERRUPTED.to_owned(),
        };
    }

    fn goal(&self) -> Goal {
        let mode = match (self.desired.stop_mode, self.hold) {
            (StopMode::Force, _) | (_, Some(StopMode::Force)) => StopMode::Force,
            // What differs in patience does not differ in what is to be done.
            _ => StopMode::Graceful,
        };
        let goal = match (self.desired.target, self.hold) {
            (Target::Absent, _) => Goal::Remove(mode),
            (Target::Stopped, _) => Goal::Stop(mode),
            // A paused guest has its disk open, and whoever lets it go on does not ask first.
            (Target::Running | Target::Paused, Some(held)) => Goal::Stop(held),
            (Target::Paused, None) => Goal::Pause,
            (Target::Running, None) if self.desired.restarts > self.counted.restarts => {
                Goal::Restart(mode)
            }
            (Target::Running, None) => Goal::Run,
        };
        let is_up = matches!(self.state, State::On | State::Paused | State::Held);
        let is_missing =
            self.state == State::Absent && self.passage.has_landed(&self.desired.motion);
        match self.passage.goal(&self.desired.motion, goal) {
            // One that is made anew only to be off would have its last host remove the only disks that there are.
            Goal::Stop(_) | Goal::Restart(_) | Goal::Pause if is_missing => Goal::Resume,
            // It is not sent either: what may not run ends first, and its journey after it.
            Goal::Leave if is_up && self.hold == Some(StopMode::Force) => goal,
            goal => goal,
        }
    }

    fn settle(&mut self, now: Duration, fact: Fact) {
        let next = self.state.after(fact);
        self.enter(next);
        self.on_since = (next == State::On).then(|| self.on_since.unwrap_or(now));
        // One that may not run is stopped as its hold says, however somebody had it stopped before.
        let mode = self.hold.filter(|_| self.is_held_off()).unwrap_or(self.desired.stop_mode);
        let grace_over = now + Duration::from(mode.grace());
        self.grace_until =
            (next == State::Stopping).then(|| self.grace_until.unwrap_or(grace_over));
        self.rest_if_reached();
    }

    fn enter(&mut self, next: State) {
        self.state = next;
        self.is_comparing &= !next.is_busy();
        if matches!(next, State::Absent | State::Gone | State::Removed) {
            self.changed.clear();
        }
        if next == State::Removed {
            self.passage.handle_removed();
        }
        self.shown = shown_as(next, self.desired.target).unwrap_or(self.shown);
    }

    /// Forgets trouble once there is nothing left to do.
    fn rest_if_reached(&mut self) {
        if self.is_settled() {
            self.trouble = None;
            self.attempts = 0;
        }
    }

    fn handle_crash(&mut self, now: Duration, up_for: Duration) {
        if up_for >= STEADY_AFTER {
            self.crashes = 0;
        }
        let (first, longest) = CRASHED_WAIT;
        let until = now + doubled(first, self.crashes, longest);
        self.crashes = self.crashes.saturating_add(1);
        self.trouble = Some(Trouble {
            kind: TroubleKind::Crashed,
            step: None,
            reason: format!("{}, and it is started again", self.ending.as_str()),
            until: Some(until),
        });
    }

    fn trouble(&mut self, now: Duration, kind: TroubleKind, step: Option<Step>, reason: String) {
        let (first, longest) = match kind {
            TroubleKind::Failed => FAILED_WAIT,
            TroubleKind::Waiting | TroubleKind::Crashed => WAITING_WAIT,
        };
        let until = now + doubled(first, self.attempts, longest);
        self.attempts = self.attempts.saturating_add(1);
        self.trouble = Some(Trouble { kind, step, reason: cut(reason), until: Some(until) });
    }

    fn task(&mut self, step: Step) -> Task {
        match step {
            Step::Prepare => Task::Prepare(Arc::clone(&self.desired)),
            Step::Define => {
                self.defining = self.desired.revision;
                Task::Define(Arc::clone(&self.desired))
            }
            Step::Pause => Task::Pause,
            Step::Start => Task::Start,
            Step::Shutdown => Task::Shutdown,
            Step::Destroy => Task::Destroy,
            Step::Remove => Task::Remove(Arc::clone(&self.desired)),
            Step::Leave => Task::Leave(Arc::clone(&self.desired)),
            Step::Tell => Task::Tell(Arc::clone(&self.desired)),
            Step::Resume => Task::Resume,
        }
    }
}

const fn step_in_flight(state: State) -> Option<Step> {
    match state {
        State::Preparing => Some(Step::Prepare),
        State::Defining => Some(Step::Define),
        State::Starting => Some(Step::Start),
        State::Pressing => Some(Step::Shutdown),
        State::Destroying => Some(Step::Destroy),
        State::Removing => Some(Step::Remove),
        State::Leaving => Some(Step::Leave),
        State::Resuming => Some(Step::Resume),
        State::Telling => Some(Step::Tell),
        State::Pausing => Some(Step::Pause),
        _ => None,
    }
}

/// What is reported of a state; `None` where the last certain state stands.
const fn shown_as(state: State, target: Target) -> Option<VmState> {
    Some(match state {
        State::Unseen | State::Leaving | State::Attending => return None,
        // Its guest runs on elsewhere, which nobody is told before the journal has it.
        State::Gone | State::Telling => return None,
        State::Removed if matches!(target, Target::Absent) => VmState::Absent,
        // Without a domain there may still be files, and nobody asks for them once it is absent.
        State::Absent if matches!(target, Target::Absent) => VmState::Stopped,
        State::Absent | State::Removed => VmState::Preparing,
        State::Preparing | State::Prepared | State::Defining => VmState::Preparing,
        // It is about to run, and only then stops.
        State::Starting if matches!(target, Target::Stopped) => VmState::Stopping,
        State::Defined | State::Off | State::Starting | State::Removing => VmState::Stopped,
        State::On | State::Pausing => VmState::Running,
        State::Paused | State::Resuming | State::Held => VmState::Paused,
        State::Pressing | State::Stopping | State::Overdue | State::Destroying => VmState::Stopping,
    })
}

fn doubled(first: Duration, times: u32, longest: Duration) -> Duration {
    first.saturating_mul(1_u32.checked_shl(times).unwrap_or(u32::MAX)).min(longest)
}

fn cut(mut text: String) -> String {
    if text.len() > TEXT_LEN_MAX {
        let end = (0..=TEXT_LEN_MAX).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
        text.truncate(end);
    }
    text
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
