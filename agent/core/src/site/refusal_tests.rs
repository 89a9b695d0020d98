//! The messages that a host refuses: those from outside its site, and replayed ones.

use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::Generation;
use novacron_protocol::site::lease::HostLease;
use novacron_protocol::site::register::{
    Ballot, LeaseRecord, LeaseStatus, Proposal, RecordVersion, Register, Voter, VoterId,
};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::wire::site::{DesiredSite, Renewal, RenewalReply, SiteMessage};

use super::SiteMember;
use super::consensus::LeaseConsensus;
use super::testing::{at, empty_site, host, with_voters};

/// Returns host 1 of a site with the hosts 2 and 3, which vote on its lease of 20 s.
fn member() -> SiteMember {
    let (stored, options) = with_voters();
    let site = DesiredSite { others: [host(2), host(3)].into(), ..empty_site() };
    let set = DesiredSet { site: Some(Box::new(site)), ..DesiredSet::default() };
    let mut member = SiteMember::new(at(0), options, stored);
    member.handle_assigned(Arc::new(set));
    member
}

fn request(run: u64, sent: Duration) -> Renewal {
    Renewal {
        run,
        sent: sent.into(),
        version: RecordVersion::default(),
        is_probe: false,
        is_unverified: false,
    }
}

fn grant(run: u64, sent: Duration) -> SiteMessage {
    SiteMessage::Renewed(RenewalReply {
        request: request(run, sent),
        installation: 1,
        is_granted: true,
        needs_record: false,
        is_leaving: false,
        fence: Generation(0),
        takeovers: Vec::new(),
    })
}

fn revoked(record: &LeaseRecord) -> LeaseRecord {
    LeaseRecord { status: LeaseStatus::Revoked, ..record.successor() }
}

#[test]
fn host_of_another_site_has_no_say_in_a_lease() {
    let mut member = member();
    let before = member.consensus.clone();
    let record = before.record(host(1)).unwrap();
    let ballot = Ballot { round: 1, run: 9 };
    let proposal = Proposal { record: record.clone(), ballot, value: Some(revoked(record)) };
    for message in [
        SiteMessage::Renew(request(9, at(100))),
        grant(1, at(100)),
        SiteMessage::Propose(Box::new(proposal)),
        SiteMessage::Vote { installation: 1, register: Box::new(Register::new(revoked(record))) },
        SiteMessage::Decided(Box::new(revoked(record))),
    ] {
        assert!(!member.handle_message(at(100), VoterId::Host(host(9)), message.clone()));
        assert_eq!((&member.consensus, member.outboxes[2].len()), (&before, 0));
        assert!(self::member().handle_message(at(100), VoterId::Host(host(2)), message));
    }
}

#[test]
fn replayed_grant_does_not_extend_a_lease() {
    let (mut member, peer) = (member(), VoterId::Host(host(2)));
    assert!(member.handle_message(at(10), peer, grant(1, at(10))));
    assert!(member.handle_message(at(25), peer, grant(1, at(10))));
    // An earlier process may have had a clock that was ahead.
    assert!(!member.handle_message(at(25), peer, grant(2, at(24))));
    assert!(!member.handle_message(at(25), peer, grant(1, at(26))));
    assert_eq!(member.lease().expires_at, at(30));
}

#[test]
fn replayed_vote_does_not_count() {
    let (registers, now) = (with_voters().0.registers.clone(), at(100));
    let mut copy = registers[&host(1)].clone();
    let value = revoked(&copy.record);
    let voter = Voter { id: VoterId::Host(host(3)), installation: 1 };
    let mut proposer = LeaseConsensus::new(at(0), (host(2), 1), 2, registers, HostLease::NONE);
    let mut ask = |proposer: &LeaseConsensus| {
        copy.vote(voter, &proposer.request(host(1)).unwrap().0);
        copy.clone()
    };
    let is_active = |proposer: &LeaseConsensus| proposer.record(host(1)).unwrap().is_active();

    proposer.propose(now, value.clone());
    let promise = ask(&proposer);
    proposer.handle_vote(now, voter, &promise);
    proposer.handle_vote(now, voter, &promise);
    let acceptance = ask(&proposer);
    proposer.handle_vote(now, Voter { installation: 2, ..voter }, &acceptance);
    assert!(is_active(&proposer), "neither a promise nor another installation accepts a value");

    proposer.propose(now, value);
    let before = proposer.clone();
    proposer.handle_vote(now, voter, &promise);
    proposer.handle_vote(now, voter, &acceptance);
    assert_eq!(proposer, before, "the votes are for an earlier ballot");

    for _ in 0..2 {
        let vote = ask(&proposer);
        proposer.handle_vote(now, voter, &vote);
    }
    assert!(!is_active(&proposer));
}
