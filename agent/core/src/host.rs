//! The host reconciler, which runs one [`VmReconciler`] for each VM assigned to this host.
//!
//! The reconciler learns the states of libvirt domains only by polling, that is, by listing all
//! domains. libvirt's events can be late or reordered, so they merely trigger a poll.
//!
//! A task, such as starting a VM, can change a domain during a poll. The poll's result for a VM is
//! therefore ignored if the poll began before that VM's last task finished.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::backup::restore::ObservedRestore;
use novacron_protocol::host::HypervisorHealth;
use novacron_protocol::import::job::ObservedImport;
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::vm::rebuild::{ImageDownload, RebuildProgress};
use novacron_protocol::vm::{LocalOverride, StopMode, TargetState, VmState};
use novacron_protocol::wire::agent::HostReport;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm, ObservedVm};
use novacron_protocol::wire::site::SiteReport;
use novacron_protocol::{Digest, Generation, HostId, VmId};

use crate::desired::{
    Acceptance, DesiredRejection, JournalState, JournalUpdate, VmProgress, contains_vm, is_ordered,
    override_applies, validate_set,
};
use crate::site::{SiteMember, SiteOptions};
use crate::ups::UpsMonitor;
use crate::vm::transition::VmPhase;
use crate::vm::{DestinationReadiness, DomainInfo, TaskOutcome, VmReconciler, VmTask};

mod copies;
mod guests;
mod lease;
mod local_restore;
mod poll;
mod scheduled;
mod shutdown;
mod start_order;
mod strays;
mod sync;
mod takeover;
mod ups;

use poll::HypervisorPoller;
use shutdown::HostShutdown;
use start_order::StartSequence;
use strays::StrayDomains;
use sync::SentReplicas;
pub use sync::SyncJob;

/// I/O that the [`HostReconciler`] requests from its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostAction {
    /// Write this update durably to the agent's journal, then call
    /// [`HostReconciler::handle_persisted`]. Only one write runs at a time.
    WriteJournal(JournalUpdate),
    /// List all domains, then call [`HostReconciler::handle_observed`]. If the hypervisor is
    /// unreachable, call [`HostReconciler::handle_observe_failed`] instead. Only one `Observe`
    /// action runs at a time.
    Observe,
    /// Run `task`, then call [`HostReconciler::handle_task_done`]. At most one per VM is in flight.
    Perform { vm: VmId, task: VmTask },
    /// Try to cancel the running task of `vm`, which is either preparing the VM's disks or
    /// migrating the VM away. The caller must still report how the task ended.
    Abandon { vm: VmId },
}

/// The state machine of an agent, without I/O.
///
/// Feed it events through the `handle_*` methods. After each event, call [`Self::poll_action`]
/// until it returns `None`, and call [`Self::handle_timeout`] at the time given by
/// [`Self::poll_timeout`]. All times are on the agent's monotonic clock.
#[derive(Debug)]
pub struct HostReconciler {
    /// The VMs assigned to this host and their desired states, as saved in the journal.
    assigned: Arc<DesiredSet>,
    /// `assigned`, after the takeovers and rebuilds of which it does not know.
    desired: Arc<DesiredSet>,
    /// Newer VM assignments from the control plane. They replace `assigned` after they are written
    /// to the journal.
    incoming: Option<Arc<DesiredSet>>,
    vms: BTreeMap<VmId, ManagedVm>,
    /// Power states requested on this host (local overrides) that are already in the journal.
    overrides: BTreeMap<VmId, LocalOverride>,
    /// The journaled phases of rebuilds.
    rebuilds: BTreeMap<VmId, RebuildProgress>,
    downloads: Vec<ImageDownload>,
    /// Changes queued for the next journal write.
    unwritten: JournalUpdate,
    writing: Option<JournalUpdate>,
    poller: HypervisorPoller,
    start_sequence: StartSequence,
    shutdown: Option<HostShutdown>,
    ups: UpsMonitor,
    site: SiteMember,
    site_report: SiteReport,
    /// The value of `version` when the site was last told about the VMs.
    site_version: Option<u64>,
    /// The VMs of other hosts whose images and replicas this host has.
    stocked: BTreeSet<VmId>,
    sent_replicas: SentReplicas,
    strays: StrayDomains,
    /// Send time of the latest heartbeat that the leader acknowledged; initially the start time.
    last_contact: Duration,
    /// Earliest time at which a VM must stop unless the lease is renewed.
    lease_ends: Option<Duration>,
    /// Time until which reconciliation is suspended. Reconciliation resumes earlier if the control
    /// plane sends this host's current VM assignments.
    hold_until: Option<Duration>,
    health: HypervisorHealth,
    version: u64,
}

#[derive(Debug)]
struct ManagedVm {
    reconciler: VmReconciler,
    /// Hypervisor polls up to this sequence number are ignored for this VM. They began before the
    /// VM's latest task started or finished, so their results may be stale.
    last_task_poll: u64,
    restore: Option<Box<ObservedRestore>>,
    import: Option<Box<ObservedImport>>,
}

/// Why the agent rejected a power state request that was made directly on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OverrideRejection {
    #[error("this host has no such VM")]
    Unknown,
    #[error("the VM is being deleted")]
    Deleting,
    #[error(
        "the VM may be running on another host: this one has no lease. If the other hosts of the \
         site are off, run `novacron --local host confirm-down HOST` for each"
    )]
    NoLease,
    #[error("the VM's `on_disconnect` policy keeps it off until the control plane is reachable")]
    Disconnected,
}

impl OverrideRejection {
    fn of_obstacle(obstacle: StopMode) -> Self {
        if obstacle == StopMode::Force { Self::NoLease } else { Self::Disconnected }
    }
}

/// Hypervisor poll interval while a guest shuts down. It is short so that a lost libvirt event
/// barely delays the user's stop request.
const POLL_INTERVAL_STOPPING: Duration = Duration::from_secs(1);
/// How long a starting agent waits for the control plane to send this host's VM assignments. After
/// that, the agent uses the assignments saved in its journal. Even a distant control-plane member
/// responds within a second.
const STARTUP_HOLD: Duration = Duration::from_secs(5);

impl HostReconciler {
    /// Creates a reconciler from the journal. Its first action is to poll the hypervisor.
    pub fn new(now: Duration, journal: JournalState, options: SiteOptions) -> Self {
        let mut host = Self {
            assigned: Arc::default(),
            desired: Arc::default(),
            incoming: None,
            vms: BTreeMap::new(),
            overrides: journal.overrides,
            rebuilds: journal.rebuilds,
            downloads: Vec::new(),
            unwritten: JournalUpdate::default(),
            writing: None,
            poller: HypervisorPoller::new(now),
            start_sequence: StartSequence::new(&journal.desired),
            shutdown: None,
            ups: UpsMonitor::default(),
            site: SiteMember::new(now, options, journal.site),
            site_report: SiteReport::default(),
            site_version: None,
            stocked: BTreeSet::new(),
            sent_replicas: SentReplicas::default(),
            strays: StrayDomains::default(),
            last_contact: now,
            lease_ends: None,
            hold_until: None,
            health: HypervisorHealth::Ready,
            version: 0,
        };
        host.assign(Arc::new(journal.desired));
        host.apply_desired(&journal.counts, &journal.outcomes);
        host.vms.values_mut().for_each(|entry| entry.reconciler.set_may_have_arrived(true));
        host
    }

    /// Suspends reconciliation until the control plane sends this host's VM assignments, or a short
    /// timeout expires. The assignments saved in the journal may be stale: after an outage, those
    /// VMs may be running on other hosts.
    pub fn await_desired_set(&mut self, now: Duration) {
        if self.generation() > Generation(0) {
            self.hold_until = Some(now + STARTUP_HOLD);
        }
    }

    /// Suspends reconciliation because the host was removed from the cluster. Running VMs are left
    /// alone, and none is started.
    pub fn handle_removed(&mut self, now: Duration) {
        self.handle_now(now);
        self.hold_until = Some(Duration::MAX);
    }

    /// Handles a list of VM assignments from the control plane. The list takes effect after it is
    /// written to the journal.
    ///
    /// # Errors
    /// If `set` is older than the current list, has the same generation but different content, is
    /// not sorted by VM id, or lacks a VM that this host has taken over.
    pub fn handle_desired(
        &mut self,
        now: Duration,
        set: DesiredSet,
    ) -> Result<Acceptance, DesiredRejection> {
        self.handle_now(now);
        let current = Arc::clone(self.incoming.as_ref().unwrap_or(&self.assigned));
        if validate_set(&current, &set)? == Acceptance::Unchanged {
            self.hold_until = self.hold_until.filter(|_| self.incoming.is_some());
            return Ok(Acceptance::Unchanged);
        }
        self.check_takeovers(&set)?;
        if current.generation == Generation(0)
            && set.site.is_some()
            && set.vms.iter().any(|vm| vm.spec.ha.fails_over())
        {
            self.site.handle_unverified_vms(now);
        }
        // If reconciliation is suspended, keep it suspended until the new VM assignments are in the
        // journal. Otherwise the reconciler could act on the old assignments.
        self.hold_until = self.hold_until.map(|_| Duration::MAX);
        let set = Arc::new(set);
        let vms = &self.vms;
        let is_new = |vm: &&DesiredVm| !contains_vm(&current, vm.id) && !vms.contains_key(&vm.id);
        for vm in set.vms.iter().filter(is_new) {
            // The journal has no record of this VM: either the VM is new on this host, or the
            // journal was lost. Treat all restarts and one-time actions (such as a reset) requested
            // so far as done, so that they do not run again.
            self.unwritten.counts.entry(vm.id).or_insert_with(|| VmProgress::settled(vm));
        }
        self.unwritten.desired = Some(Arc::clone(&set));
        self.incoming = Some(set);
        Ok(Acceptance::Accepted)
    }

    /// Overrides the target state of `vm` locally. The override is reported to the control plane
    /// and lasts until the VM's revision changes.
    ///
    /// # Errors
    /// If the VM is unknown or being deleted, or would be kept off.
    pub fn handle_override(
        &mut self,
        now: Duration,
        vm: VmId,
        target: TargetState,
        stop_mode: StopMode,
    ) -> Result<(), OverrideRejection> {
        self.handle_now(now);
        let entry = self.vms.get_mut(&vm).ok_or(OverrideRejection::Unknown)?;
        let desired = entry.reconciler.desired();
        if desired.target == TargetState::Absent {
            return Err(OverrideRejection::Deleting);
        }
        if let Some(rejection) =
            entry.reconciler.start_obstacle().filter(|_| target != TargetState::Stopped)
        {
            return Err(OverrideRejection::of_obstacle(rejection));
        }
        let local_override = LocalOverride { target, stop_mode, revision: desired.revision };
        entry.reconciler.handle_override();
        self.unwritten.overrides.insert(vm, local_override);
        Ok(())
    }

    /// Checks that `vm` could be started again if it were stopped now.
    ///
    /// # Errors
    /// If the VM is unknown, or would be kept off.
    pub fn check_restart(&self, vm: VmId) -> Result<(), OverrideRejection> {
        let entry = self.vms.get(&vm).ok_or(OverrideRejection::Unknown)?;
        let obstacle = entry.reconciler.restart_obstacle();
        obstacle.map_or(Ok(()), |it| Err(OverrideRejection::of_obstacle(it)))
    }

    /// Handles the completion of the pending journal write ([`HostAction::WriteJournal`]).
    pub fn handle_persisted(&mut self, now: Duration) {
        self.handle_now(now);
        let Some(written) = self.writing.take() else { return };
        let mut has_changed = !written.overrides.is_empty() || !written.rebuilds.is_empty();
        self.rebuilds.extend(written.rebuilds);
        self.overrides.extend(written.overrides);
        let takeovers = self.site.takeovers().clone();
        self.site.handle_stored();
        has_changed |= takeovers != *self.site.takeovers();
        if let Some(desired) = written.desired {
            if self.incoming.as_ref().is_some_and(|set| set.generation == desired.generation) {
                self.incoming = None;
                self.hold_until = None;
            }
            self.assign(desired);
            has_changed = true;
        }
        if has_changed {
            self.apply_desired(&written.counts, &BTreeMap::new());
        }
        for (vm, counts) in written.counts {
            if let Some(entry) = self.vms.get_mut(&vm) {
                entry.reconciler.handle_progress_journaled(counts);
            }
        }
        for (vm, outcome) in written.outcomes {
            if let Some(entry) = self.vms.get_mut(&vm) {
                entry.reconciler.handle_outcome_journaled(outcome);
            }
        }
        self.review_strays();
        self.changed();
    }

    /// Handles the result of a hypervisor poll ([`HostAction::Observe`]). `domains` lists all
    /// domains, including those that NovaCron does not manage.
    pub fn handle_observed(&mut self, now: Duration, domains: &[DomainInfo]) {
        self.handle_now(now);
        self.poller.handle_success();
        self.health = HypervisorHealth::Ready;
        let mut seen: Vec<&DomainInfo> = domains.iter().collect();
        seen.sort_unstable_by_key(|domain| domain.id);
        let poll = self.poller.newest();
        for (id, entry) in self.vms.iter_mut().filter(|(_, entry)| entry.last_task_poll < poll) {
            let domain = seen.binary_search_by_key(id, |domain| domain.id).ok().map(|at| seen[at]);
            entry.reconciler.handle_domain_details(domain);
            entry.reconciler.handle_seen(now, domain.map(|domain| domain.state));
        }
        self.note_strays(domains);
        self.review_strays();
        self.changed();
    }

    /// Handles a failed poll ([`HostAction::Observe`]) by marking the hypervisor unreachable.
    pub fn handle_observe_failed(&mut self, now: Duration) {
        self.handle_hypervisor_lost(now);
        self.poller.handle_failure();
    }

    /// Marks the hypervisor unreachable. VMs are assumed to keep running, and no task starts until
    /// a poll succeeds.
    pub fn handle_hypervisor_lost(&mut self, now: Duration) {
        self.handle_now(now);
        self.health = HypervisorHealth::Unreachable;
        for entry in self.vms.values_mut() {
            entry.reconciler.handle_unreachable();
            entry.last_task_poll = self.poller.newest();
        }
        self.poller.request();
        self.changed();
    }

    /// Schedules a hypervisor poll in response to a libvirt domain event.
    pub fn handle_domain_event(&mut self, now: Duration, vm: VmId) {
        self.handle_now(now);
        if self.vms.contains_key(&vm) {
            self.poller.request();
        }
    }

    /// Begins a check of whether the libvirt definition of `vm` was edited outside NovaCron.
    /// Returns `false` if the VM cannot be checked now. Otherwise the caller performs the check and
    /// passes the result to [`Self::handle_drift_checked`].
    pub fn begin_drift_check(&mut self, vm: VmId) -> bool {
        self.vms.get_mut(&vm).is_some_and(|entry| entry.reconciler.begin_drift_check())
    }

    /// Handles the result of checking whether the libvirt definition of `vm` was edited outside
    /// NovaCron. `changes` names the parts that were edited since the agent defined the domain.
    pub fn handle_drift_checked(&mut self, now: Duration, vm: VmId, changes: &[String]) {
        self.handle_now(now);
        let Some(entry) = self.vms.get_mut(&vm) else { return };
        if entry.reconciler.handle_drift_checked(changes) {
            self.changed();
        }
    }

    /// Handles the result of a VM task that [`HostAction::Perform`] requested.
    pub fn handle_task_done(&mut self, now: Duration, vm: VmId, outcome: TaskOutcome) {
        self.handle_now(now);
        let Some(entry) = self.vms.get_mut(&vm) else { return };
        let unreachable = outcome == TaskOutcome::Unreachable;
        entry.reconciler.handle_outcome(now, outcome);
        entry.last_task_poll = self.poller.newest();
        if entry.reconciler.is_gone() {
            self.vms.remove(&vm);
        }
        if unreachable {
            self.handle_hypervisor_lost(now);
        }
        self.changed();
    }

    /// Handles the request of host `from` to migrate `vm` here, and returns whether this host is
    /// ready. Once ready, this host never withdraws from the migration on its own.
    pub fn handle_prepare_migration(
        &mut self,
        now: Duration,
        vm: VmId,
        from: HostId,
        attempt: u32,
    ) -> DestinationReadiness {
        self.handle_now(now);
        let Some(entry) = self.vms.get_mut(&vm) else { return DestinationReadiness::Unexpected };
        let was_on = entry.reconciler.state() == VmPhase::On;
        let readiness = entry.reconciler.handle_prepare_migration(from, attempt);
        // The request proves that the source still has the guest, so one that runs here is discarded.
        if was_on && entry.reconciler.state() != VmPhase::On {
            let copy = Arc::clone(entry.reconciler.desired());
            self.record_double_run(&copy, "was already running here when its migration began");
        }
        readiness
    }

    /// Handles the handover of `vm` from host `from`. Returns whether this host accepts ownership.
    pub fn handle_handover(&mut self, now: Duration, vm: VmId, from: HostId, attempt: u32) -> bool {
        self.handle_now(now);
        let Some(entry) = self.vms.get_mut(&vm) else { return false };
        entry.last_task_poll = self.poller.newest();
        let accepted = entry.reconciler.handle_handover(from, attempt);
        self.changed();
        accepted
    }

    /// Handles a new connection to a control-plane member. Tasks that failed temporarily, such as
    /// image downloads, are retried at once.
    pub fn handle_member_connected(&mut self, now: Duration) {
        self.handle_now(now);
        for entry in self.vms.values_mut() {
            entry.reconciler.retry_waiting();
        }
        self.changed();
    }

    /// Handles a change in the health of this host's networks. Failed starts are retried at once.
    pub fn handle_networks_changed(&mut self) {
        self.vms.values_mut().for_each(|entry| entry.reconciler.retry_start());
    }

    pub fn handle_timeout(&mut self, now: Duration) {
        self.handle_now(now);
        let mut due = false;
        for (vm, entry) in &mut self.vms {
            if entry.reconciler.poll_timeout().is_some_and(|at| at <= now) {
                entry.reconciler.handle_timeout(now);
                if let Some(target) = entry.reconciler.poll_override(now) {
                    let DesiredVm { stop_mode, revision, .. } = **entry.reconciler.desired();
                    self.unwritten
                        .overrides
                        .insert(*vm, LocalOverride { target, stop_mode, revision });
                }
                due = true;
            }
        }
        if due {
            self.changed();
        }
    }

    /// Returns the next action. Call it repeatedly until it returns `None`.
    pub fn poll_action(&mut self) -> Option<HostAction> {
        for (vm, entry) in &mut self.vms {
            if let Some(counts) = entry.reconciler.poll_progress() {
                self.unwritten.counts.insert(*vm, counts);
            }
            if let Some(outcome) = entry.reconciler.poll_migration_outcome() {
                self.unwritten.outcomes.insert(*vm, outcome);
            }
            // The control plane may have cancelled an order that is known only from the journal.
            if self.hold_until.is_none()
                && let Some(progress) = entry.reconciler.poll_rebuild(self.poller.now())
            {
                self.unwritten.rebuilds.insert(*vm, progress);
            }
        }
        self.step_site();
        if self.writing.is_none() {
            self.unwritten.site = self.site.poll_write();
        }
        if self.writing.is_none() && !self.unwritten.is_empty() {
            let change = std::mem::take(&mut self.unwritten);
            self.writing = Some(change.clone());
            return Some(HostAction::WriteJournal(change));
        }
        if self.health == HypervisorHealth::Ready {
            if let Some(action) = self.poll_vms() {
                return Some(action);
            }
            if self.vms.values().any(|entry| entry.reconciler.needs_poll()) {
                self.poller.request();
            }
        }
        self.poller.poll().then_some(HostAction::Observe)
    }

    pub fn poll_timeout(&self) -> Option<Duration> {
        let vms = self.vms.values().filter_map(|entry| entry.reconciler.poll_timeout()).min();
        let poll = self.poller.poll_timeout();
        let hold = self.hold_until.filter(|due| *due < Duration::MAX);
        let site = self.site.poll_timeout();
        [vms, poll, self.lease_ends, hold, site, self.start_sequence.poll_timeout()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the observed state of all VMs, or `None` before the first successful hypervisor
    /// poll.
    pub fn report(&self) -> Option<HostReport> {
        // The revision of a stray copy is another host's, and could be mistaken for one of this host.
        let listed = self.vms.iter().filter(|(vm, _)| !self.strays.removals.contains_key(*vm));
        let vms = listed.map(|(_, entry)| ObservedVm {
            restore: entry.restore.clone(),
            import: entry.import.clone(),
            next_image: self.next_image_download(entry.reconciler.desired()),
            ..entry.reconciler.observed()
        });
        let overrides = self.overrides.iter().map(|(vm, local_override)| (*vm, *local_override));
        self.poller.has_succeeded().then(|| HostReport {
            generation: self.desired.generation,
            vms: vms.collect(),
            overrides: overrides.collect(),
            site: self.site_report.clone(),
        })
    }

    /// Returns the VMs assigned to this host, and the last known state of each.
    ///
    /// Returns `None` before the first successful hypervisor poll, and while newer assignments are
    /// being written to the journal or a stray domain is being removed.
    pub fn resync_state(&self) -> Option<(&DesiredSet, Vec<VmState>)> {
        if !self.poller.has_succeeded()
            || self.incoming.is_some()
            || !self.strays.removals.is_empty()
        {
            return None;
        }
        let state = |vm: &DesiredVm| {
            self.vms.get(&vm.id).map_or(VmState::Absent, |entry| entry.reconciler.reported_state())
        };
        Some((&self.desired, self.desired.vms.iter().map(state).collect()))
    }

    /// Returns a counter that increases whenever [`Self::report`] may have changed.
    pub fn report_version(&self) -> u64 {
        self.version
    }

    /// Returns the version number of this host's VM assignments, as saved in the journal.
    pub fn generation(&self) -> Generation {
        self.desired.generation
    }

    pub fn hypervisor(&self) -> HypervisorHealth {
        self.health
    }

    /// Returns the VMs assigned to this host and their desired states, as saved in the journal.
    pub fn desired(&self) -> &DesiredSet {
        &self.desired
    }

    /// Iterates over all VMs with their reconciler states.
    pub fn vms(&self) -> impl Iterator<Item = (&DesiredVm, VmPhase)> {
        self.vms.values().map(|entry| (&**entry.reconciler.desired(), entry.reconciler.state()))
    }

    /// Returns the desired state of `vm` and the current phase of its reconciler.
    pub fn vm(&self, vm: VmId) -> Option<(&Arc<DesiredVm>, VmPhase)> {
        self.vms.get(&vm).map(|entry| (entry.reconciler.desired(), entry.reconciler.state()))
    }

    /// Returns the number of running VMs, as of the last contact with the hypervisor.
    pub fn running(&self) -> usize {
        let runs = |entry: &&ManagedVm| entry.reconciler.reported_state() == VmState::Running;
        self.vms.values().filter(runs).count()
    }

    /// Returns whether `vm` is known to be in its target state.
    pub fn is_settled(&self, vm: VmId) -> bool {
        self.vms.get(&vm).is_some_and(|entry| entry.reconciler.is_settled())
    }

    pub fn owns(&self, vm: VmId) -> bool {
        self.vms.contains_key(&vm)
    }

    /// Returns the running VMs whose IP addresses the caller should look up now.
    pub fn poll_address_lookups(&mut self, now: Duration) -> Vec<VmId> {
        let vms = self.vms.iter_mut();
        vms.filter_map(|(id, vm)| vm.reconciler.poll_address_lookup(now).then_some(*id)).collect()
    }

    /// Records the IP addresses that a lookup found for `vm`.
    pub fn handle_addresses(&mut self, vm: VmId, found: Vec<IpAddr>) {
        if self.vms.get_mut(&vm).is_some_and(|entry| entry.reconciler.handle_addresses(found)) {
            self.changed();
        }
    }

    /// Records which VMs wait for an image that the uplink may not carry now, for the next report.
    pub fn handle_held_downloads(&mut self, is_held: impl Fn(&DesiredVm) -> bool) {
        let vms = self.vms.values_mut().map(|entry| &mut entry.reconciler);
        if vms.fold(false, |has_changed, vm| vm.handle_held_download(&is_held) | has_changed) {
            self.changed();
        }
    }

    /// Records the progress of the VM's restore, for the next report.
    pub fn handle_restore(&mut self, vm: VmId, seen: Option<ObservedRestore>) {
        if let Some(entry) = self.vms.get_mut(&vm)
            && entry.restore.as_deref() != seen.as_ref()
        {
            entry.restore = seen.map(Box::new);
            self.changed();
        }
    }

    /// Records the progress of the VM's import, for the next report.
    pub fn handle_import(&mut self, vm: VmId, seen: Option<ObservedImport>) {
        if let Some(entry) = self.vms.get_mut(&vm)
            && entry.import.as_deref() != seen.as_ref()
        {
            entry.import = seen.map(Box::new);
            self.changed();
        }
    }

    /// Returns the power state that was requested for `vm` directly on this host, if that request
    /// still overrides the control plane's.
    pub fn local_override(&self, vm: VmId) -> Option<LocalOverride> {
        self.overrides.get(&vm).copied()
    }

    /// Iterates over the desired and observed state of every VM.
    pub fn observed(&self) -> impl Iterator<Item = (&DesiredVm, ObservedVm)> {
        let all = self.vms.values();
        all.map(|entry| (&**entry.reconciler.desired(), entry.reconciler.observed()))
    }

    /// Returns the digests of all image files that this host's VMs need. This includes newly
    /// assigned VMs that are not in the journal yet.
    pub fn files_in_use(&self) -> Vec<Digest> {
        let entry = self.vms.values().map(|entry| &**entry.reconciler.desired());
        let incoming = self.incoming.iter().flat_map(|set| &set.vms);
        let mut digests: Vec<Digest> = entry
            .chain(incoming)
            .chain(&self.desired.standby)
            .filter(|vm| vm.target != TargetState::Absent)
            .flat_map(DesiredVm::wanted_images)
            .flat_map(|boot| boot.files.iter().map(|file| file.digest))
            .collect();
        digests.sort_unstable();
        digests.dedup();
        digests
    }

    /// Adopts a desired set that is in the journal.
    fn assign(&mut self, assigned: Arc<DesiredSet>) {
        self.site.handle_assigned(Arc::clone(&assigned));
        self.rebuilds.retain(|vm, progress| is_ordered(&assigned, *vm, progress));
        self.assigned = assigned;
    }

    /// Passes each VM's desired state to that VM's reconciler.
    fn apply_desired(
        &mut self,
        counts: &BTreeMap<VmId, VmProgress>,
        outcomes: &BTreeMap<VmId, MigrationOutcome>,
    ) {
        let desired = self.follow_takeovers();
        self.report_double_runs(&desired);
        for (id, entry) in &mut self.vms {
            if !contains_vm(&desired, *id) {
                entry.reconciler.handle_unlisted();
                self.strays.last_stale_poll = self.poller.newest();
            }
        }
        self.overrides.retain(|vm, local_override| override_applies(&desired, *vm, local_override));
        for vm in &desired.vms {
            let counts = counts.get(&vm.id).copied().unwrap_or_else(|| VmProgress::settled(vm));
            let outcome = outcomes.get(&vm.id).cloned();
            let mut vm = vm.clone();
            // A VM that another host has taken over keeps its revision.
            if let Some(local_override) =
                self.overrides.get(&vm.id).filter(|_| vm.target != TargetState::Absent)
            {
                (vm.target, vm.stop_mode) = (local_override.target, local_override.stop_mode);
            }
            let vm = Arc::new(vm);
            match self.vms.get_mut(&vm.id) {
                Some(entry) => entry.reconciler.handle_desired(vm),
                None => {
                    self.strays.forget(vm.id);
                    let last_task_poll = self.poller.newest();
                    let mut reconciler = VmReconciler::new(vm, counts, outcome);
                    if self.shutdown.is_some() {
                        reconciler.handle_host_shutdown();
                    }
                    let entry =
                        ManagedVm { last_task_poll, restore: None, import: None, reconciler };
                    self.vms.insert(entry.reconciler.desired().id, entry);
                }
            }
        }
        self.vms.retain(|_, entry| !entry.reconciler.is_gone());
        self.desired = desired;
        self.review_leases();
        self.changed();
    }

    fn handle_now(&mut self, now: Duration) {
        self.poller.handle_now(now);
        self.start_sequence.expire(now);
        self.hold_until = self.hold_until.filter(|due| *due > self.poller.now());
        if self.lease_ends.is_some_and(|end| end <= self.poller.now()) {
            self.review_leases();
        }
    }

    fn poll_vms(&mut self) -> Option<HostAction> {
        let vms = &self.vms;
        let turn = self
            .start_sequence
            .advance(self.poller.now(), |vm| vms.get(&vm).map(|entry| &entry.reconciler));
        for (vm, entry) in &mut self.vms {
            if entry.reconciler.poll_abandon() {
                return Some(HostAction::Abandon { vm: *vm });
            }
            // While reconciliation is suspended, skip all VMs except those that must be stopped
            // because the control plane has been unreachable for too long, or the host shuts down.
            if self.hold_until.is_some() && !entry.reconciler.is_held() && self.shutdown.is_none() {
                continue;
            }
            if entry.reconciler.state().is_halted() && self.start_sequence.must_wait(*vm, turn) {
                continue;
            }
            if let Some(task) = entry.reconciler.poll_task() {
                entry.last_task_poll = self.poller.newest();
                self.version += 1;
                return Some(HostAction::Perform { vm: *vm, task });
            }
        }
        if self.is_stopping() {
            self.poller.request_within(POLL_INTERVAL_STOPPING);
        }
        None
    }

    fn is_stopping(&self) -> bool {
        self.vms.values().any(|entry| entry.reconciler.state() == VmPhase::Stopping)
    }

    fn changed(&mut self) {
        self.version += 1;
    }
}

#[cfg(test)]
mod tests;
