//! The decisions of a host about its own lease: who votes on it, and which VMs it covers.

use std::time::Duration;

use novacron_protocol::limits::{LEASE_RECORD_VMS_MAX, SITE_VOTERS_MAX};
use novacron_protocol::site::lease::{self, HostLease, renewal_interval};
use novacron_protocol::site::register::{
    LeaseRecord, LeaseStatus, Ownership, RecordVersion, TakeoverCause, Voter, VoterId,
};
use novacron_protocol::wire::site::DesiredSite;
use novacron_protocol::{HostId, Millis, Timestamp, VmId};

use super::contact::Deadlines;
use super::{HeldLease, SiteMember};

impl SiteMember {
    /// The lease under which this host may run its HA VMs.
    pub(crate) fn lease(&self) -> HostLease {
        if self.is_fenced() {
            return HostLease::NONE;
        }
        let lease = self.consensus.lease();
        match self.assigned.site.as_deref().filter(|_| self.notes.has_unverified_vms) {
            // The standby hosts may be counting down the lease of the lost journal.
            Some(site) => {
                lease.shorter(HostLease::starting_at(self.unverified_since, site.timers.lease))
            }
            None => lease,
        }
    }

    /// Whether a peer has said that the desired set lists VMs which have moved away.
    pub(super) fn is_fenced(&self) -> bool {
        self.assigned.generation < self.notes.own_fence
    }

    pub(crate) fn held_lease(&self) -> HeldLease {
        HeldLease { lease: self.lease(), is_confirmed: self.is_confirmed }
    }

    /// Whether this host has ruled out, since it booted, that its VMs were taken over by hand.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Whether other hosts may have taken VMs from an earlier installation of this host.
    pub(crate) fn has_unverified_vms(&self) -> bool {
        self.notes.has_unverified_vms
    }

    pub(crate) fn may_start(&self, now: Duration) -> bool {
        self.is_confirmed && now < self.lease().stop_at()
    }

    /// Whether the standby host of `vm` could claim it as of `epoch`, as far as the journal knows.
    pub(crate) fn is_offered(&self, vm: VmId, epoch: u64) -> bool {
        self.oldest_offer(vm, epoch).is_some()
    }

    /// The lowest `released_at` among the offers for which [`Self::is_offered`] holds.
    pub(crate) fn oldest_offer(&self, vm: VmId, epoch: u64) -> Option<Timestamp> {
        let notes = [&self.stored.notes, &self.notes].into_iter();
        let open = notes.filter_map(|it| it.open_offers.get(&vm));
        self.recorded_offers(vm)
            .chain(open)
            .filter(|it| it.epoch == epoch)
            .map(|it| it.released_at)
            .min()
    }

    /// Like [`Self::is_offered`], but without the offers that only a BMC's word can use.
    pub(crate) fn is_on_record(&self, vm: VmId, epoch: u64) -> bool {
        self.recorded_offers(vm).any(|it| it.epoch == epoch)
    }

    fn recorded_offers(&self, vm: VmId) -> impl Iterator<Item = &Ownership> {
        let host = self.options.host;
        let registers = [self.stored.registers.get(&host), self.consensus.registers().get(&host)];
        let records = registers
            .into_iter()
            .flatten()
            .flat_map(|own| own.pending().into_iter().chain([&own.record]));
        records.filter_map(move |it| it.vms.get(&vm)).filter(move |it| it.host == host)
    }

    /// Tells the peers that the agent is about to exit. If the host `stays_up`, also asks for a
    /// lease that outlasts a restart of the agent.
    pub(crate) fn begin_stop(&mut self, stays_up: bool) {
        (self.stopping, self.next_step) = (Some(stays_up), Duration::ZERO);
    }

    /// Whether the agent can exit without risk to any host's lease.
    pub(crate) fn is_ready_to_stop(&self, now: Duration) -> bool {
        let voter = self.consensus.voter();
        let is_settled = |record: &LeaseRecord| match record.host == self.options.host {
            true => {
                let is_long =
                    record.duration >= lease::WHILE_STOPPED || self.stopping != Some(true);
                is_long || record.voters.len() == 1 || !record.is_active()
            }
            false => !record.voters.contains(&voter) || !self.is_answering(now, record.host),
        };
        self.stored.registers.values().all(|register| is_settled(&register.record))
    }

    /// Starts this host's register anew, with a version above `after` and no other voter.
    pub(super) fn restart_register(
        &mut self,
        now: Duration,
        site: &DesiredSite,
        after: RecordVersion,
    ) {
        let incarnation = self.timestamp(now).0.max(after.incarnation.saturating_add(1));
        let record = LeaseRecord {
            version: RecordVersion { incarnation, term: 0 },
            ..self.wanted_record(site, vec![self.consensus.voter()])
        };
        self.decide(record.host, |consensus| _ = consensus.learn(&record));
    }

    /// Ends the wait with which a host begins after booting. A takeover by hand needs no vote, so
    /// only the host that made it can tell.
    pub(super) fn confirm(&mut self, time: &mut Deadlines, site: &DesiredSite) {
        // What a peer has told must be acted on before any VM starts.
        if self.is_confirmed || self.notes.takeovers != self.stored.notes.takeovers {
            return;
        }
        let is_silent = |peer: HostId| {
            let answer = self.answers.get(&VoterId::Host(peer));
            answer.is_none_or(|it| self.notes.has_unverified_vms && !it.knows_installation)
        };
        // The standby host that took a VM from an earlier installation may since have been replaced.
        if self.notes.has_unverified_vms
            && site.peers.iter().any(|peer| is_silent(peer.id))
            && !time.has_passed(self.unverified_since + Duration::from(site.timers.lease) / 2)
        {
            return;
        }
        // The control plane hears of such a takeover as soon as anyone can tell it. One on the word of
        // a BMC has no person behind it who would keep this host off until then.
        let is_informed = !self.notes.has_unverified_vms
            && !site.has_bmc
            && self.notes.open_offers.is_empty()
            && self.answers.values().any(|answer| time.now < answer.contact.until);
        let mut silent = self.standby_hosts();
        silent.retain(|peer| is_silent(*peer));
        let is_excused = |peer| is_informed || self.is_off(site, peer) || self.is_revoked(peer);
        // A peer that is present answers well within a lease.
        let waited_until = self.started_at + Duration::from(site.timers.lease);
        if silent.is_empty()
            || (time.has_passed(waited_until) && silent.into_iter().all(is_excused))
        {
            self.is_confirmed = true;
            self.is_dirty |= std::mem::take(&mut self.notes.has_unverified_vms);
        }
    }

    /// Proposes the record that this host should have, if it differs from the current one.
    pub(super) fn update_own_record(&mut self, time: &mut Deadlines, site: &DesiredSite) {
        let Some(own) = self.consensus.registers().get(&self.options.host).cloned() else { return };
        let (current, alone) = (&own.record, vec![self.consensus.voter()]);
        if matches!(current.status, LeaseStatus::Released(fence) if self.assigned.generation <= fence)
        {
            return;
        }
        // A slow start may be of a VM that is now elsewhere. Only without a lease does the fencer end it.
        if !current.is_active() && self.vms.is_starting {
            return;
        }
        // New epochs for the VMs of an outdated set could outrank those of their real hosts.
        if !self.is_fenced() && self.is_stranded(time, site, current) {
            return self.reassert(time.now, site, current.version);
        }
        let voters =
            if current.is_active() { self.choose_voters(time, site, current) } else { alone };
        let wanted = LeaseRecord { version: current.version, ..self.wanted_record(site, voters) };
        let next = wanted.successor();
        // From the proposal on, the lease depends on the new voters too.
        let lasts_until = self.consensus.lease_under(&next).stop_at();
        let is_granted = lasts_until > time.now + renewal_interval(site.timers.lease);
        if (wanted != *current && is_granted) || own.pending().is_some() {
            self.propose(time, site, if is_granted { next } else { current.successor() });
        }
    }

    fn wanted_record(&self, site: &DesiredSite, voters: Vec<Voter>) -> LeaseRecord {
        let host = self.options.host;
        // A claim stays on record until the control plane knows of it.
        let claimed = self.notes.takeovers.iter().filter(|(_, takeover)| takeover.host != host);
        let is_offered = |id: &VmId| self.notes.takeovers.get(id).is_none_or(|it| it.host == host);
        let offered =
            self.vms.owned.iter().filter(|(id, (_, is_armed))| *is_armed && is_offered(id));
        let vms = claimed.chain(offered.map(|(id, (vm, _))| (id, vm))).take(LEASE_RECORD_VMS_MAX);
        let while_stopped =
            if self.stopping == Some(true) { lease::WHILE_STOPPED } else { Millis::ZERO };
        LeaseRecord {
            host,
            version: RecordVersion::default(),
            voters,
            duration: site.timers.lease.max(self.options.lease_min).max(while_stopped),
            status: LeaseStatus::Active,
            vms: vms.map(|(id, vm)| (*id, *vm)).collect(),
        }
    }

    /// Chooses an odd number of voters among those that answer, and prefers the current ones.
    fn choose_voters(
        &self,
        time: &mut Deadlines,
        site: &DesiredSite,
        current: &LeaseRecord,
    ) -> Vec<Voter> {
        let mut voters = vec![self.consensus.voter()];
        if !self.vms.needs_voters || self.assigned.disarmed || self.has_unanswered_offers(time.now)
        {
            return voters;
        }
        let peers = site.peers.iter().filter(|peer| peer.is_voter && !peer.is_down);
        voters.extend(
            peers.filter_map(|peer| self.usable(time, site, current, VoterId::Host(peer.id))),
        );
        voters.sort_by_key(|voter| !current.voters.contains(voter));
        voters.truncate(SITE_VOTERS_MAX);
        if voters.len().is_multiple_of(2) {
            match self.usable(time, site, current, VoterId::Witness) {
                Some(witness) => voters.push(witness),
                None => drop(voters.pop()),
            }
        }
        voters.sort_unstable();
        voters
    }

    /// Returns the voter `id` if this host can rely on it. A new one must have answered for a while.
    fn usable(
        &self,
        time: &mut Deadlines,
        site: &DesiredSite,
        current: &LeaseRecord,
        id: VoterId,
    ) -> Option<Voter> {
        let Some(answer) = self.answers.get(&id) else {
            let is_late = time.has_passed(self.started_at + self.timeout_of(id, site));
            return current.voters.iter().copied().find(|voter| voter.id == id && !is_late);
        };
        let voter = Voter { id, installation: answer.installation };
        let is_usable = match current.voters.contains(&voter) {
            true => !time.has_passed(answer.contact.until.max(self.patient_until)),
            false => {
                let steady_at = answer.contact.since + renewal_interval(site.timers.lease);
                time.now < answer.contact.until && time.has_passed(steady_at)
            }
        };
        (answer.is_willing && is_usable).then_some(voter)
    }

    /// Whether this host can never get a majority for its lease again, because the missing hosts are
    /// off. It acts at once, since a lease that outlasts a restart of the agent may still be valid.
    fn is_stranded(&self, time: &mut Deadlines, site: &DesiredSite, current: &LeaseRecord) -> bool {
        let now = time.now;
        let is_present = |voter: &&Voter| {
            let answer = self.answers.get(&voter.id).filter(|answer| now < answer.contact.until);
            **voter == self.consensus.voter()
                || answer.is_some_and(|it| it.installation == voter.installation)
        };
        let hosts = current.voters.iter().filter_map(|voter| match voter.id {
            VoterId::Host(host) => Some(host).filter(|host| *host != self.options.host),
            VoterId::Witness => None,
        });
        // A voter that has lost its journal answers, but has no vote.
        let mut others = hosts.chain(self.standby_hosts());
        current.voters.iter().filter(is_present).count() < current.majority()
            && others.all(|peer| self.is_answering(now, peer) || self.is_off(site, peer))
            && time.has_passed(self.started_at + Duration::from(site.timers.lease))
    }

    /// Takes a lease without a vote. The VMs get a new epoch, so that they stay here even if a host
    /// that is off had claimed them.
    fn reassert(&mut self, now: Duration, site: &DesiredSite, after: RecordVersion) {
        let at = self.timestamp(now);
        let exposed = self.vms.owned.iter().filter(|(id, (vm, _))| {
            self.is_offered(**id, vm.epoch) && !self.is_answering(now, vm.standby)
        });
        let renewed =
            exposed.map(|(id, (vm, _))| (*id, vm.reasserted(at, TakeoverCause::Operator)));
        self.merge(Vec::from_iter(renewed));
        self.restart_register(now, site, after);
    }
}
