//! Connects the VMs of a host to its [site](crate::site): enforces the lease, and follows takeovers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::power::BmcAccess;
use novacron_protocol::site::register::{Ownership, TakeoverCause, VoterId};
use novacron_protocol::vm::{DiskOrigin, DiskRetention, OnDisconnect, StopMode, TargetState};
use novacron_protocol::wire::agent::METERED_HEARTBEAT_INTERVAL;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::wire::site::{EventNumber, SiteEventKind, SiteMessage, SiteReport};
use novacron_protocol::{Generation, HostId, Timestamp, VmId};

use super::{HostReconciler, SentReplicas, takeover};
use crate::desired::{DesiredRejection, contains_vm};
use crate::site::{ClaimObstacle, HeldLease, LocalVms, SiteMember, TakeoverRejection, assigned_vm};
use crate::vm::Retraction;
use crate::vm::transition::VmPhase;

impl HostReconciler {
    /// Handles the leader's answer to the heartbeat that was sent at time `sent`. `stored` is the
    /// last of this host's events that the cluster has stored.
    pub fn handle_acknowledged(&mut self, now: Duration, sent: Duration, stored: EventNumber) {
        self.last_contact = self.last_contact.max(sent);
        self.site.handle_acknowledged(now, stored);
        self.handle_now(now);
        self.review_leases();
    }

    /// Handles a message from the authenticated node `from`. Returns `false` if it is refused,
    /// because the sender is not of this site or the message is not for this process.
    pub fn handle_site_message(
        &mut self,
        now: Duration,
        from: VoterId,
        message: SiteMessage,
    ) -> bool {
        self.handle_now(now);
        let lease = self.site.lease();
        let is_accepted = self.site.handle_message(now, from, message);
        if self.site.lease() != lease {
            self.review_leases();
        }
        is_accepted
    }

    /// Handles the control plane's request to move the remaining VMs of `host` itself.
    pub fn handle_release(&mut self, host: HostId, generation: Generation) {
        self.site.handle_release(host, generation);
    }

    /// Returns the next message for another voter. [`Self::lease`] must be enforced by then.
    pub fn poll_site_message(&mut self) -> Option<(VoterId, SiteMessage)> {
        self.site.poll_message()
    }

    /// Sets the VMs of other hosts for which this host has the images and, if they need one, a
    /// complete replica.
    pub fn handle_stocked(&mut self, vms: BTreeSet<VmId>) {
        if vms != self.stocked {
            (self.stocked, self.site_version) = (vms, None);
        }
    }

    /// Sets whether the fencer runs. Without it, the host takes no lease that could expire.
    pub fn handle_fencer(&mut self, is_running: bool) {
        self.site.handle_fencer(is_running);
    }

    /// Sets the wall-clock time, with which takeovers and events are labelled.
    pub fn handle_wall_clock(&mut self, now: Duration, wall_clock: Timestamp) {
        self.site.handle_wall_clock(now, wall_clock);
    }

    /// Takes over from `peer`, which is known to be off, without a vote. Returns the VMs that this
    /// host will start.
    ///
    /// # Errors
    /// If `peer` is not of this site, or answers.
    pub fn take_over(
        &mut self,
        now: Duration,
        peer: HostId,
        cause: TakeoverCause,
    ) -> Result<Vec<VmId>, TakeoverRejection> {
        self.handle_now(now);
        self.step_site();
        self.site.take_over(now, peer, cause)
    }

    /// Checks that [`Self::take_over`] from `peer` would start `vm`.
    ///
    /// # Errors
    /// With the reason why it would not.
    pub fn check_takeover(&self, peer: HostId, vm: VmId) -> Result<(), ClaimObstacle> {
        self.site.check_takeover(peer, vm)
    }

    /// Whether a person, its BMC or the control plane has confirmed that `peer` is off.
    pub fn is_confirmed_down(&self, peer: HostId) -> bool {
        self.site.is_confirmed_down(peer)
    }

    /// Lists the silent peers whose VMs can fail over only if their BMC says that they are off.
    pub fn bmcs_to_ask(&self, now: Duration) -> Vec<(HostId, BmcAccess)> {
        // The peer has probably shut down for the same outage, a moment before this host.
        if self.ups.is_on_battery() { Vec::new() } else { self.site.bmcs_to_ask(now) }
    }

    /// Returns the peer whose BMC is due for a probe, which checks that the BMC works.
    pub fn bmc_to_probe(&self, now: Duration) -> Option<(HostId, BmcAccess)> {
        self.site.bmc_to_probe(now)
    }

    /// Notes for the control plane whether a probe with `access` got a reading.
    pub fn handle_bmc_probe(&mut self, now: Duration, access: BmcAccess, has_answered: bool) {
        self.site.handle_bmc_probe(now, access, has_answered);
    }

    /// Handles the answer "off" of the BMC of `peer`. `asked_at` is a time before the question was
    /// sent. Returns the VMs that this host will start.
    pub fn handle_peer_off(
        &mut self,
        now: Duration,
        peer: HostId,
        asked_at: Duration,
    ) -> Vec<VmId> {
        self.handle_now(now);
        self.step_site();
        self.site.handle_peer_off(now, peer, asked_at)
    }

    /// Whether `peer` answers this host's requests for a lease.
    pub fn is_answering(&self, now: Duration, peer: HostId) -> bool {
        self.site.is_answering(now, peer)
    }

    /// Whether this host asks its peers for a lease, and so knows which of them answer.
    pub fn asks_peers(&self) -> bool {
        self.site.asks_peers()
    }

    /// Iterates over the VMs that this host has taken over, until the control plane confirms that.
    pub fn unconfirmed_takeovers(&self) -> impl Iterator<Item = VmId> {
        self.site.taken_vms().map(|(vm, _)| vm)
    }

    /// Keeps a record of a request that was made on this host, for the cluster's audit log.
    pub fn record_request(&mut self, now: Duration, vm: Option<VmId>, message: &str) {
        self.site.record_event(now, SiteEventKind::LocalRequest, vm, message);
    }

    /// Keeps a record that `vm` got the disks of a backup that the control plane did not choose.
    pub fn record_restore(&mut self, now: Duration, vm: VmId, message: &str) {
        self.site.record_event(now, SiteEventKind::Restored, Some(vm), message);
    }

    /// Prepares the site for the exit of the agent. If the host `stays_up`, it asks for a lease of
    /// two minutes.
    pub fn begin_stop(&mut self, stays_up: bool) {
        self.site.begin_stop(stays_up);
    }

    /// Whether the preparations of [`Self::begin_stop`] are complete.
    pub fn is_ready_to_stop(&self, now: Duration) -> bool {
        self.site.is_ready_to_stop(now)
    }

    /// The lease under which the [`Self::protected`] VMs may run.
    pub fn lease(&self) -> HeldLease {
        self.site.held_lease()
    }

    /// This host's view of its site, as of the last call to [`Self::poll_action`].
    pub fn site_report(&self) -> &SiteReport {
        &self.site_report
    }

    /// Iterates over the VMs that may run only while this host holds a lease.
    pub fn protected(&self) -> impl Iterator<Item = &DesiredVm> {
        let all = self.vms.values().map(|entry| &**entry.reconciler.desired());
        all.filter(|vm| {
            needs_lease(&self.desired, &self.site, vm) && !self.desired.is_fenced_by_storage(vm)
        })
    }

    /// Whether this host should notice a lost control plane soon, because a VM must then stop or
    /// the control plane may be its witness.
    pub fn depends_on_contact(&self) -> bool {
        let mut vms = self.vms.values().map(|entry| entry.reconciler.desired());
        !self.desired.standby.is_empty()
            || vms.any(|vm| vm.spec.needs_lease() || vm.spec.on_disconnect != OnDisconnect::Keep)
    }

    /// Whether the site is metered, and no VM would stop because of the rare heartbeats there.
    pub fn saves_traffic(&self) -> bool {
        let mut policies =
            self.vms.values().map(|entry| entry.reconciler.desired().spec.on_disconnect);
        let stops_soon = |policy| matches!(policy, OnDisconnect::StopAfter(delay) if Duration::from(delay) < 4 * METERED_HEARTBEAT_INTERVAL);
        self.desired.site.as_ref().is_some_and(|site| site.is_metered) && !policies.any(stops_soon)
    }

    /// Sets the time from one heartbeat to the next. The witness counts as gone if it has not
    /// answered shortly after that.
    pub fn set_heartbeat_period(&mut self, period: Duration) {
        self.site.set_heartbeat_period(period);
    }

    /// Lets the site make the decisions that are due.
    pub(super) fn step_site(&mut self) {
        let now = self.poller.now();
        if self.site_version != Some(self.version) {
            self.note_ready_disks();
            self.review_sync_replicas();
            self.site.handle_vms(self.local_vms());
        }
        if self.site.is_due(now) {
            self.site.step(now);
            self.review_leases();
            let report = self.site.report(now);
            self.version += u64::from(report != self.site_report);
            self.site_report = report;
        }
        self.site_version = Some(self.version);
    }

    /// Refuses a set with which this host would lose track of a VM that it has taken over. The
    /// control plane sends another once it has heard of the takeover.
    pub(super) fn check_takeovers(&self, set: &DesiredSet) -> Result<(), DesiredRejection> {
        let is_dropped = |(id, taken): &(VmId, &Ownership)| {
            let is_kept = |vm: &DesiredVm| match vm.epoch < taken.epoch {
                true => takeover::may_follow(vm),
                false => contains_vm(set, *id),
            };
            assigned_vm(&self.assigned, *id).is_some_and(takeover::may_follow)
                && !assigned_vm(set, *id).is_some_and(is_kept)
        };
        let dropped = self.site.taken_vms().find(is_dropped);
        dropped.map_or(Ok(()), |(vm, _)| Err(DesiredRejection::UnawareOfTakeover(vm)))
    }

    /// Returns the desired set after the takeovers and rebuilds that are in the journal, with the
    /// removals of stray domains.
    pub(super) fn follow_takeovers(&mut self) -> Arc<DesiredSet> {
        let (assigned, takeovers) = (&self.assigned, self.site.takeovers());
        let is_unchanged =
            takeovers.is_empty() && self.strays.removals.is_empty() && self.rebuilds.is_empty();
        if is_unchanged && assigned.standby.is_empty() && self.desired.local_changes == 0 {
            return Arc::clone(assigned);
        }
        let mut set = takeover::apply(assigned, self.site.host(), takeovers);
        self.strays.add_removals(&mut set);
        self.apply_rebuilds(&mut set);
        if set.generation == self.desired.generation {
            set.local_changes = self.desired.local_changes + 1;
        }
        for vm in set.vms.iter().filter(|vm| takeovers.contains_key(&vm.id)) {
            if self.vm(vm.id).is_none_or(|(before, _)| before.target == TargetState::Absent) {
                self.start_sequence.extend([vm]);
            }
        }
        Arc::new(set)
    }

    /// Records an event for each guest that still runs here although, by `next`, another host has
    /// taken it over. The news may come from that host or from the control plane.
    pub(super) fn report_double_runs(&mut self, next: &DesiredSet) {
        for vm in next.vms.iter().filter(|vm| vm.target == TargetState::Absent) {
            let Some(entry) = self.vms.get(&vm.id) else { continue };
            let (before, phase) = (entry.reconciler.desired(), entry.reconciler.state());
            let is_lost = before.target != TargetState::Absent && before.epoch < vm.epoch;
            let is_by_hand = match self.site.takeovers().get(&vm.id).and_then(|it| it.takeover) {
                Some((_, cause)) => cause != TakeoverCause::Vote,
                // The control plane does not name the cause. Before a vote, the lease ends or the
                // storage fences the guest.
                None => {
                    vm.retention == DiskRetention::All
                        && !entry.reconciler.is_held()
                        && !self.desired.is_fenced_by_storage(before)
                }
            };
            if is_lost && is_by_hand && phase.is_up() {
                self.record_double_run(
                    vm,
                    "was taken over by hand while it was still running here",
                );
            }
        }
    }

    /// Records that this host sets its running copy of `vm` aside. `finding` follows the VM's name.
    pub(super) fn record_double_run(&mut self, vm: &DesiredVm, finding: &str) {
        let message = format!(
            "VM {} {finding}; this copy is forced off, and its disks are kept in the trash",
            vm.name
        );
        self.site.record_event(self.poller.now(), SiteEventKind::RanTwice, Some(vm.id), &message);
    }

    /// Holds off each VM that is past its deadline for running without a lease or without the
    /// control plane. The earliest remaining deadline is stored in `lease_ends`.
    pub(super) fn review_leases(&mut self) {
        let (now, lease) = (self.poller.now(), self.site.lease());
        let (mut ends, mut fenced) = (None, Vec::new());
        self.review_sync_replicas();
        for entry in self.vms.values_mut() {
            let (vm, phase) = (Arc::clone(entry.reconciler.desired()), entry.reconciler.state());
            let by_lease = needs_lease(&self.desired, &self.site, &vm)
                .then_some((lease.stop_at(), StopMode::Force));
            let by_contact = match vm.spec.on_disconnect {
                OnDisconnect::StopAfter(delay) if !self.desired.disarmed => {
                    Some((self.last_contact + Duration::from(delay), StopMode::Graceful))
                }
                _ => None,
            };
            let deadlines = by_lease.into_iter().chain(by_contact);
            let expired = deadlines.clone().find(|(at, _)| *at <= now).map(|(_, mode)| mode);
            let ahead = deadlines.map(|(at, _)| at).filter(|at| *at > now && *at < Duration::MAX);
            ends = ahead.chain(ends).min();

            let was_held = entry.reconciler.is_held();
            let mut has_changed =
                entry.reconciler.handle_deadline(expired, self.desired.is_fenced_by_storage(&vm));
            if phase.is_up()
                && !was_held
                && entry.reconciler.is_held()
                && expired == Some(StopMode::Force)
            {
                fenced.push(vm.name.to_string());
            }
            let may_be_taken = vm.failover.is_some()
                || (vm.spec.ha.fails_over() && self.site.has_unverified_vms());
            let awaits_standby = may_be_taken && !self.site.is_confirmed();
            let is_obsolete =
                |offered| !may_be_claimed(&vm, &self.sent_replicas) || offered < released_at(&vm);
            let awaits_retraction =
                self.site.oldest_offer(vm.id, vm.epoch).is_some_and(is_obsolete);
            let retraction = match awaits_retraction {
                true if self.site.has_unanswered_offers(now) => Retraction::Stalled,
                true => Retraction::Pending,
                false => Retraction::Done,
            };
            has_changed |= entry.reconciler.handle_site(awaits_standby, retraction);
            self.version += u64::from(has_changed);
        }
        self.lease_ends = ends;
        if !fenced.is_empty() {
            let message = format!("lost its lease and forced off {}", fenced.join(", "));
            self.site.record_event(now, SiteEventKind::LeaseLost, None, &message);
        }
    }

    fn note_ready_disks(&mut self) {
        // An agent defines a domain only after it has made the disks.
        let has_domain =
            |phase: VmPhase| phase.is_up() || matches!(phase, VmPhase::Defined | VmPhase::Off);
        let waiting = self.site.taken_vms().filter(|(id, taken)| {
            let is_ready =
                |(vm, phase): (&Arc<DesiredVm>, _)| vm.epoch == taken.epoch && has_domain(phase);
            !taken.has_disks && self.vm(*id).is_some_and(is_ready)
        });
        for (vm, epoch) in Vec::from_iter(waiting.map(|(id, taken)| (id, taken.epoch))) {
            self.site.handle_disks_ready(vm, epoch);
        }
    }

    fn local_vms(&self) -> LocalVms {
        let (host, mut local) = (self.site.host(), LocalVms::default());
        let ownership = |vm: &DesiredVm, host, standby| {
            let taken = self.site.takeovers().get(&vm.id).filter(|it| it.epoch == vm.epoch);
            let known = taken.copied().unwrap_or(Ownership {
                epoch: vm.epoch,
                host,
                standby,
                has_disks: true,
                takeover: None,
                released_at: Timestamp::ZERO,
            });
            Ownership { released_at: released_at(vm), ..known }
        };
        for (vm, _) in self.vms().filter(|(vm, _)| vm.target != TargetState::Absent) {
            local.needs_voters |= vm.spec.needs_lease();
            if let Some(plan) = &vm.failover {
                local.owned.insert(
                    vm.id,
                    (ownership(vm, host, plan.partner), may_be_claimed(vm, &self.sent_replicas)),
                );
            }
        }
        local.is_starting =
            self.vms().any(|(vm, phase)| phase == VmPhase::Starting && vm.spec.needs_lease());
        let can_start =
            self.poller.has_succeeded() && self.incoming.is_none() && self.shutdown.is_none();
        for (vm, plan) in
            self.desired.standby.iter().filter_map(|vm| Some((vm, vm.failover.as_ref()?)))
        {
            // An earlier copy must be in the trash first.
            let is_clear = self.vm(vm.id).is_none_or(|(_, phase)| phase == VmPhase::Removed);
            let is_ready = can_start
                && is_clear
                && self.stocked.contains(&vm.id)
                && plan.is_armed
                && vm.target == TargetState::Running;
            local.synchronous.extend(vm.spec.is_synchronous().then_some(vm.id));
            local.standby.insert(vm.id, (ownership(vm, plan.partner, host), is_ready));
        }
        local.needs_voters |= !local.standby.is_empty();
        // As its own only voter, the host keeps its VMs while it is off.
        local.needs_voters &= !self.is_losing_power();
        local
    }
}

/// Whether `vm` may start only with a lease. Its standby host may not know yet that this has changed.
fn needs_lease(set: &DesiredSet, site: &SiteMember, vm: &DesiredVm) -> bool {
    (vm.spec.needs_lease() && !set.disarmed) || site.is_offered(vm.id, vm.epoch)
}

fn released_at(vm: &DesiredVm) -> Timestamp {
    vm.failover.as_ref().map_or(Timestamp::ZERO, |plan| plan.released_at)
}

/// Whether the standby host of `vm` may take it over if this host is lost now.
fn may_be_claimed(vm: &DesiredVm, sent: &SentReplicas) -> bool {
    vm.failover.as_ref().is_some_and(|plan| plan.is_armed && sent.allow_failover(vm, plan.partner))
        && vm.target == TargetState::Running
        && vm.origin == DiskOrigin::Image
        && vm.migration_role.is_resident()
        && vm.disk_move.is_none()
        && vm.rebuild.is_none()
}
