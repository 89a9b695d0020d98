//! The reconciler of one VM, which chooses the next task that brings the VM closer to its desired
//! state.
//!
//! [`VmReconciler`] runs the state machine in [`transition`] and adds these rules:
//!
//! - If a task fails with a lasting error, the VM is marked `Failed` and the task is retried after
//!   a long delay. A new revision of the desired state clears the error.
//! - If a task fails temporarily, for example because an image cannot be downloaded, it is retried
//!   soon.
//! - A guest that stops unexpectedly is restarted with exponential backoff.
//! - A power state change made outside NovaCron is reverted, unless the VM's policy is to accept
//!   such changes.
//! - If the host's lease ends, or the control plane is unreachable for longer than a `stop-after`
//!   policy allows, the VM is kept stopped. Retry delays do not postpone that stop.
//! - A requested restart is recorded in the journal while the VM is off, so an agent crash never
//!   repeats it. A request to pause the VM cancels a pending restart.
//! - A one-time action, such as a snapshot, waits until the VM is in its target state. It is
//!   recorded in the journal before it runs.

mod addresses;
mod domain;
mod drift;
mod goal;
mod handover;
mod health;
mod host_shutdown;
mod local_restore;
mod migration;
mod progress;
mod rebuild;
mod report;
mod retry;
mod scheduled;
mod shutdown;
mod storage;
mod task;
pub mod transition;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use addresses::AddressTracker;
pub use domain::{DomainInfo, DomainState, ShutoffReason};
use drift::DriftTracker;
pub use handover::DestinationReadiness;
use handover::Handover;
pub use health::HealthProbe;
use health::HealthTracker;
use host_shutdown::HostShutdownStep;
pub use local_restore::RestoreRejection;
use novacron_protocol::Generation;
use novacron_protocol::backup::restore::ObservedRestore;
use novacron_protocol::migration::{MigrationOutcome, MigrationRole};
use novacron_protocol::vm::{OneShotAction, OneShotKind, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::DesiredVm;
use rebuild::RebuildTracker;
pub(crate) use retry::shorten_reason;
use retry::{
    CRASHED_BACKOFF, FAILED_BACKOFF, RetryKind, RetryState, WAITING_BACKOFF, truncate_reason,
};
use shutdown::ShutdownTimer;
pub(crate) use storage::Retraction;
use storage::StorageState;
pub use task::{TaskOutcome, VmTask};
use transition::{VmEvent, VmGoal, VmPhase, VmStep, reported_as};

use crate::desired::VmProgress;

/// The state machine that reconciles one VM with its desired state.
#[derive(Debug)]
pub struct VmReconciler {
    desired: Arc<DesiredVm>,
    /// Whether the VM is no longer assigned to this host. If so, the reconciler starts no new task.
    unlisted: bool,
    /// Set while the VM must stay stopped for lack of a lease or of the control plane. The value
    /// says how to stop the VM.
    hold: Option<StopMode>,
    /// Set once the host has begun to shut down.
    host_shutdown: Option<HostShutdownStep>,
    state: VmPhase,
    /// The VM state to report to the control plane. It keeps its last value while the actual state
    /// is unknown.
    reported_state: VmState,
    /// The VM's restart and action counters, as last written to the journal.
    journaled: VmProgress,
    counts: VmProgress,
    /// The VM's restart and action counters, as last queued for a journal write. The write may not
    /// have finished.
    submitted: VmProgress,
    /// The next one-time action, such as a reset or snapshot. It runs only after the journal has
    /// recorded it as started, so that an agent crash cannot repeat it.
    action: Option<OneShotAction>,
    action_failure: String,
    /// Whether the action in flight comes from this host, such as from a schedule, so that the
    /// control plane expects no result.
    is_action_local: bool,
    scheduled_restart: Option<StopMode>,
    /// The latest restore that a person on site has requested.
    local_restore: Option<ObservedRestore>,
    retry: Option<RetryState>,
    attempts: u32,
    crashes: u32,
    on_since: Option<Duration>,
    shutdown: Option<ShutdownTimer>,
    abandon: AbandonState,
    handover: Handover,
    storage: StorageState,
    drift: DriftTracker,
    /// Whether this host's role in the VM's migration changed while the current task was running.
    /// If so, the known domain state may be stale, and the hypervisor must be polled before the
    /// next task.
    role_changed: bool,
    /// The revision of the VM's desired state that the running task is applying to the libvirt
    /// domain.
    defining: Generation,
    snapshots: u32,
    shutoff_reason: ShutoffReason,
    /// Whether the domain is paused only because its start has outlasted the start task's timeout.
    is_starting_up: bool,
    /// Whether the download of the VM's image waits for the uplink.
    is_download_held: bool,
    /// The revision at which a revert was accepted, until a poll has shown whether it started the guest.
    /// Reports keep that revision, so that the earlier state cannot complete a later request.
    reverting_at: Option<Generation>,
    /// Whether the agent is checking the domain's definition for edits made outside NovaCron. A VM
    /// task may change the definition too, so starting a task clears this flag. The check's result
    /// is then ignored.
    is_checking_drift: bool,
    /// Description of external changes to the domain definition; empty if there are none.
    drift_message: String,
    /// Whether the last shutdown in this revision timed out, so that the guest was forced off.
    forced_off: bool,
    addresses: AddressTracker,
    health: HealthTracker,
    rebuild: RebuildTracker,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AbandonState {
    No,
    Wanted,
    Requested,
}

/// Reason reported when the hypervisor connection fails during a step.
const UNREACHABLE: &str = "the hypervisor did not respond";
/// Status message for a VM that is kept stopped because the control plane has been unreachable for
/// too long.
const DISCONNECTED: &str = "stopped because the host cannot reach the control plane";
/// Status message for a VM that is kept stopped because another host may have taken it over.
const NO_LEASE: &str =
    "kept off because the host has no lease: it cannot reach the rest of its site";
/// Status message for a VM whose host has not ruled out, since it booted, that it was taken over.
const AWAITS_PEERS: &str = "waiting for the other hosts of its site, which may be running it; with \
                            the uplink up, that normally ends after the site's startup grace";
/// Status message for a VM that stops or cannot start because of its host.
const HOST_SHUTDOWN: &str = "the host is shutting down";
/// Error message for a one-time action, such as a snapshot, that was interrupted before its result
/// was known.
const INTERRUPTED: &str = "interrupted: the action may or may not have completed";
/// Reason reported when the domain disappears during a task.
const DOMAIN_MISSING: &str = "the domain no longer exists";
/// Uptime after which the crash backoff is reset.
const STEADY_AFTER: Duration = Duration::from_secs(60);

impl VmReconciler {
    /// Creates a reconciler from journaled state. `outcome` is the result of the VM's last
    /// migration from this host.
    pub fn new(
        desired: Arc<DesiredVm>,
        journaled: VmProgress,
        outcome: Option<MigrationOutcome>,
    ) -> Self {
        let mut counts = journaled;
        let was_interrupted = journaled.actions_started > journaled.actions_finished;
        counts.actions_finished = journaled.actions_started;
        Self {
            desired,
            unlisted: false,
            hold: None,
            host_shutdown: None,
            state: VmPhase::Unknown,
            reported_state: VmState::Preparing,
            journaled,
            counts,
            submitted: journaled,
            action: None,
            is_action_local: false,
            scheduled_restart: None,
            local_restore: None,
            action_failure: if was_interrupted { INTERRUPTED.to_owned() } else { String::new() },
            retry: None,
            attempts: 0,
            crashes: 0,
            on_since: None,
            shutdown: None,
            abandon: AbandonState::No,
            handover: Handover::new(outcome),
            storage: StorageState::default(),
            drift: DriftTracker::default(),
            role_changed: false,
            defining: Generation(0),
            snapshots: 0,
            shutoff_reason: ShutoffReason::Unknown,
            is_starting_up: false,
            is_download_held: false,
            reverting_at: None,
            is_checking_drift: false,
            drift_message: String::new(),
            forced_off: false,
            addresses: AddressTracker::default(),
            health: HealthTracker::default(),
            rebuild: RebuildTracker::default(),
        }
    }

    /// Updates the VM's desired state. Passing an unchanged desired state has no effect.
    pub fn handle_desired(&mut self, desired: Arc<DesiredVm>) {
        self.unlisted = false;
        if *self.desired == *desired {
            return;
        }
        if self.desired.revision != desired.revision {
            self.forced_off = false;
            self.retry = None;
            self.attempts = 0;
            self.crashes = 0;
        }
        let obsolete = desired.target == TargetState::Absent || desired.boot != self.desired.boot;
        let cancelled = !matches!(
            desired.migration_role,
            MigrationRole::Source(_) | MigrationRole::HandedOver(_)
        );
        let should_abandon = match self.state {
            VmPhase::Preparing => obsolete,
            VmPhase::Migrating => cancelled,
            VmPhase::InAction => self.storage.is_copy_obsolete(&desired),
            _ => false,
        };
        if should_abandon && self.abandon == AbandonState::No {
            self.abandon = AbandonState::Wanted;
        }
        self.handle_migration_role(&desired.migration_role);
        self.drift.handle_desired(&self.desired, &desired);
        self.follow_rebuild(&desired);
        if desired.spec.health != self.desired.spec.health {
            self.health.restart();
        }
        self.desired = desired;
        if self.state == VmPhase::Starting {
            // Recompute the reported state. A starting VM is reported as stopping if its target
            // power state is now `Stopped`.
            self.enter(VmPhase::Starting);
        }
    }

    /// Stops reconciling the VM because it is no longer assigned to this host. Its libvirt domain
    /// is left unchanged.
    pub fn handle_unlisted(&mut self) {
        self.unlisted = true;
        if self.state == VmPhase::Preparing && self.abandon == AbandonState::No {
            self.abandon = AbandonState::Wanted;
        }
    }

    /// Sets whether the VM must stay stopped for lack of a lease or the control plane. `hold` says
    /// how to stop the VM, or is `None` if the VM may run. Returns whether the setting changed.
    pub fn handle_hold(&mut self, hold: Option<StopMode>) -> bool {
        if self.hold == hold {
            return false;
        }
        self.hold = hold;
        self.drift.forget();
        self.retry = None;
        self.attempts = 0;
        if hold.is_some() && self.action.take().is_some() {
            self.counts.actions_finished = self.counts.actions_started;
            self.action_failure = self.hold_reason().to_owned();
            self.reverting_at = None;
        }
        true
    }

    /// Handles a power state request that the user made directly to this host's agent. Forgets any
    /// earlier power state change made outside NovaCron (for example with `virsh`), because the new
    /// request takes precedence.
    pub fn handle_override(&mut self) {
        self.drift.forget();
    }

    /// Returns whether the VM must stay stopped for lack of a lease or the control plane.
    pub fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// Only the end of a lease forces a VM off.
    fn hold_reason(&self) -> &'static str {
        if self.hold == Some(StopMode::Force) { self.lease_reason() } else { DISCONNECTED }
    }

    /// Records whether the polled domain has snapshots, and why it last stopped.
    pub fn handle_domain_details(&mut self, domain: Option<&DomainInfo>) {
        self.snapshots = domain.map_or(0, |domain| domain.snapshots);
        self.shutoff_reason = domain.map(|domain| domain.shutoff_reason).unwrap_or_default();
    }

    /// Begins a check of whether the domain's definition was edited outside NovaCron. Returns
    /// `false` if no check is possible now, for example because the domain is missing or a task is
    /// running. If a task starts during the check, the check's result is ignored.
    pub fn begin_drift_check(&mut self) -> bool {
        // A drift check saves the definition digest, which marks this host as the VM's owner. The
        // files left by an aborted incoming migration must not get that mark.
        let is_owner = self.role().is_resident() && self.desired.target != TargetState::Absent;
        self.is_checking_drift = self.has_domain() && !self.unlisted && is_owner;
        self.is_checking_drift
    }

    /// Records which parts of the domain's definition were edited outside NovaCron. Returns whether
    /// the VM's status message about such edits changed.
    pub fn handle_drift_checked(&mut self, changes: &[String]) -> bool {
        let drift_message = match changes {
            [] => String::new(),
            parts => truncate_reason(format!(
                "the domain definition ({}) was changed outside NovaCron; the next start \
                 reverts the change",
                parts.join(", ")
            )),
        };
        let has_changed = self.is_checking_drift && drift_message != self.drift_message;
        if has_changed {
            self.drift_message = drift_message;
        }
        self.is_checking_drift = false;
        has_changed
    }

    /// Returns whether the caller should look up the guest's IP addresses now.
    pub fn poll_address_lookup(&mut self, now: Duration) -> bool {
        self.state == VmPhase::On && self.addresses.poll_lookup(now)
    }

    /// Records the guest's IP addresses. Returns whether they changed.
    pub fn handle_addresses(&mut self, found: Vec<IpAddr>) -> bool {
        self.state.is_up() && self.addresses.handle_found(found)
    }

    /// Records the domain state from a hypervisor poll; `None` if the domain does not exist.
    pub fn handle_seen(&mut self, now: Duration, seen: Option<DomainState>) {
        let event = match seen {
            None => VmEvent::SeenAbsent,
            Some(DomainState::Off) => VmEvent::SeenOff,
            // Do not report an incoming migration's guest as running yet: the control plane would
            // conclude that the source has transferred ownership.
            Some(DomainState::On) if self.handover.is_awaiting(self.role()) => VmEvent::SeenPaused,
            Some(DomainState::On) => VmEvent::SeenOn,
            Some(DomainState::Paused) => VmEvent::SeenPaused,
            // QEMU is exiting. If the guest was running, treat it as running until the process is
            // gone.
            Some(DomainState::Terminating) if self.state == VmPhase::On => VmEvent::SeenOn,
            Some(DomainState::Blocked | DomainState::Starting | DomainState::Terminating) => {
                VmEvent::SeenBlocked
            }
        };
        self.is_starting_up = seen == Some(DomainState::Starting);
        let was_up = self.state.is_up();
        let up_for = self.on_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        let (before, was_at_rest) = (self.state, self.is_settled() || self.drift.is_pending());
        self.apply_event(now, event);
        if was_up && self.state.is_halted() {
            self.forced_off = false;
        }
        if self.state != before
            && was_at_rest
            && !self.desired.is_rebuilding()
            && self.hold.is_none()
            && self.host_shutdown.is_none()
        {
            self.drift.handle_change(now, &self.desired, self.state, self.shutoff_reason);
        }
        if was_up
            && !self.drift.is_pending()
            && self.state.is_halted()
            && matches!(self.goal(), VmGoal::Run | VmGoal::Resume)
        {
            self.handle_crash(now, up_for);
        }
    }

    /// Marks the VM's state as unknown because the hypervisor is unreachable. Has no effect while a
    /// task is running for the VM.
    pub fn handle_unreachable(&mut self) {
        if !self.state.is_busy() {
            self.state = VmPhase::Unknown;
            self.shutdown = None;
            self.on_since = None;
        }
    }

    /// Handles the completion of the task in flight.
    pub fn handle_outcome(&mut self, now: Duration, outcome: TaskOutcome) {
        if self.state == VmPhase::InAction {
            match self.storage.moving.take() {
                Some(moving) => self.handle_move_ended(now, &moving, outcome),
                None => self.handle_action_ended(outcome),
            }
            return;
        }
        let step = self.state.step_in_flight();
        debug_assert!(step.is_some(), "received a task outcome while no task was running");
        self.abandon = AbandonState::No;
        if step == Some(VmStep::Define) && outcome == TaskOutcome::Done {
            self.counts.defined = self.defining;
            self.drift_message.clear();
        }
        let lacks_disks = matches!(outcome, TaskOutcome::DisksMissing { .. });
        if step == Some(VmStep::Prepare) && (outcome == TaskOutcome::Done || lacks_disks) {
            self.handle_root_prepared(lacks_disks);
        }
        let is_part_of_migration = match step {
            Some(VmStep::Prepare | VmStep::Define) => self.goal() == VmGoal::MigrateCold,
            other => other == Some(VmStep::Migrate),
        };
        match outcome {
            TaskOutcome::Done | TaskOutcome::Skipped | TaskOutcome::Reverted(_) => {
                if self.retry.as_ref().is_some_and(|retry| retry.step == step) {
                    self.retry = None;
                }
                match step {
                    Some(VmStep::Migrate) => {
                        self.handover.handle_end(&self.desired.migration_role, None);
                    }
                    Some(VmStep::Confirm) => self.handover.handle_confirmed(),
                    _ => {}
                }
                self.apply_event(now, VmEvent::Done);
            }
            TaskOutcome::Rejected(reason) | TaskOutcome::DisksMissing { reason, .. }
                if is_part_of_migration =>
            {
                self.apply_event(now, VmEvent::Failed);
                self.retry = None;
                self.handover
                    .handle_end(&self.desired.migration_role, Some(truncate_reason(reason)));
            }
            TaskOutcome::Rejected(reason) => {
                self.apply_event(now, VmEvent::Failed);
                if self.state != VmPhase::Stopping {
                    self.back_off(now, RetryKind::Failed, step, reason);
                }
            }
            TaskOutcome::DisksMissing { disks, reason } => {
                self.apply_event(now, VmEvent::Failed);
                self.back_off(now, RetryKind::Failed, step, reason);
                self.retry = self.retry.take().map(|it| RetryState { missing_disks: disks, ..it });
            }
            TaskOutcome::Unavailable(reason) => {
                self.apply_event(now, VmEvent::Failed);
                self.back_off(now, RetryKind::Waiting, step, reason);
            }
            TaskOutcome::NotFound => {
                self.state = VmPhase::Unknown;
                self.back_off(now, RetryKind::Waiting, step, DOMAIN_MISSING.to_owned());
            }
            TaskOutcome::Unreachable => {
                self.state = VmPhase::Unknown;
                self.back_off(now, RetryKind::Waiting, step, UNREACHABLE.to_owned());
            }
            TaskOutcome::Abandoned => self.state = VmPhase::Unknown,
        }
        if std::mem::take(&mut self.role_changed) && self.state != VmPhase::On {
            self.state = VmPhase::Unknown;
        }
        self.clear_retry_if_settled();
    }

    pub fn handle_timeout(&mut self, now: Duration) {
        if self.shutdown.as_mut().is_some_and(|timer| timer.handle_timeout(now)) {
            self.apply_event(now, VmEvent::GraceOver);
        }
        if let Some(retry) = &mut self.retry {
            retry.until = retry.until.filter(|until| *until > now);
        }
    }

    /// Cancels the retry delay if the VM's last task failed because a dependency was unavailable.
    pub fn retry_waiting(&mut self) {
        if let Some(retry) = &mut self.retry
            && retry.kind == RetryKind::Waiting
        {
            retry.until = None;
        }
    }

    /// Cancels the retry delay after a failed start.
    pub(crate) fn retry_start(&mut self) {
        if let Some(retry) = self.retry.as_mut().filter(|retry| retry.step == Some(VmStep::Start)) {
            retry.until = None;
        }
    }

    /// Returns a power state that was set outside NovaCron (for example with `virsh`) and should
    /// now be accepted. The caller saves it as an override of the control plane's requested state.
    pub fn poll_override(&mut self, now: Duration) -> Option<TargetState> {
        self.drift.poll_override(now)
    }

    /// Returns the next task if one is due. No other task starts until [`Self::handle_outcome`] is
    /// called.
    pub fn poll_task(&mut self) -> Option<VmTask> {
        let backing_off = self.retry.as_ref().is_some_and(|retry| retry.until.is_some());
        let waits = self.is_journaling() || self.handover.is_waiting() || self.drift.is_pending();
        let waits = waits || self.awaits_rebuild_phase();
        if self.unlisted || waits || backing_off || self.state.is_busy() {
            return None;
        }
        if let Some(commit) = self.begin_commit() {
            return Some(commit);
        }
        if self.must_move_first() {
            return self.begin_move();
        }
        if let Some(action) = self.action.take() {
            self.enter(VmPhase::InAction);
            self.defining = match action.kind {
                OneShotKind::LiveUpdate { complete: true } => self.desired.revision,
                _ => self.counts.defined,
            };
            return Some(VmTask::Action(action.kind, Arc::clone(&self.desired)));
        }
        if let Some(save) = self.begin_save() {
            return Some(save);
        }
        let repeats_shutdown = self.state == VmPhase::Stopping
            && self.shutdown.as_mut().is_some_and(ShutdownTimer::poll_repeat);
        let (next, step) = match VmPhase::On.towards(self.goal()) {
            request @ (_, Some(VmStep::Shutdown)) if repeats_shutdown => request,
            _ if self.must_take_from_trash()
                || self.has_newer_restore()
                || self.must_exchange_root() =>
            {
                VmPhase::Absent.towards(self.goal())
            }
            _ => self.state.towards(self.goal()),
        };
        if step.is_some_and(|step| self.storage_forbids(step) || self.host_shutdown_forbids(step)) {
            return None;
        }
        if matches!(step, Some(VmStep::Shutdown | VmStep::Destroy)) {
            self.forced_off = self.state == VmPhase::Overdue;
        }
        if step == Some(VmStep::Prepare) {
            self.storage.prepared_from = self.desired.origin;
            self.storage.prepared_rollbacks = self.desired.rollbacks;
        }
        self.enter(next);
        self.clear_retry_if_settled();
        step.map(|step| self.task(step))
    }

    /// Returns whether the caller should cancel the running task. Each cancellation is reported
    /// only once.
    pub fn poll_abandon(&mut self) -> bool {
        let wanted = self.abandon == AbandonState::Wanted;
        if wanted {
            self.abandon = AbandonState::Requested;
        }
        wanted
    }

    pub fn poll_timeout(&self) -> Option<Duration> {
        let retry = self.retry.as_ref().and_then(|retry| retry.until);
        let shutdown = self.shutdown.filter(|_| self.state == VmPhase::Stopping);
        let shutdown = shutdown.map(ShutdownTimer::poll_timeout);
        [shutdown, retry, self.drift.poll_timeout(), self.rebuild_timeout()]
            .into_iter()
            .flatten()
            .min()
    }

    pub fn desired(&self) -> &Arc<DesiredVm> {
        &self.desired
    }

    pub fn state(&self) -> VmPhase {
        self.state
    }

    /// Returns whether the VM is known to be in its target state.
    pub fn is_settled(&self) -> bool {
        let is_known =
            !matches!(self.state, VmPhase::Unknown | VmPhase::Stopping | VmPhase::Overdue);
        let is_busy = self.state.is_busy() || self.must_move_first() || self.must_take_from_trash();
        is_known
            && !is_busy
            && !self.exchanges_root()
            && self.state.towards(self.goal()).1.is_none()
    }

    /// Returns the VM's last known state. Unlike [`Self::observed`], this method does not
    /// substitute `Failed` after a failed task.
    pub fn reported_state(&self) -> VmState {
        self.reported_state
    }

    /// Returns whether the VM's state is unknown until the hypervisor is polled.
    pub fn needs_poll(&self) -> bool {
        self.state == VmPhase::Unknown
    }

    /// Returns whether this reconciler can be dropped: its VM is no longer assigned to this host,
    /// and no task is running.
    pub fn is_gone(&self) -> bool {
        self.unlisted && !self.state.is_busy()
    }

    /// Returns whether the domain is known to exist and no task is in flight.
    fn has_domain(&self) -> bool {
        self.state.is_up() || matches!(self.state, VmPhase::Off | VmPhase::Defined)
    }

    fn role(&self) -> &MigrationRole {
        &self.desired.migration_role
    }

    fn apply_event(&mut self, now: Duration, event: VmEvent) {
        let next = self.state.after(event);
        self.enter(next);
        self.on_since = (next == VmPhase::On).then(|| self.on_since.unwrap_or(now));
        // Choose the stop mode, which sets the shutdown grace period. `self.hold` applies if the VM
        // is stopping because the control plane is unreachable. `desired.stop_mode` applies if the
        // user requested the stop.
        let requested = match self.stops_with_host() {
            true => StopMode::Graceful,
            false => self.scheduled_restart.unwrap_or(self.desired.stop_mode),
        };
        let mode = self.hold.filter(|_| self.is_held_off()).unwrap_or(requested);
        let grace = mode.grace(self.desired.spec.stop_timeout).into();
        self.shutdown = match next {
            VmPhase::Stopping => self.shutdown.or(Some(ShutdownTimer::start(now, grace))),
            VmPhase::Signalling => self.shutdown,
            _ => None,
        };
        self.clear_retry_if_settled();
    }

    fn enter(&mut self, next: VmPhase) {
        self.state = next;
        self.is_checking_drift &= !next.is_busy();
        if self.action.is_none() && !matches!(next, VmPhase::InAction | VmPhase::Unknown) {
            self.reverting_at = None;
        }
        if next.is_halted() {
            self.addresses = AddressTracker::default();
            self.health.restart();
        }
        if matches!(next, VmPhase::Absent | VmPhase::Migrated | VmPhase::Removed) {
            self.drift_message.clear();
        }
        if next == VmPhase::Removed {
            self.handover.handle_removed();
        }
        self.reported_state = reported_as(next, self.desired.target).unwrap_or(self.reported_state);
    }

    /// Clears the error and backoff once the VM is in its target state.
    fn clear_retry_if_settled(&mut self) {
        if self.is_settled() {
            self.retry = None;
            self.attempts = 0;
        }
    }

    fn handle_crash(&mut self, now: Duration, up_for: Duration) {
        if up_for >= STEADY_AFTER {
            self.crashes = 0;
        }
        let reason = format!("{}; restarting the VM", self.shutoff_reason.as_str());
        self.back_off(now, RetryKind::Crashed, None, reason);
    }

    fn back_off(&mut self, now: Duration, kind: RetryKind, step: Option<VmStep>, reason: String) {
        let (delays, count) = match kind {
            RetryKind::Failed => (FAILED_BACKOFF, &mut self.attempts),
            RetryKind::Waiting => (WAITING_BACKOFF, &mut self.attempts),
            RetryKind::Crashed => (CRASHED_BACKOFF, &mut self.crashes),
        };
        let until = Some(now + delays.next_delay(count));
        let reason = truncate_reason(reason);
        self.retry = Some(RetryState { kind, step, reason, missing_disks: Vec::new(), until });
    }

    fn task(&mut self, step: VmStep) -> VmTask {
        match step {
            VmStep::Prepare => VmTask::Prepare(Arc::clone(&self.desired)),
            VmStep::Define => {
                self.defining = self.desired.revision;
                VmTask::Define(Arc::clone(&self.desired))
            }
            VmStep::Pause => VmTask::Pause,
            VmStep::Start => VmTask::Start,
            VmStep::Shutdown => VmTask::Shutdown,
            VmStep::Destroy => VmTask::Destroy,
            VmStep::Remove => VmTask::Remove(Arc::clone(&self.desired)),
            VmStep::Migrate => VmTask::Migrate(Arc::clone(&self.desired)),
            VmStep::Confirm => VmTask::Confirm(Arc::clone(&self.desired)),
            VmStep::Resume => VmTask::Resume,
        }
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
