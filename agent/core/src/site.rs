//! A host's part in its site: it holds a lease, votes on the leases of its peers, and takes over
//! their VMs. The control plane is needed only as a witness, and only when a host is lost.
//!
//! [`consensus`] makes any proposal safe. The other modules decide what to propose:
//!
//! - `holder`: a host keeps as its voters the peers that answer. Where their number would be even,
//!   it adds the witness. Without enough of either it becomes its own only voter, which no one can
//!   revoke. That is how two hosts agree to run on while the uplink is down.
//! - `standby`: a host has the lease of a silent peer revoked, and claims the VMs that the peer has
//!   offered to it.
//! - `bmc`: where that lease cannot be revoked, the peer's BMC may say that it is off.

mod bmc;
pub mod consensus;
mod contact;
mod holder;
mod offers;
#[cfg(test)]
mod refusal_tests;
mod standby;
mod state;
#[cfg(test)]
pub(crate) mod testing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bmc::BmcProbe;
use consensus::LeaseConsensus;
use contact::{Contact, Deadlines, VoterAnswer};
use novacron_protocol::limits::{SITE_EVENTS_PER_REPORT_MAX, TEXT_LEN_MAX};
use novacron_protocol::site::lease::{HostLease, renewal_interval, voter_timeout};
use novacron_protocol::site::register::{
    LeaseRecord, LeaseStatus, Ownership, Proposal, RecordVersion, Voter, VoterId,
};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::wire::site::{
    DesiredSite, EventNumber, LeaseReport, Renewal, RenewalReply, SiteEvent, SiteEventKind,
    SiteMessage, SiteReport,
};
use novacron_protocol::{Generation, HostId, Millis, Timestamp, VmId};
pub use standby::{ClaimObstacle, TakeoverRejection};
pub use state::{SiteNotes, SiteState};

/// Number of events that a host keeps for the control plane. Beyond it, the oldest are dropped.
const EVENTS_MAX: usize = 2_000;

/// The facts about a host and its agent process that its part in the site depends on.
#[derive(Debug, Clone, Copy)]
pub struct SiteOptions {
    pub host: HostId,
    /// A random number, new for each process.
    pub run: u64,
    /// The wall-clock time at the start. It only labels records and events.
    pub wall_clock: Timestamp,
    /// What the previous process held, if the host has not rebooted since.
    pub inherited: HeldLease,
    /// The shortest lease that this host can enforce.
    pub lease_min: Millis,
    pub heartbeat_interval: Duration,
    /// Time by which the host currently stretches that interval.
    pub heartbeat_slack: Duration,
}

impl SiteOptions {
    /// Returns the options of a host that has just booted, with the default configuration.
    pub fn new(host: HostId, run: u64, wall_clock: Timestamp) -> Self {
        let (inherited, heartbeat_interval) = (HeldLease::default(), Duration::from_secs(1));
        Self {
            host,
            run,
            wall_clock,
            inherited,
            lease_min: Millis::ZERO,
            heartbeat_interval,
            heartbeat_slack: Duration::ZERO,
        }
    }
}

/// A lease, as it passes from one agent process to the next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct HeldLease {
    pub lease: HostLease,
    /// Whether the host has ruled out, since it booted, that its VMs were taken over by hand.
    pub is_confirmed: bool,
}

/// The host's VMs, as far as its site is concerned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LocalVms {
    /// Whether the host has a VM that needs a lease, or is a standby host.
    pub(crate) needs_voters: bool,
    /// Whether the hypervisor is starting a VM that needs a lease.
    pub(crate) is_starting: bool,
    /// This host's VMs that have a standby host, each with whether that may take it over now.
    pub(crate) owned: BTreeMap<VmId, (Ownership, bool)>,
    /// The VMs of which this host is the standby host, each with whether it could start it now.
    pub(crate) standby: BTreeMap<VmId, (Ownership, bool)>,
    /// Those of `standby` whose replica is synchronous.
    pub(crate) synchronous: BTreeSet<VmId>,
}

/// The state machine of a host in its site. All times are on the host's monotonic clock.
#[derive(Debug)]
pub(crate) struct SiteMember {
    options: SiteOptions,
    started_at: Duration,
    /// A monotonic time, and the wall-clock time then.
    wall_clock: (Duration, Timestamp),
    /// The desired set as the control plane sent it.
    assigned: Arc<DesiredSet>,
    vms: LocalVms,
    /// The synchronous replicas that are intact, each with the time at which it was last seen connected.
    intact_replicas: BTreeMap<VmId, Option<Duration>>,
    consensus: LeaseConsensus,
    notes: SiteNotes,
    /// The journal's content, and the write in progress.
    stored: Arc<SiteState>,
    storing: Option<Arc<SiteState>>,
    /// Whether the state may differ from the last one given to the journal.
    is_dirty: bool,
    answers: BTreeMap<VoterId, VoterAnswer>,
    /// When each peer last asked for a lease.
    asked_at: BTreeMap<HostId, Duration>,
    /// The version of each peer's record, by its latest request for a lease.
    announced: BTreeMap<HostId, RecordVersion>,
    /// When each peer last sent any message.
    heard_at: BTreeMap<HostId, Duration>,
    is_confirmed: bool,
    /// Whether the peer is known to wait for this host after a boot. See the module `bmc`.
    is_awaited: bool,
    bmc_probe: Option<BmcProbe>,
    /// When this process learned of [`SiteNotes::has_unverified_vms`].
    unverified_since: Duration,
    /// When the control plane first answered while the desired set lacked the VM of each takeover.
    unlisted_since: BTreeMap<VmId, Duration>,
    is_fencer_running: bool,
    /// Set once the agent is about to exit, to whether the host stays up.
    stopping: Option<bool>,
    /// The control plane's pending requests to release the VMs of revoked hosts.
    releases: BTreeMap<HostId, Generation>,
    /// The last request that was sent for each open round.
    requests: BTreeMap<HostId, Proposal>,
    /// The earliest time for the next round on each host's register.
    retry_at: BTreeMap<HostId, Duration>,
    /// Until this time, a silent voter may only seem so because this process was paused.
    patient_until: Duration,
    next_renewal: Duration,
    next_step: Duration,
    /// Messages that wait for the next write to the journal, for the one in progress, and for
    /// nothing.
    outboxes: [VecDeque<(VoterId, SiteMessage)>; 3],
}

impl SiteMember {
    pub(crate) fn new(now: Duration, options: SiteOptions, stored: Arc<SiteState>) -> Self {
        let (options, mut notes) =
            (SiteOptions { run: options.run.max(1), ..options }, stored.notes.clone());
        if notes.installation == 0 {
            notes.installation = options.run;
        }
        let (identity, registers) = ((options.host, notes.installation), stored.registers.clone());
        let lease = options.inherited.lease;
        // The previous process may have ended before its confirmation was in the journal.
        let is_confirmed = options.inherited.is_confirmed && !notes.has_unverified_vms;
        Self {
            options,
            started_at: now,
            wall_clock: (now, options.wall_clock),
            assigned: Arc::default(),
            vms: LocalVms::default(),
            intact_replicas: BTreeMap::new(),
            consensus: LeaseConsensus::new(now, identity, options.run, registers, lease),
            notes,
            stored,
            storing: None,
            is_dirty: false,
            answers: BTreeMap::new(),
            asked_at: BTreeMap::new(),
            announced: BTreeMap::new(),
            heard_at: BTreeMap::new(),
            is_confirmed,
            is_awaited: false,
            bmc_probe: None,
            unverified_since: now,
            unlisted_since: BTreeMap::new(),
            is_fencer_running: true,
            stopping: None,
            releases: BTreeMap::new(),
            requests: BTreeMap::new(),
            retry_at: BTreeMap::new(),
            patient_until: now,
            next_renewal: now,
            next_step: now,
            outboxes: Default::default(),
        }
    }

    pub(crate) fn host(&self) -> HostId {
        self.options.host
    }

    /// The takeovers that are in the journal.
    pub(crate) fn takeovers(&self) -> &BTreeMap<VmId, Ownership> {
        &self.stored.notes.takeovers
    }

    /// The VMs that this host has taken over, also if that is not in the journal yet.
    pub(crate) fn taken_vms(&self) -> impl Iterator<Item = (VmId, &Ownership)> {
        let all = self.notes.takeovers.iter().map(|(vm, takeover)| (*vm, takeover));
        all.filter(|(_, takeover)| takeover.host == self.options.host)
    }

    /// Follows a desired set that is in the journal.
    pub(crate) fn handle_assigned(&mut self, assigned: Arc<DesiredSet>) {
        self.assigned = assigned;
        self.keep_untold_takeovers();
        self.keep_fences();
        let (assigned, host) = (&self.assigned, self.options.host);
        let before = (self.notes.takeovers.len(), self.consensus.registers().len());
        self.notes.takeovers.retain(|vm, takeover| match assigned_vm(assigned, *vm) {
            Some(known) => known.epoch < takeover.epoch,
            // The control plane may yet learn of an earlier takeover, and give this host the VM.
            None => takeover.host != host,
        });
        if let Some(site) = &assigned.site {
            self.consensus.retain(|other| other == host || site.knows(other));
        }
        self.is_dirty |= before != (self.notes.takeovers.len(), self.consensus.registers().len());
        // A claim may be decided before the plan that it needs arrives.
        let records = self.consensus.registers().values().map(|register| &register.record);
        let entries = Vec::from_iter(records.flat_map(|record| record.vms.clone()));
        self.merge(entries);
        self.next_step = Duration::ZERO;
    }

    /// Notes that the journal's first desired set has HA VMs.
    pub(crate) fn handle_unverified_vms(&mut self, now: Duration) {
        self.unverified_since = now;
        (self.notes.has_unverified_vms, self.is_confirmed, self.is_dirty) = (true, false, true);
    }

    pub(crate) fn handle_vms(&mut self, vms: LocalVms) {
        if vms != self.vms {
            (self.vms, self.next_step) = (vms, Duration::ZERO);
        }
    }

    /// Notes that this host has the disks of a VM that it took over.
    pub(crate) fn handle_disks_ready(&mut self, vm: VmId, epoch: u64) {
        let known = self.notes.takeovers.get(&vm).filter(|takeover| takeover.epoch == epoch);
        self.merge(known.map(|takeover| (vm, Ownership { has_disks: true, ..*takeover })));
    }

    pub(crate) fn handle_wall_clock(&mut self, now: Duration, wall_clock: Timestamp) {
        self.wall_clock = (now, wall_clock);
    }

    pub(crate) fn handle_fencer(&mut self, is_running: bool) {
        self.is_fencer_running = is_running;
    }

    pub(crate) fn set_heartbeat_period(&mut self, period: Duration) {
        self.options.heartbeat_slack = period.saturating_sub(self.options.heartbeat_interval);
    }

    /// Handles the leader's answer to a heartbeat.
    pub(crate) fn handle_acknowledged(&mut self, now: Duration, stored: EventNumber) {
        let before = self.notes.events.len();
        self.notes.events.retain(|event| event.number.is_after(stored));
        self.is_dirty |= self.notes.events.len() != before;
        let Some(site) = &self.assigned.site else { return };
        let before = self.answers.get(&VoterId::Witness).map(|answer| answer.contact);
        let contact = Contact::extended(before, now, self.timeout_of(VoterId::Witness, site));
        let answer = VoterAnswer {
            contact,
            installation: site.witness,
            is_willing: true,
            knows_installation: true,
        };
        self.answers.insert(VoterId::Witness, answer);
        self.forget_unlisted(now, contact.since);
    }

    /// Forgets the takeovers of VMs that the desired set lacks, once the control plane has had time to
    /// follow them. It has been answering since `contact_since`.
    fn forget_unlisted(&mut self, now: Duration, contact_since: Duration) {
        const FOLLOWED_AFTER: Duration = Duration::from_secs(60);
        let earlier = std::mem::take(&mut self.unlisted_since);
        for vm in Vec::from_iter(self.notes.takeovers.keys().copied()) {
            if assigned_vm(&self.assigned, vm).is_some() {
                continue;
            }
            let since = earlier.get(&vm).map_or(now, |at| contact_since.max(*at));
            if now < since + FOLLOWED_AFTER {
                self.unlisted_since.insert(vm, since);
            } else {
                self.notes.takeovers.remove(&vm);
                self.is_dirty = true;
            }
        }
    }

    pub(crate) fn handle_release(&mut self, host: HostId, generation: Generation) {
        if self.consensus.record(host).is_some_and(|record| !record.is_active()) {
            self.releases.insert(host, generation);
            self.next_step = Duration::ZERO;
        }
    }

    /// Handles a message from an authenticated node. Returns `false` if the sender or the message
    /// does not belong to this site.
    pub(crate) fn handle_message(
        &mut self,
        now: Duration,
        from: VoterId,
        message: SiteMessage,
    ) -> bool {
        let assigned = Arc::clone(&self.assigned);
        let Some(site) = assigned.site.as_deref().filter(|_| message.is_valid()) else {
            return false;
        };
        if let VoterId::Host(peer) = from
            && site.knows(peer)
        {
            self.heard_at.insert(peer, now);
        }
        let is_ours =
            |record: &LeaseRecord| record.host == self.options.host || site.knows(record.host);
        match (from, message) {
            (VoterId::Host(peer), _) if !site.knows(peer) => return false,
            (VoterId::Host(peer), SiteMessage::Renew(request)) => {
                self.handle_renewal(now, site, peer, request);
            }
            (VoterId::Host(peer), SiteMessage::Renewed(reply)) => {
                return self.handle_renewed(now, site, peer, reply);
            }
            (VoterId::Host(peer), SiteMessage::Propose(proposal)) if is_ours(&proposal.record) => {
                self.learn(&proposal.record);
                let register =
                    self.change(proposal.record.host, |it| it.vote(now, peer, &proposal).cloned());
                let installation = self.notes.installation;
                let vote =
                    register.map(|it| SiteMessage::Vote { installation, register: it.into() });
                vote.into_iter().for_each(|vote| self.send_when_stored(from, vote));
            }
            (_, SiteMessage::Vote { installation, register }) if is_ours(&register.record) => {
                self.learn(&register.record);
                let voter = Voter { id: from, installation };
                self.decide(register.record.host, |it| it.handle_vote(now, voter, &register));
                self.next_step = Duration::ZERO;
            }
            (VoterId::Host(_), SiteMessage::Decided(record)) if is_ours(&record) => {
                self.learn(&record);
            }
            _ => return false,
        }
        true
    }

    /// Whether [`Self::step`] may have work to do.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        now >= self.next_step
    }

    /// Makes the decisions that are due.
    pub(crate) fn step(&mut self, now: Duration) {
        let assigned = Arc::clone(&self.assigned);
        let Some(site) = assigned.site.as_deref() else {
            self.next_step = Duration::MAX;
            return;
        };
        if self.consensus.record(self.options.host).is_none() {
            self.restart_register(now, site, RecordVersion::default());
        }
        if now >= self.next_renewal {
            self.renew(now, site);
        }
        let mut time = Deadlines { now, next: self.next_renewal };
        self.review_offers(site);
        self.confirm(&mut time, site);
        self.update_own_record(&mut time, site);
        self.watch_peers(&mut time, site);
        self.send_requests(&mut time);
        self.next_step = time.next;
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        Some(self.next_step).filter(|at| *at < Duration::MAX)
    }

    /// Returns the state to write to the journal, if it has changed. Call it only between writes.
    pub(crate) fn poll_write(&mut self) -> Option<Arc<SiteState>> {
        std::mem::take(&mut self.is_dirty).then(|| {
            let (registers, notes) = (self.consensus.registers().clone(), self.notes.clone());
            self.outboxes.swap(0, 1);
            Arc::clone(self.storing.insert(Arc::new(SiteState { registers, notes })))
        })
    }

    /// Handles the end of the write from [`Self::poll_write`].
    pub(crate) fn handle_stored(&mut self) {
        if let Some(stored) = self.storing.take() {
            let [_, waiting, ready] = &mut self.outboxes;
            ready.append(waiting);
            (self.stored, self.next_step) = (stored, Duration::ZERO);
        }
    }

    pub(crate) fn poll_message(&mut self) -> Option<(VoterId, SiteMessage)> {
        self.outboxes[2].pop_front()
    }

    /// Keeps an event for the control plane.
    pub(crate) fn record_event(
        &mut self,
        now: Duration,
        kind: SiteEventKind,
        vm: Option<VmId>,
        message: &str,
    ) {
        self.notes.last_sequence += 1;
        let number = EventNumber {
            installation: self.notes.installation,
            sequence: self.notes.last_sequence,
        };
        let end = (0..=TEXT_LEN_MAX.min(message.len())).rfind(|at| message.is_char_boundary(*at));
        let (at, message) = (self.timestamp(now), message[..end.unwrap_or(0)].to_owned());
        if self.notes.events.len() >= EVENTS_MAX {
            self.notes.events.pop_front();
        }
        self.notes.events.push_back(SiteEvent { number, at, kind, vm, message });
        self.is_dirty = true;
    }

    /// Returns what the control plane should know, as far as it is in the journal.
    pub(crate) fn report(&self, now: Duration) -> SiteReport {
        let Some(site) = &self.assigned.site else {
            return SiteReport { events: self.stored_events(), ..SiteReport::default() };
        };
        let own = self.stored.registers.get(&self.options.host).map(|own| &own.record.voters);
        let voters = own.into_iter().flatten().map(|voter| voter.id);
        // A peer gets time for its first answer, so that a starting agent does not report it.
        let has_waited = now >= self.started_at + Duration::from(site.timers.lease);
        let peers =
            site.peers.iter().map(|peer| peer.id).filter(|_| has_waited && self.renews(site));
        let records = self.stored.registers.values().map(|register| &register.record);
        SiteReport {
            status: LeaseReport {
                voters: voters.filter(|id| *id != VoterId::Host(self.options.host)).collect(),
                lacks_lease: self.vms.needs_voters && has_waited && !self.may_start(now),
                unreachable: peers.filter(|peer| !self.is_answering(now, *peer)).collect(),
                unready: self
                    .vms
                    .standby
                    .iter()
                    .filter(|(id, (known, is_ready))| {
                        !*is_ready || self.lacks_spec(**id, known) || !self.is_intact(**id)
                    })
                    .map(|(id, _)| *id)
                    .collect(),
                failing_bmc: self.failing_bmc(),
                installation: self.stored.notes.installation,
            },
            takeovers: self.takeovers().iter().map(|(vm, takeover)| (*vm, *takeover)).collect(),
            revoked: records
                .filter(|it| {
                    !it.is_active() && (it.host == self.options.host || site.knows(it.host))
                })
                .cloned()
                .collect(),
            events: self.stored_events(),
        }
    }

    /// Whether `peer` answers this host's requests for a lease.
    pub(crate) fn is_answering(&self, now: Duration, peer: HostId) -> bool {
        self.answers.get(&VoterId::Host(peer)).is_some_and(|answer| now < answer.contact.until)
    }

    /// Whether [`Self::is_answering`] can be true for any peer.
    pub(crate) fn asks_peers(&self) -> bool {
        self.assigned.site.as_deref().is_some_and(|site| self.renews(site))
    }

    fn stored_events(&self) -> Vec<SiteEvent> {
        self.stored.notes.events.iter().take(SITE_EVENTS_PER_REPORT_MAX).cloned().collect()
    }

    fn handle_renewal(
        &mut self,
        now: Duration,
        site: &DesiredSite,
        peer: HostId,
        request: Renewal,
    ) {
        if !request.is_probe {
            self.asked_at.insert(peer, now);
        }
        self.announced.insert(peer, request.version);
        self.is_dirty |= self.notes.declared_off.remove(&peer);
        let known = self.consensus.record(peer);
        let needs_record = known.is_none_or(|known| known.version < request.version)
            || self.would_not_await(site, peer);
        if let Some(newer) = known.filter(|known| known.version > request.version) {
            let decided = SiteMessage::Decided(newer.clone().into());
            self.send_when_stored(VoterId::Host(peer), decided);
        }
        let reply = RenewalReply {
            request,
            installation: self.notes.installation,
            takeovers: self.takeovers_to_tell(peer, request.is_unverified),
            is_granted: !request.is_probe && self.consensus.grant(now, peer, request.version),
            needs_record,
            is_leaving: self.stopping.is_some(),
            fence: self.notes.fences.get(&peer).copied().unwrap_or(Generation(0)),
        };
        // A takeover by hand exists only in this host's journal, so the peer must not act on it
        // earlier. A reinstalled peer also relies on its new record having replaced the old one. Any
        // other answer must not wait for a busy disk.
        let is_stored = self.notes.installation == self.stored.notes.installation
            && self.notes.takeovers == self.stored.notes.takeovers;
        let is_safe =
            is_stored || (reply.takeovers.is_empty() && self.stored.notes.installation != 0);
        match is_safe && !request.is_unverified {
            true => self.outboxes[2].push_back((VoterId::Host(peer), SiteMessage::Renewed(reply))),
            false => self.send_when_stored(VoterId::Host(peer), SiteMessage::Renewed(reply)),
        }
    }

    fn handle_renewed(
        &mut self,
        now: Duration,
        site: &DesiredSite,
        peer: HostId,
        reply: RenewalReply,
    ) -> bool {
        let (id, sent) = (VoterId::Host(peer), Duration::from(reply.request.sent));
        if reply.request.run != self.options.run || sent > now {
            return false;
        }
        self.note_awaited(&reply);
        self.close_offers(peer, &reply);
        // Only the fencer can enforce a lease while the agent hangs.
        let is_granted = reply.is_granted && self.is_fencer_running;
        if is_granted {
            self.consensus.handle_granted(peer, reply.installation, sent);
        }
        let before = self.answers.get(&id).copied();
        let contact =
            Contact::extended(before.map(|it| it.contact), now, self.timeout_of(id, site));
        let is_willing = (is_granted || reply.request.is_probe) && !reply.is_leaving;
        if reply.request.is_probe {
            (self.next_renewal, self.next_step) = (now, now);
        }
        let knows_installation = before.is_some_and(|it| it.knows_installation)
            || (reply.is_granted && !reply.needs_record);
        let installation = reply.installation;
        self.answers
            .insert(id, VoterAnswer { contact, installation, is_willing, knows_installation });
        if reply.fence > self.notes.own_fence {
            (self.notes.own_fence, self.is_dirty) = (reply.fence, true);
        }
        let is_credible = |it: &Ownership| {
            [it.host, it.standby].contains(&peer)
                || (reply.request.is_unverified && it.standby == self.options.host)
        };
        let told = Vec::from_iter(reply.takeovers.into_iter().filter(|(_, it)| is_credible(it)));
        self.merge(told);
        if let Some(own) = self.consensus.record(self.options.host).filter(|_| reply.needs_record) {
            self.send_when_stored(id, SiteMessage::Decided(own.clone().into()));
        }
        if contact.since == now || before.is_none_or(|it| it.is_willing != is_willing) {
            self.next_step = Duration::ZERO;
        }
        true
    }

    /// Whether this host asks its peers for a lease. A voter always does, to know who is there.
    fn renews(&self, site: &DesiredSite) -> bool {
        let own = self.consensus.record(self.options.host);
        site.is_voter || self.vms.needs_voters || own.is_some_and(|own| own.voters.len() > 1)
    }

    fn renew(&mut self, now: Duration, site: &DesiredSite) {
        let interval = renewal_interval(site.timers.lease);
        if now > self.next_renewal + interval / 2 {
            self.patient_until = now + interval / 2;
        }
        self.next_renewal = now + interval;
        // Requests may have been lost.
        self.requests.clear();
        let Some(own) = self.consensus.record(self.options.host).filter(|_| self.renews(site))
        else {
            return;
        };
        let (run, version) = (self.options.run, own.version);
        let is_unverified = self.notes.has_unverified_vms;
        let lacks_lease = now >= self.consensus.lease().expires_at;
        for peer in &site.peers {
            let is_probe = lacks_lease && !self.is_answering(now, peer.id);
            let request = Renewal { run, sent: now.into(), version, is_probe, is_unverified };
            self.outboxes[2].push_back((VoterId::Host(peer.id), SiteMessage::Renew(request)));
        }
    }

    /// Advances the open rounds, and sends the requests that are new.
    fn send_requests(&mut self, time: &mut Deadlines) {
        let now = time.now;
        for host in Vec::from_iter(self.consensus.open_rounds()) {
            self.decide(host, |consensus| consensus.advance(now, host));
            let Some((proposal, voters)) = self.consensus.request(host) else {
                let revocable_at =
                    self.consensus.record(host).map(|it| self.consensus.revocable_at(it));
                revocable_at.map(|at| time.has_passed(at));
                continue;
            };
            if self.requests.insert(host, proposal.clone()).as_ref() != Some(&proposal) {
                for voter in voters {
                    self.send_when_stored(voter, SiteMessage::Propose(proposal.clone().into()));
                }
            }
        }
    }

    /// Starts a round on `value`, unless one is open or the last one began too recently.
    fn propose(&mut self, time: &mut Deadlines, site: &DesiredSite, value: LeaseRecord) {
        let (now, host) = (time.now, value.host);
        let retry_at = self.retry_at.get(&host).copied().unwrap_or_default();
        if self.consensus.open_rounds().any(|open| open == host) || !time.has_passed(retry_at) {
            return;
        }
        // Rival proposers pause for different times, so that one of them finishes.
        let share = (self.options.run ^ now.as_micros() as u64) % 256;
        let pause = renewal_interval(site.timers.lease) * (64 + share as u32) / 128;
        self.retry_at.insert(host, now + pause);
        self.decide(host, |consensus| consensus.propose(now, value));
    }

    /// Adopts a record that another node has sent.
    fn learn(&mut self, record: &LeaseRecord) {
        let own = self.consensus.record(self.options.host).map(|own| own.version);
        let is_foreign = !record.voters.contains(&self.consensus.voter());
        if record.host == self.options.host && is_foreign && Some(record.version) >= own {
            // An earlier installation of this host had a clock that was ahead.
            let assigned = Arc::clone(&self.assigned);
            assigned
                .site
                .iter()
                .for_each(|site| self.restart_register(self.wall_clock.0, site, record.version));
        }
        self.change(record.host, |consensus| consensus.learn(record));
    }

    /// Like [`Self::change`], and tells the peers if this host has thereby learned of a decision.
    fn decide(&mut self, host: HostId, change: impl FnOnce(&mut LeaseConsensus)) {
        let before = self.consensus.record(host).map(|record| record.version);
        self.change(host, change);
        let decided = self.consensus.record(host).filter(|it| Some(it.version) != before).cloned();
        let assigned = Arc::clone(&self.assigned);
        let Some((record, site)) = decided.zip(assigned.site.as_deref()) else { return };
        for peer in &site.peers {
            self.send_when_stored(
                VoterId::Host(peer.id),
                SiteMessage::Decided(record.clone().into()),
            );
        }
    }

    /// Runs `change`, which may affect only the register of `host`, and follows its result.
    fn change<T>(&mut self, host: HostId, change: impl FnOnce(&mut LeaseConsensus) -> T) -> T {
        let summary = |consensus: &LeaseConsensus| {
            let register = consensus.registers().get(&host)?;
            Some((
                register.record.version,
                register.promised,
                register.accepted.as_ref().map(|it| it.0),
            ))
        };
        let before = summary(&self.consensus);
        let result = change(&mut self.consensus);
        let after = summary(&self.consensus);
        self.is_dirty |= before != after;
        if before.map(|it| it.0) != after.map(|it| it.0) {
            self.retry_at.remove(&host);
            if host == self.options.host {
                self.review_awaited();
            }
            self.next_step = Duration::ZERO;
            self.merge(self.consensus.record(host).map(|it| it.vms.clone()).unwrap_or_default());
        }
        result
    }

    /// Keeps those of `entries` that concern this host and are the newest of their VM.
    fn merge(&mut self, entries: impl IntoIterator<Item = (VmId, Ownership)>) {
        for (vm, entry) in entries {
            // A mere offer by this host is from an earlier installation, and no one has lost a lease to it.
            let is_gained = entry.host == self.options.host && entry.takeover.is_some();
            if (is_gained || entry.standby == self.options.host)
                && is_news(&self.assigned, vm, &entry)
                && self.notes.takeovers.get(&vm).is_none_or(|known| entry.supersedes(known))
            {
                self.notes.takeovers.insert(vm, entry);
                self.is_dirty = true;
            }
        }
    }

    /// Sends a message once everything that it may reveal is in the journal.
    fn send_when_stored(&mut self, to: VoterId, message: SiteMessage) {
        let stage = if self.is_dirty { 0 } else { 2 - usize::from(self.storing.is_some()) };
        // While the disk stalls, every repeated request would be queued.
        if !self.outboxes[stage].iter().any(|queued| queued.0 == to && queued.1 == message) {
            self.outboxes[stage].push_back((to, message));
        }
    }

    /// The time without an answer after which `voter` counts as gone.
    fn timeout_of(&self, voter: VoterId, site: &DesiredSite) -> Duration {
        match voter {
            VoterId::Host(_) => voter_timeout(site.timers.lease),
            VoterId::Witness => {
                (2 * voter_timeout(site.timers.lease)).max(self.options.heartbeat_interval * 3)
                    + self.options.heartbeat_slack
            }
        }
    }

    fn timestamp(&self, now: Duration) -> Timestamp {
        self.wall_clock.1 + Millis::from(now.saturating_sub(self.wall_clock.0))
    }

    /// Whether the voters of `host` are known to have revoked its lease.
    fn is_revoked(&self, host: HostId) -> bool {
        self.consensus.record(host).is_some_and(|record| record.status != LeaseStatus::Active)
    }

    /// Whether a person, a BMC or the control plane says that `peer` is off or gone.
    fn is_off(&self, site: &DesiredSite, peer: HostId) -> bool {
        self.notes.declared_off.contains(&peer) || site.peer(peer).is_none_or(|peer| peer.is_down)
    }

    /// The hosts that may have taken VMs of this host over.
    fn standby_hosts(&self) -> BTreeSet<HostId> {
        let owned = self.vms.owned.values().map(|(vm, _)| vm);
        owned.chain(self.notes.open_offers.values()).map(|vm| vm.standby).collect()
    }
}

/// Finds a VM of this host, or one that it is the standby host of.
pub(crate) fn assigned_vm(set: &DesiredSet, vm: VmId) -> Option<&DesiredVm> {
    [&set.vms, &set.standby]
        .into_iter()
        .find_map(|vms| Some(&vms[vms.binary_search_by_key(&vm, |entry| entry.id).ok()?]))
}

/// Whether `set` has `vm`, but does not know of `ownership` yet.
fn is_news(set: &DesiredSet, vm: VmId, ownership: &Ownership) -> bool {
    assigned_vm(set, vm).is_some_and(|known| known.epoch < ownership.epoch)
}
