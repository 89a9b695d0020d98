//! Takeovers on the word of a BMC, from a peer whose lease cannot be revoked.
//!
//! "Off" holds for one instant between the question and the answer, and the peer may boot right after
//! it. These rules make the takeover safe anyway:
//!
//! - A host with a BMC starts no HA VM after a boot until its standby host has answered, has lost its
//!   lease, or is confirmed down (see `confirm`). That answer tells of any takeover.
//! - The standby host must know that the peer would wait for it. It does once the peer has granted its
//!   current lease, and until it restarts or that lease is revoked.
//! - An answer of the BMC is dropped if the peer was heard after the question.
//! - The site has no third host.
//! - The peer keeps each VM until the standby host knows that it is no longer offered (see `offers`).
//!   A standby host that was excused from that first catches up with the peer's record.
//!
//! A *probe* only finds out whether the BMC works. It carries no reading, and affects only the report.

use std::time::Duration;

use novacron_protocol::power::BmcAccess;
use novacron_protocol::site::register::{TakeoverCause, VoterId};
use novacron_protocol::wire::site::{DesiredSite, RenewalReply, SitePeer};
use novacron_protocol::{HostId, VmId};

use super::SiteMember;

/// Time between probes. It is long because BMCs lock an account after a few wrong passwords in a row.
const PROBE_INTERVAL: Duration = Duration::from_secs(300);

/// The result of the latest probe of a peer's BMC.
#[derive(Debug)]
pub(super) struct BmcProbe {
    access: BmcAccess,
    at: Duration,
    has_answered: bool,
}

impl SiteMember {
    /// Returns the BMC on which a takeover may depend, if its settings are new or its probe is old.
    pub(crate) fn bmc_to_probe(&self, now: Duration) -> Option<(HostId, BmcAccess)> {
        let (peer, access) = self.needed_bmc()?;
        let is_due = self.probe_of(access).is_none_or(|it| now >= it.at + PROBE_INTERVAL);
        is_due.then(|| (peer, access.clone()))
    }

    pub(crate) fn handle_bmc_probe(
        &mut self,
        now: Duration,
        access: BmcAccess,
        has_answered: bool,
    ) {
        self.bmc_probe = Some(BmcProbe { access, at: now, has_answered });
        self.next_step = Duration::ZERO;
    }

    /// The peer whose BMC has failed the latest probe with its current settings.
    pub(super) fn failing_bmc(&self) -> Option<HostId> {
        let (peer, access) = self.needed_bmc()?;
        self.probe_of(access).is_some_and(|it| !it.has_answered).then_some(peer)
    }

    fn needed_bmc(&self) -> Option<(HostId, &BmcAccess)> {
        let peer = self.assigned.site.as_deref()?.only_peer()?;
        let access = peer.bmc.as_deref().filter(|_| !self.vms.standby.is_empty())?;
        Some((peer.id, access))
    }

    fn probe_of(&self, access: &BmcAccess) -> Option<&BmcProbe> {
        self.bmc_probe.as_ref().filter(|it| it.access == *access)
    }

    /// Lists the peers from which this host would take VMs over if they were off, with their BMCs.
    pub(crate) fn bmcs_to_ask(&self, now: Duration) -> Vec<(HostId, BmcAccess)> {
        let Some(site) = self.assigned.site.as_deref() else { return Vec::new() };
        let bmcs =
            site.only_peer().into_iter().filter_map(|peer| Some((peer, peer.bmc.as_deref()?)));
        let wanted = bmcs.filter(|(peer, _)| self.depends_on_bmc(now, site, peer));
        wanted.map(|(peer, bmc)| (peer.id, bmc.clone())).collect()
    }

    /// Handles the answer "off" of the BMC of `peer`, to a question at time `asked_at`. Returns the
    /// VMs that this host will start.
    pub(crate) fn handle_peer_off(
        &mut self,
        now: Duration,
        peer: HostId,
        asked_at: Duration,
    ) -> Vec<VmId> {
        let is_current = self.heard_at.get(&peer).is_none_or(|at| *at < asked_at)
            && self.bmcs_to_ask(now).iter().any(|(id, _)| *id == peer);
        if !is_current {
            return Vec::new();
        }
        self.take_over(now, peer, TakeoverCause::Bmc).unwrap_or_default()
    }

    /// Whether this host has a BMC, and by its journal would not wait for `peer` after a boot.
    pub(super) fn would_not_await(&self, site: &DesiredSite, peer: HostId) -> bool {
        let is_revoked = self.stored.registers.get(&peer).is_some_and(|it| !it.record.is_active());
        site.has_bmc && (is_revoked || self.stored.notes.declared_off.contains(&peer))
    }

    /// Notes whether `reply` shows that its sender has this host's current lease on record.
    pub(super) fn note_awaited(&mut self, reply: &RenewalReply) {
        let own = self.consensus.record(self.options.host);
        let is_current =
            own.is_some_and(|it| it.is_active() && it.version == reply.request.version);
        self.is_awaited |= is_current && reply.is_granted && !reply.needs_record;
    }

    /// Follows a new record of this host. One that starts anew may hide a revocation.
    pub(super) fn review_awaited(&mut self) {
        let own = self.consensus.record(self.options.host);
        self.is_awaited &= own.is_some_and(|it| it.is_active() && it.version.term > 0);
        if !self.is_awaited {
            self.announced.clear();
        }
    }

    fn depends_on_bmc(&self, now: Duration, site: &DesiredSite, peer: &SitePeer) -> bool {
        let records = self.consensus.record(self.options.host).zip(self.consensus.record(peer.id));
        let Some((own, record)) = records else { return false };
        let lease = Duration::from(site.timers.lease);
        self.heard_at.get(&peer.id).is_some_and(|at| now >= *at + lease)
            && self.is_awaited
            && record.voters.len() == 1
            && self.announced.get(&peer.id).is_some_and(|it| *it <= record.version)
            && !self.assigned.disarmed
            // A host that has just booted does not know what the peer has taken from it.
            && self.may_start(now)
            // Otherwise this host might later take a lease without a vote, which the peer could revoke.
            && own.voters.iter().all(|voter| voter.id != VoterId::Host(peer.id))
            && !self.claims(now, record, TakeoverCause::Bmc).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use novacron_protocol::power::{BmcPassword, BmcProtocol, BmcSettings};
    use novacron_protocol::site::lease::HostLease;
    use novacron_protocol::site::register::{
        LeaseRecord, LeaseStatus, Ownership, RecordVersion, Register, Voter,
    };
    use novacron_protocol::wire::desired::DesiredSet;
    use novacron_protocol::wire::site::{EventNumber, Renewal, SiteMessage};
    use novacron_protocol::{Generation, Millis, Timestamp};

    use super::*;
    use crate::site::testing::{at, empty_site, host};
    use crate::site::{LocalVms, SiteOptions, SiteState};
    use crate::vm::testing::{desired_vm, vm_id};

    fn site(has_bmc: bool) -> DesiredSite {
        let settings = BmcSettings {
            protocol: BmcProtocol::Ipmi,
            address: "192.0.2.22:623".parse().unwrap(),
            user: "admin".to_owned(),
            system: None,
            insecure: false,
            cipher_suite: None,
            power_off_when_empty: false,
        };
        let peer = SitePeer {
            id: host(2),
            name: "h2".parse().unwrap(),
            address: None,
            is_voter: true,
            is_down: false,
            fence: Generation(0),
            enrolment: None,
            bmc: Some(Box::new(BmcAccess { settings, password: BmcPassword::default() })),
        };
        DesiredSite { has_bmc, peers: vec![peer], ..empty_site() }
    }

    /// Returns host 1, which has just booted. It is the standby host of VM 2 on host 2, whose lease
    /// has `voters`. With `own_vm`, host 2 is the standby host of its VM 1.
    fn booted(voters: &[u128], own_vm: bool, has_bmc: bool) -> SiteMember {
        let on = |owner, standby| Ownership {
            epoch: 0,
            host: host(owner),
            standby: host(standby),
            has_disks: true,
            takeover: None,
            released_at: Timestamp::ZERO,
        };
        let voter = |it: &u128| Voter { id: VoterId::Host(host(*it)), installation: 1 };
        let record = LeaseRecord {
            host: host(2),
            version: RecordVersion::default(),
            voters: voters.iter().map(voter).collect(),
            duration: Millis(5_000),
            status: LeaseStatus::Active,
            vms: [(vm_id(2), on(2, 1))].into(),
        };
        let registers = [(host(2), Register::new(record))].into();
        let stored = Arc::new(SiteState { registers, ..SiteState::default() });
        let mut member = SiteMember::new(at(0), SiteOptions::new(host(1), 1, Timestamp(0)), stored);
        member.handle_assigned(Arc::new(DesiredSet {
            site: Some(Box::new(site(has_bmc))),
            standby: vec![desired_vm(2)],
            ..DesiredSet::default()
        }));
        member.handle_vms(LocalVms {
            owned: own_vm.then(|| (vm_id(1), (on(1, 2), true))).into_iter().collect(),
            standby: [(vm_id(2), (on(2, 1), true))].into(),
            ..LocalVms::default()
        });
        member.step(at(0));
        member
    }

    fn own_record(member: &SiteMember) -> LeaseRecord {
        member.consensus.record(host(1)).unwrap().clone()
    }

    /// Has host 2 ask for a lease, under the record with that `term`.
    fn hear_request(member: &mut SiteMember, now: Duration, term: u64) {
        let version = RecordVersion { incarnation: 0, term };
        let request =
            Renewal { run: 2, sent: now.into(), version, is_probe: false, is_unverified: false };
        assert!(member.handle_message(now, VoterId::Host(host(2)), SiteMessage::Renew(request)));
    }

    /// Makes the decisions that are due, and completes the write to the journal.
    fn settle(member: &mut SiteMember, now: Duration) {
        member.step(now);
        member.poll_write();
        member.handle_stored();
    }

    /// Has host 2 ask for a lease, and grant the current one of host 1.
    fn hear_peer(member: &mut SiteMember, now: Duration) {
        hear_request(member, now, 0);
        let version = own_record(member).version;
        let reply = RenewalReply {
            request: Renewal {
                run: 1,
                sent: now.into(),
                version,
                is_probe: false,
                is_unverified: false,
            },
            installation: 1,
            is_granted: true,
            needs_record: false,
            is_leaving: false,
            fence: Generation(0),
            takeovers: Vec::new(),
        };
        assert!(member.handle_message(now, VoterId::Host(host(2)), SiteMessage::Renewed(reply)));
    }

    #[test]
    fn bmc_is_probed_rarely_and_reported_while_it_fails() {
        let mut member = booted(&[2], false, true);
        let failing = |member: &SiteMember| member.report(at(400)).status.failing_bmc;
        let (_, access) = member.bmc_to_probe(at(0)).unwrap();
        assert_eq!(failing(&member), None);
        member.handle_bmc_probe(at(1), access, false);
        assert_eq!(failing(&member), Some(host(2)));
        assert!(member.bmc_to_probe(at(300)).is_none());

        let (_, access) = member.bmc_to_probe(at(301)).unwrap();
        member.handle_bmc_probe(at(302), access, true);
        assert_eq!(failing(&member), None);
    }

    #[test]
    fn new_password_is_probed_at_once_and_only_by_a_standby_host() {
        let mut member = booted(&[2], false, true);
        let (_, access) = member.bmc_to_probe(at(0)).unwrap();
        member.handle_bmc_probe(at(1), access, false);
        let mut site = Box::new(site(true));
        site.peers[0].bmc.as_mut().unwrap().password = BmcPassword("new".to_owned());
        member.handle_assigned(Arc::new(DesiredSet { site: Some(site), ..DesiredSet::default() }));
        assert_eq!(member.report(at(2)).status.failing_bmc, None);
        assert!(member.bmc_to_probe(at(2)).is_some());
        member.handle_vms(LocalVms::default());
        assert!(member.bmc_to_probe(at(2)).is_none());
    }

    #[test]
    fn probe_neither_causes_nor_prevents_a_takeover() {
        for has_answered in [false, true] {
            let mut member = booted(&[2], false, true);
            hear_peer(&mut member, at(200));
            let (_, access) = member.bmc_to_probe(at(205)).unwrap();
            member.handle_bmc_probe(at(206), access, has_answered);
            assert_eq!(member.taken_vms().count(), 0);
            assert_eq!(member.handle_peer_off(at(206), host(2), at(205)), [vm_id(2)]);
        }
    }

    #[test]
    fn silent_peer_that_is_off_is_taken_over_once() {
        let mut member = booted(&[2], false, true);
        assert!(member.bmcs_to_ask(at(199)).is_empty(), "the peer may have given this host up");
        hear_peer(&mut member, at(200));
        assert!(member.bmcs_to_ask(at(204)).is_empty());
        assert_eq!(member.bmcs_to_ask(at(205)).len(), 1);
        assert_eq!(member.handle_peer_off(at(206), host(2), at(205)), [vm_id(2)]);
        assert!(member.bmcs_to_ask(at(207)).is_empty());
    }

    #[test]
    fn synchronous_replica_is_promoted_only_while_the_peer_would_still_hold_its_writes() {
        for (connected_at, is_claimed) in [(None, false), (Some(91), false), (Some(92), true)] {
            let mut member = booted(&[2], false, true);
            member.handle_vms(LocalVms { synchronous: [vm_id(2)].into(), ..member.vms.clone() });
            if let Some(seconds) = connected_at {
                member.handle_intact_replicas(at(seconds), &[(vm_id(2), true)].into());
            }
            hear_peer(&mut member, at(100));
            member.handle_intact_replicas(at(105), &[(vm_id(2), false)].into());
            assert_eq!(!member.handle_peer_off(at(106), host(2), at(105)).is_empty(), is_claimed);
        }
    }

    #[test]
    fn peer_hears_of_a_takeover_although_the_control_plane_does_not_hold_it_off() {
        let mut member = booted(&[2], false, true);
        hear_peer(&mut member, at(100));
        assert_eq!(member.handle_peer_off(at(106), host(2), at(105)), [vm_id(2)]);
        let mut vm = desired_vm(2);
        vm.epoch = member.notes.takeovers[&vm_id(2)].epoch;
        let site = Some(Box::new(site(true)));
        member.handle_assigned(Arc::new(DesiredSet {
            site,
            vms: vec![vm],
            ..DesiredSet::default()
        }));
        settle(&mut member, at(110));
        assert!(member.takeovers().is_empty());

        let told = |member: &mut SiteMember, term| {
            while member.poll_message().is_some() {}
            hear_request(member, at(200), term);
            std::iter::from_fn(|| member.poll_message()).find_map(|(_, message)| match message {
                SiteMessage::Renewed(reply) => Some(reply.takeovers.len()),
                _ => None,
            })
        };
        assert_eq!(told(&mut member, 0), Some(1));
        let next = member.consensus.record(host(2)).unwrap().successor();
        member.learn(&LeaseRecord { vms: [].into(), ..next });
        assert_eq!(told(&mut member, 1), Some(0));
    }

    #[test]
    fn peer_stays_fenced_after_a_restore_of_the_control_plane() {
        let mut member = booted(&[2], false, false);
        for fence in [7, 0] {
            let mut site = Box::new(site(false));
            site.peers[0].fence = Generation(fence);
            member.handle_assigned(Arc::new(DesiredSet {
                site: Some(site),
                ..DesiredSet::default()
            }));
            settle(&mut member, at(100));
        }
        hear_request(&mut member, at(101), 0);
        let fence = std::iter::from_fn(|| member.poll_message()).find_map(|(_, it)| match it {
            SiteMessage::Renewed(reply) => Some(reply.fence),
            _ => None,
        });
        assert_eq!(fence, Some(Generation(7)));
    }

    #[test]
    fn fenced_host_has_no_lease_after_a_restart_of_its_agent() {
        let mut member = booted(&[2], true, false);
        let version = own_record(&member).version;
        let request =
            Renewal { run: 1, sent: at(1).into(), version, is_probe: false, is_unverified: false };
        let reply = RenewalReply {
            request,
            installation: 1,
            is_granted: true,
            needs_record: false,
            is_leaving: false,
            fence: Generation(7),
            takeovers: Vec::new(),
        };
        assert_eq!(member.lease(), HostLease::UNLIMITED);
        member.handle_message(at(1), VoterId::Host(host(2)), SiteMessage::Renewed(reply));
        settle(&mut member, at(1));

        let mut restarted = SiteMember::new(at(2), member.options, Arc::clone(&member.stored));
        restarted.handle_assigned(Arc::clone(&member.assigned));
        assert_eq!(restarted.lease(), HostLease::NONE);
    }

    #[test]
    fn off_is_dropped_if_the_peer_was_heard_after_the_question() {
        let mut member = booted(&[2], false, true);
        hear_peer(&mut member, at(201));
        assert_eq!(member.bmcs_to_ask(at(210)).len(), 1);
        assert!(member.handle_peer_off(at(210), host(2), at(200)).is_empty());
    }

    #[test]
    fn no_bmc_is_asked_about_a_record_that_is_known_to_be_outdated() {
        let mut member = booted(&[2], false, true);
        hear_peer(&mut member, at(100));
        hear_request(&mut member, at(101), 1);
        assert!(member.bmcs_to_ask(at(200)).is_empty());
    }

    #[test]
    fn withdrawn_offer_stays_open_until_the_standby_host_has_heard_of_that() {
        for has_bmc in [false, true] {
            let mut member = booted(&[2], true, has_bmc);
            hear_peer(&mut member, at(100));
            member.handle_vms(LocalVms::default());
            settle(&mut member, at(200));
            assert!(own_record(&member).vms.is_empty());

            let options = SiteOptions::new(host(1), 3, Timestamp(0));
            let mut rebooted = SiteMember::new(at(0), options, Arc::clone(&member.stored));
            rebooted.handle_assigned(Arc::clone(&member.assigned));
            settle(&mut rebooted, at(200));
            assert_eq!(rebooted.is_offered(vm_id(1), 0), has_bmc);
            assert_eq!(rebooted.may_start(at(200)), !has_bmc);

            hear_peer(&mut member, at(201));
            settle(&mut member, at(201));
            assert!(!member.is_offered(vm_id(1), 0));
        }
    }

    #[test]
    fn vm_is_claimed_only_with_a_spec_that_is_as_new_as_the_offer_requires() {
        for (known_at, is_claimed) in [(0, false), (5, true), (9, true)] {
            let mut member = booted(&[2], false, true);
            hear_peer(&mut member, at(100));
            let mut record = member.consensus.record(host(2)).unwrap().successor();
            record.vms.get_mut(&vm_id(2)).unwrap().released_at = Timestamp(5);
            member.learn(&record);
            let mut vms = member.vms.clone();
            vms.standby.get_mut(&vm_id(2)).unwrap().0.released_at = Timestamp(known_at);
            member.handle_vms(vms);
            assert_eq!(member.report(at(105)).status.unready.is_empty(), is_claimed);
            assert_eq!(!member.handle_peer_off(at(106), host(2), at(105)).is_empty(), is_claimed);
        }
    }

    #[test]
    fn offer_of_an_old_spec_stays_open_until_the_standby_host_has_heard_of_the_new_one() {
        let mut member = booted(&[2], true, true);
        hear_peer(&mut member, at(100));
        settle(&mut member, at(200));
        let mut vms = member.vms.clone();
        vms.owned.get_mut(&vm_id(1)).unwrap().0.released_at = Timestamp(5);
        member.handle_vms(vms);
        for seconds in [210, 220] {
            settle(&mut member, at(seconds));
        }
        assert_eq!(own_record(&member).vms[&vm_id(1)].released_at, Timestamp(5));
        assert_eq!(member.oldest_offer(vm_id(1), 0), Some(Timestamp::ZERO));

        hear_peer(&mut member, at(221));
        settle(&mut member, at(221));
        assert_eq!(member.oldest_offer(vm_id(1), 0), Some(Timestamp(5)));
    }

    #[test]
    fn lease_that_can_be_revoked_is_left_to_its_voters() {
        let mut member = booted(&[1, 2, 3], false, true);
        hear_peer(&mut member, at(100));
        assert!(member.handle_peer_off(at(201), host(2), at(200)).is_empty());
    }

    #[test]
    fn host_that_lost_its_lease_asks_no_bmc_until_the_peer_knows_of_the_new_one() {
        let mut member = booted(&[2], false, true);
        hear_peer(&mut member, at(100));
        for status in [LeaseStatus::Revoked, LeaseStatus::Active] {
            let record = LeaseRecord { status, ..own_record(&member).successor() };
            member.learn(&record);
        }
        assert!(member.may_start(at(200)) && member.bmcs_to_ask(at(200)).is_empty());
        hear_peer(&mut member, at(200));
        assert_eq!(member.bmcs_to_ask(at(205)).len(), 1);
    }

    #[test]
    fn no_bmc_is_asked_in_a_site_with_a_third_host() {
        let mut member = booted(&[2], false, true);
        hear_peer(&mut member, at(100));
        let site = Some(Box::new(DesiredSite { others: [host(3)].into(), ..site(true) }));
        let set = DesiredSet { site, standby: vec![desired_vm(2)], ..DesiredSet::default() };
        member.handle_assigned(Arc::new(set));
        assert!(member.bmcs_to_ask(at(200)).is_empty());
    }

    #[test]
    fn booted_host_with_a_bmc_waits_for_its_standby_host_despite_the_uplink() {
        for has_bmc in [false, true] {
            let mut member = booted(&[2], true, has_bmc);
            member.handle_acknowledged(at(200), EventNumber::default());
            member.step(at(200));
            assert_eq!(member.may_start(at(200)), !has_bmc);
        }
    }
}
