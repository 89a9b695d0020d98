//! The decisions of a host about the leases of its peers: when to revoke one, and what to claim.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::limits::LEASE_RECORD_VMS_MAX;
use novacron_protocol::site::lease::{bmc_window, renewal_interval, voter_timeout};
use novacron_protocol::site::register::{
    LeaseRecord, LeaseStatus, Ownership, TakeoverCause, Voter,
};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::site::DesiredSite;
use novacron_protocol::{Generation, HostId, Name, VmId};

use super::contact::Deadlines;
use super::{SiteMember, assigned_vm};

/// Why a host does not take over from a peer that is said to be off.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TakeoverRejection {
    #[error("this host's site has no such host")]
    UnknownHost,
    #[error("host {0} is not off: it answers")]
    Answering(Name),
    #[error(
        "the agent has just started, and may yet hear from host {0}; try again in a few seconds"
    )]
    TooEarly(Name),
    #[error("the control plane has moved VMs away from this host; restore the uplink first")]
    Outdated,
}

/// Why a takeover would not start a VM of which this host is the standby host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ClaimObstacle {
    #[error("this host has not heard from its host whether it should run")]
    NoRecord,
    #[error("the control plane decides where it restarts")]
    Released,
    #[error("its host last reported it as stopped, moving or not yet protected")]
    NotOffered,
    #[error("this host lacks its latest spec")]
    Outdated,
    #[error("this host is not ready to start it, for example for lack of its replica or image")]
    NotReady,
}

impl SiteMember {
    /// Takes over from `peer` without a vote, and returns the VMs that this host will start.
    pub(crate) fn take_over(
        &mut self,
        now: Duration,
        peer: HostId,
        cause: TakeoverCause,
    ) -> Result<Vec<VmId>, TakeoverRejection> {
        let assigned = Arc::clone(&self.assigned);
        let site = assigned.site.as_deref().ok_or(TakeoverRejection::UnknownHost)?;
        let name = site.peer(peer).ok_or(TakeoverRejection::UnknownHost)?.name.clone();
        let own = self.consensus.record(self.options.host).map(|own| own.status);
        if self.is_answering(now, peer) || self.is_asking(now, site, peer) {
            return Err(TakeoverRejection::Answering(name));
        }
        if now < self.started_at + Duration::from(site.timers.lease) {
            return Err(TakeoverRejection::TooEarly(name));
        }
        if self.is_fenced() || matches!(own, Some(LeaseStatus::Released(_))) {
            return Err(TakeoverRejection::Outdated);
        }
        self.is_dirty |= self.notes.declared_off.insert(peer);
        self.next_step = Duration::ZERO;
        // The record shows which VMs the peer had stopped or was moving elsewhere.
        let record =
            self.consensus.record(peer).filter(|it| !matches!(it.status, LeaseStatus::Released(_)));
        let claims = record.map(|record| self.claims(now, record, cause)).unwrap_or_default();
        self.merge(claims.clone());
        Ok(claims.into_iter().map(|(vm, _)| vm).collect())
    }

    /// Records again that this host has taken the standby VM `vm` over in `epoch`, after the journal
    /// was lost.
    pub(crate) fn recover_takeover(&mut self, now: Duration, vm: &DesiredVm, epoch: u64) {
        let Some(plan) = &vm.failover else { return };
        // The former host may have taken the VM back from the earlier installation.
        self.handle_unverified_vms(now);
        // The cause is lost. Unlike a vote, this one does not assume that the former host knows.
        let takeover = Some((self.timestamp(now), TakeoverCause::Operator));
        let (host, standby, released_at) = (self.options.host, plan.partner, plan.released_at);
        self.merge([(
            vm.id,
            Ownership { epoch, host, standby, has_disks: true, takeover, released_at },
        )]);
    }

    /// Raises the peers' fences to those of the desired set. Generations grow across a restore.
    pub(super) fn keep_fences(&mut self) {
        let Some(site) = self.assigned.site.as_deref() else { return };
        let mut fences = self.notes.fences.clone();
        fences.retain(|peer, _| site.knows(*peer));
        for peer in site.peers.iter().filter(|peer| peer.fence > Generation(0)) {
            let known = fences.entry(peer.id).or_insert(peer.fence);
            *known = peer.fence.max(*known);
        }
        self.is_dirty |= fences != self.notes.fences;
        self.notes.fences = fences;
    }

    /// Updates the takeovers to tell their former hosts of. Call it before forgetting any.
    pub(super) fn keep_untold_takeovers(&mut self) {
        let all = self.notes.untold.iter().chain(&self.notes.takeovers);
        // The former host may have been reinstalled, and have a desired set from before the takeover.
        let is_held = |vm: VmId, it: &Ownership| {
            it.host == self.options.host
                && assigned_vm(&self.assigned, vm).is_some_and(|known| known.epoch == it.epoch)
        };
        let kept = all.filter(|(vm, it)| self.is_untold(**vm, it) || is_held(**vm, it));
        let untold = BTreeMap::from_iter(kept.map(|(vm, it)| (*vm, *it)));
        self.is_dirty |= untold != self.notes.untold;
        self.notes.untold = untold;
    }

    /// Lists the takeovers for an answer to `peer`. One that `is_unverified` has lost its journal, so
    /// it also gets those that it once knew, and those by hosts that may be off now.
    pub(super) fn takeovers_to_tell(
        &self,
        peer: HostId,
        is_unverified: bool,
    ) -> Vec<(VmId, Ownership)> {
        let registers = self.consensus.registers().values().take_while(|_| is_unverified);
        let recorded = registers.flat_map(|it| &it.record.vms);
        let recorded = recorded.filter(|(_, it)| it.takeover.is_some() && it.standby == peer);
        let untold =
            self.notes.untold.iter().filter(|(vm, it)| is_unverified || self.is_untold(**vm, it));
        let mut newest = BTreeMap::<VmId, Ownership>::new();
        for (vm, entry) in self.notes.takeovers.iter().chain(untold).chain(recorded) {
            if [entry.host, entry.standby].contains(&peer)
                && newest.get(vm).is_none_or(|known| known.epoch < entry.epoch)
            {
                newest.insert(*vm, *entry);
            }
        }
        newest.into_iter().take(2 * LEASE_RECORD_VMS_MAX).collect()
    }

    /// Whether this host has `taken` a VM that its former host still offers.
    fn is_untold(&self, vm: VmId, taken: &Ownership) -> bool {
        let offer = self.consensus.record(taken.standby).and_then(|it| it.vms.get(&vm));
        taken.host == self.options.host
            && offer.is_some_and(|it| it.host == taken.standby && it.epoch < taken.epoch)
    }

    /// Proposes what follows from the silence of each peer.
    pub(super) fn watch_peers(&mut self, time: &mut Deadlines, site: &DesiredSite) {
        let peers = self.consensus.registers().keys().filter(|it| site.knows(**it));
        for peer in Vec::from_iter(peers.copied()) {
            let Some(record) = self.consensus.record(peer) else { continue };
            match self.next_record(time, site, record) {
                Some(value) => self.propose(time, site, value),
                None => self.consensus.withdraw(peer),
            }
        }
        let is_pending = |host: &HostId, generation: &mut _| {
            let status = self.consensus.record(*host).map(|record| record.status);
            status.is_some_and(|it| {
                it != LeaseStatus::Active && it != LeaseStatus::Released(*generation)
            })
        };
        self.releases.retain(is_pending);
    }

    /// Returns the record with which this host wants to follow `record`.
    fn next_record(
        &self,
        time: &mut Deadlines,
        site: &DesiredSite,
        record: &LeaseRecord,
    ) -> Option<LeaseRecord> {
        if record.voters.len() == 1 || self.is_asking(time.now, site, record.host) {
            return None;
        }
        let claims = match self.may_start(time.now) && !self.assigned.disarmed {
            true => self.claims(time.now, record, TakeoverCause::Vote),
            false => Vec::new(),
        };
        let release = self.releases.get(&record.host).copied();
        let status = match (record.status, release) {
            (LeaseStatus::Active, _)
                if self.should_revoke(time, site, record, !claims.is_empty()) =>
            {
                LeaseStatus::Revoked
            }
            (LeaseStatus::Revoked, _) if !claims.is_empty() => LeaseStatus::Revoked,
            (LeaseStatus::Revoked, Some(generation)) => LeaseStatus::Released(generation),
            (LeaseStatus::Released(old), Some(new)) if new > old => LeaseStatus::Released(new),
            _ => return None,
        };
        let mut next = LeaseRecord { status, ..record.successor() };
        if status == LeaseStatus::Revoked {
            next.vms.extend(claims);
        }
        Some(next)
    }

    fn should_revoke(
        &self,
        time: &mut Deadlines,
        site: &DesiredSite,
        record: &LeaseRecord,
        has_claims: bool,
    ) -> bool {
        let (lease, own) = (Duration::from(site.timers.lease), self.consensus.voter());
        // A standby host goes first, because it revokes and claims with one vote. It collects its
        // promises early, so that only one round trip remains when the lease expires.
        let expires_at = self.consensus.revocable_at(record);
        let mut begin_at = match has_claims {
            true => expires_at.saturating_sub(voter_timeout(site.timers.lease)),
            false => expires_at + 2 * renewal_interval(site.timers.lease),
        };
        // After a power cut, the hosts of a site take different times to boot.
        if !self.asked_at.contains_key(&record.host) {
            begin_at = begin_at.max(self.started_at + Duration::from(site.timers.startup_grace));
        }
        // After an outage of the whole network, the peer gets a lease's time to reconnect too.
        let mut is_steady = |voter: &&Voter| {
            let answer =
                self.answers.get(&voter.id).filter(|it| it.installation == voter.installation);
            let contact = answer.map(|it| it.contact).filter(|it| time.now < it.until);
            **voter == own || contact.is_some_and(|contact| time.has_passed(contact.since + lease))
        };
        let has_majority = record.voters.iter().filter(&mut is_steady).count() >= record.majority();
        (has_claims || record.voters.contains(&own))
            && !self.assigned.disarmed
            && time.has_passed(begin_at)
            && has_majority
    }

    /// Lists the VMs that `record` offers to this host and that it could start, as claimed by it.
    pub(super) fn claims(
        &self,
        now: Duration,
        record: &LeaseRecord,
        cause: TakeoverCause,
    ) -> Vec<(VmId, Ownership)> {
        let offers = record.vms.iter().filter(|(id, _)| {
            self.check_claim(record, **id).is_ok() && self.has_all_writes(now, **id, cause)
        });
        offers.map(|(id, offer)| (*id, offer.claimed(self.timestamp(now), cause))).collect()
    }

    /// See [`HostReconciler::handle_intact_replicas`](crate::HostReconciler::handle_intact_replicas).
    pub(crate) fn handle_intact_replicas(&mut self, now: Duration, intact: &BTreeMap<VmId, bool>) {
        self.intact_replicas.retain(|vm, _| intact.contains_key(vm));
        for (vm, is_connected) in intact {
            let connected_at = self.intact_replicas.entry(*vm).or_default();
            *connected_at = is_connected.then_some(now).or(*connected_at);
        }
    }

    /// Whether the replica of `vm` is intact, or not synchronous.
    pub(super) fn is_intact(&self, vm: VmId) -> bool {
        !self.vms.synchronous.contains(&vm) || self.intact_replicas.contains_key(&vm)
    }

    /// Whether the replica of an offered VM has all the writes that a takeover for `cause` needs.
    fn has_all_writes(&self, now: Duration, vm: VmId, cause: TakeoverCause) -> bool {
        match cause {
            TakeoverCause::Vote => self.is_intact(vm),
            // The VM's host may have withdrawn the offer alone, and then holds its writes only so long.
            TakeoverCause::Bmc if self.vms.synchronous.contains(&vm) => {
                let connected_at = self.intact_replicas.get(&vm).copied().flatten();
                (connected_at.zip(self.assigned.site.as_deref()))
                    .is_some_and(|(at, site)| now < at + bmc_window(site.timers.lease))
            }
            TakeoverCause::Bmc | TakeoverCause::Operator => true,
        }
    }

    /// Checks that [`Self::take_over`] from `peer` would start `vm`.
    pub(crate) fn check_takeover(&self, peer: HostId, vm: VmId) -> Result<(), ClaimObstacle> {
        let record = self.consensus.record(peer).ok_or(ClaimObstacle::NoRecord)?;
        if matches!(record.status, LeaseStatus::Released(_)) {
            return Err(ClaimObstacle::Released);
        }
        self.check_claim(record, vm)
    }

    fn check_claim(&self, record: &LeaseRecord, vm: VmId) -> Result<(), ClaimObstacle> {
        let offer = record.vms.get(&vm).ok_or(ClaimObstacle::NotOffered)?;
        let (known, is_ready) = self.vms.standby.get(&vm).ok_or(ClaimObstacle::Outdated)?;
        let is_current = (offer.host, offer.standby, offer.epoch)
            == (known.host, known.standby, known.epoch)
            && offer.host == record.host
            && offer.released_at <= known.released_at
            && self.notes.takeovers.get(&vm).is_none_or(|it| it.epoch <= offer.epoch);
        if !is_current {
            return Err(ClaimObstacle::Outdated);
        }
        if !*is_ready || self.stopping.is_some() {
            return Err(ClaimObstacle::NotReady);
        }
        Ok(())
    }

    /// Whether `peer` is known to be off.
    pub(crate) fn is_confirmed_down(&self, peer: HostId) -> bool {
        self.assigned.site.as_deref().is_some_and(|site| self.is_off(site, peer))
    }

    /// Whether the host of `vm` offers it only with a newer spec than the `known` one.
    pub(super) fn lacks_spec(&self, vm: VmId, known: &Ownership) -> bool {
        let offer = self.consensus.record(known.host).and_then(|it| it.vms.get(&vm));
        offer.is_some_and(|it| it.released_at > known.released_at)
    }

    /// Whether `peer` is asking for a lease, and so is alive.
    fn is_asking(&self, now: Duration, site: &DesiredSite, peer: HostId) -> bool {
        self.asked_at.get(&peer).is_some_and(|at| now < *at + voter_timeout(site.timers.lease))
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::Timestamp;
    use novacron_protocol::site::register::Register;

    use super::*;
    use crate::site::testing::{at, host, with_voters};
    use crate::vm::testing::vm_id;

    #[test]
    fn only_the_vms_that_a_takeover_claims_have_no_obstacle() {
        let known = Ownership {
            epoch: 1,
            host: host(2),
            standby: host(1),
            has_disks: true,
            takeover: None,
            released_at: Timestamp::ZERO,
        };
        let edited = Ownership { released_at: Timestamp(1), ..known };
        let (stored, options) = with_voters();
        let mut state = Arc::unwrap_or_clone(stored);
        let record = LeaseRecord {
            host: host(2),
            vms: [(vm_id(1), known), (vm_id(3), known), (vm_id(4), edited)].into(),
            ..state.registers[&host(1)].record.clone()
        };
        state.registers.insert(host(2), Register::new(record.clone()));
        let mut member = SiteMember::new(at(0), options, Arc::new(state));
        member.vms.standby = [1, 2, 3, 4].map(|it| (vm_id(it), (known, it != 3))).into();

        assert_eq!(
            [1, 2, 3, 4].map(|it| member.check_takeover(host(2), vm_id(it)).err()),
            [
                None,
                Some(ClaimObstacle::NotOffered),
                Some(ClaimObstacle::NotReady),
                Some(ClaimObstacle::Outdated)
            ]
        );
        assert_eq!(member.check_takeover(host(3), vm_id(1)), Err(ClaimObstacle::NoRecord));
        let claims = member.claims(at(0), &record, TakeoverCause::Operator);
        assert_eq!(Vec::from_iter(claims.into_iter().map(|(vm, _)| vm)), [vm_id(1)]);
    }
}
