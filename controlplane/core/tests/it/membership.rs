//! Who votes, told as stories: the leader's next step, members that fall silent, one that goes on alone.

use std::time::Duration;

use crate::fixture::{Fixture, host, vm};
use novacron_controlplane_core::apply::Configuration;
use novacron_controlplane_core::autopilot::Autopilot;
use novacron_controlplane_core::command::{NewToken, Redemption};
use novacron_controlplane_core::member::MemberRole;
use novacron_controlplane_core::membership::{self, Progress, Step};
use novacron_controlplane_core::{Command, Outcome, RefusalCode};
use novacron_protocol::join_token::JoinRole;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Digest, LogIndex, MemberId, Millis, Timestamp};

/// A fleet of `voters` members, the first of which leads, and the next one that was let in.
fn group(voters: u8) -> (Fixture, MemberId) {
    let mut lab = Fixture::new();
    for id in 2..=voters + 1 {
        let_in(&mut lab, id, None);
    }
    configure(&mut lab, voters.into(), 0);
    (lab, MemberId(u64::from(voters) + 1))
}

fn let_in(lab: &mut Fixture, id: u8, replaces: Option<MemberId>) {
    let token = crate::fixture::new_token(u128::from(id) + 70, lab.now);
    let token = NewToken { role: JoinRole::Member, replaces, ..token };
    let join = Redemption {
        role: JoinRole::Member,
        member: Some(crate::fixture::addresses(id)),
        ..crate::fixture::redemption(token.id, id.into())
    };
    lab.apply(Command::CreateToken(token)).unwrap();
    lab.apply(Command::Redeem(join)).unwrap();
}

/// Brings a configuration of the first members as voters, and the next as learners, into effect.
fn configure(lab: &mut Fixture, voters: u64, learners: u64) {
    let ids = |range: std::ops::RangeInclusive<u64>| range.map(MemberId).collect();
    let (voters, learners) = (ids(1..=voters), ids(voters + 1..=voters + learners));
    lab.index += 1;
    lab.state.apply_configuration(LogIndex(lab.index), &Configuration { voters, learners });
}

/// A member of the Raft group that is heard and has everything.
fn up(lab: &Fixture, id: u64) -> Progress {
    let matched = LogIndex(lab.index);
    Progress { member: MemberId(id), matched, votes: true, is_active: true }
}

fn down(lab: &Fixture, id: u64) -> Progress {
    Progress { is_active: false, ..up(lab, id) }
}

fn learner(lab: &Fixture, id: u64) -> Progress {
    Progress { votes: false, ..up(lab, id) }
}

fn next(lab: &Fixture, members: &[Progress]) -> Option<Step> {
    membership::next_step(&lab.state, MemberId(1), members)
}

#[test]
fn a_newcomer_learns_then_votes_and_a_leaving_leader_hands_over_first() {
    let (mut lab, two) = group(1);
    let one = MemberId(1);
    assert_eq!(next(&lab, &[up(&lab, 1)]), Some(Step::AddLearner(two)));
    configure(&mut lab, 1, 1);
    let nothing_yet = Progress { matched: LogIndex(0), ..learner(&lab, 2) };
    assert_eq!(next(&lab, &[up(&lab, 1), nothing_yet]), None);
    assert_eq!(next(&lab, &[up(&lab, 1), learner(&lab, 2)]), Some(Step::Promote(two)));
    configure(&mut lab, 2, 0);
    let both = [up(&lab, 1), up(&lab, 2)];
    assert_eq!(next(&lab, &both), None);
    lab.apply(Command::RemoveMember { member: one }).unwrap();
    assert_eq!(next(&lab, &both), Some(Step::TransferLead(two)));
    assert_eq!(
        membership::next_step(&lab.state, two, &both),
        None,
        "it has the only copy of an image"
    );
    let silent = [down(&lab, 1), up(&lab, 2), up(&lab, 3)];
    assert_eq!(membership::next_step(&lab.state, two, &silent), Some(Step::Remove(one)));
    lab.apply(Command::HoldImage { image: crate::fixture::image(), member: two }).unwrap();
    assert_eq!(membership::next_step(&lab.state, two, &both), Some(Step::Remove(one)));
}

#[test]
fn a_learner_that_the_group_lost_is_added_again() {
    let (mut lab, two) = group(1);
    configure(&mut lab, 1, 1);
    assert_eq!(next(&lab, &[up(&lab, 1)]), Some(Step::AddLearner(two)));
}

#[test]
fn a_member_is_taken_out_only_while_those_who_stay_can_go_on() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let three = MemberId(3);
    lab.apply(Command::RemoveMember { member: three }).unwrap();
    let remove = Some(Step::Remove(three));
    assert_eq!(next(&lab, &[up(&lab, 1), up(&lab, 2), down(&lab, 3)]), remove);
    assert_eq!(next(&lab, &[up(&lab, 1), up(&lab, 2), up(&lab, 3)]), remove);
    let one_of_two = [up(&lab, 1), down(&lab, 2), up(&lab, 3)];
    assert_eq!(next(&lab, &one_of_two), None, "one of two cannot let anybody in again");
}

#[test]
fn a_leaving_leader_hands_over_to_a_voter_that_is_there_and_stays() {
    let (mut lab, _) = group(3);
    configure(&mut lab, 4, 0);
    for id in [1, 4] {
        lab.apply(Command::RemoveMember { member: MemberId(id) }).unwrap();
    }
    let behind = Progress { matched: LogIndex(1), ..up(&lab, 2) };
    let members = [up(&lab, 1), behind, down(&lab, 3), down(&lab, 4)];
    assert_eq!(next(&lab, &members), Some(Step::TransferLead(MemberId(2))));
    let alone = [up(&lab, 1), down(&lab, 2), down(&lab, 3), down(&lab, 4)];
    assert_eq!(next(&lab, &alone), None);
}

#[test]
fn a_member_of_the_group_that_the_state_forgot_is_taken_out() {
    let (mut lab, two) = group(1);
    lab.apply(Command::RemoveMember { member: two }).unwrap();
    assert!(lab.state.member(two).is_none(), "who is only joining is forgotten at once");
    let members = [up(&lab, 1), learner(&lab, 2)];
    assert_eq!(next(&lab, &members), Some(Step::Remove(two)), "but was being added");
    assert_eq!(membership::next_step(&lab.state, two, &[up(&lab, 2)]), None, "not by itself");
}

#[test]
fn a_newcomer_takes_over_the_vote_of_the_one_it_replaces_in_one_step() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let (old, new) = (MemberId(3), MemberId(4));
    let_in(&mut lab, 4, Some(old));
    configure(&mut lab, 3, 1);
    let replace = Some(Step::Replace { old, new });
    let dead = [up(&lab, 1), up(&lab, 2), down(&lab, 3), learner(&lab, 4)];
    assert_eq!(next(&lab, &dead), replace);
    let alive = [up(&lab, 1), up(&lab, 2), up(&lab, 3), learner(&lab, 4)];
    assert_eq!(next(&lab, &alive), replace);
    let silent = Progress { is_active: false, ..learner(&lab, 4) };
    let newcomer_gone = [up(&lab, 1), up(&lab, 2), up(&lab, 3), silent];
    assert_eq!(next(&lab, &newcomer_gone), None, "nobody votes who is not there");

    lab.index += 1;
    let voters = [1, 2, 4].map(MemberId).to_vec();
    let replaced = Configuration { voters, learners: vec![] };
    lab.state.apply_configuration(LogIndex(lab.index), &replaced);
    assert!(lab.state.member(old).is_none());
    assert_eq!(lab.state.revoked().collect::<Vec<_>>(), [&Peer::Member(old)]);
    assert_eq!(lab.state.member(new).unwrap().replaces, None);
}

#[test]
fn a_leader_that_is_replaced_hands_over_first_even_to_its_heir() {
    let (mut lab, _) = group(2);
    let one = MemberId(1);
    let_in(&mut lab, 4, Some(one));
    configure(&mut lab, 2, 2);
    lab.apply(Command::RemoveMember { member: MemberId(3) }).unwrap();
    let three = [up(&lab, 1), up(&lab, 2), learner(&lab, 4)];
    assert_eq!(next(&lab, &three), Some(Step::TransferLead(MemberId(2))));

    let (mut lab, _) = group(1);
    lab.apply(Command::RemoveMember { member: MemberId(2) }).unwrap();
    let_in(&mut lab, 3, Some(one));
    let new = MemberId(3);
    let alone = [up(&lab, 1), learner(&lab, 3)];
    let learning = Configuration { voters: vec![one], learners: vec![new] };
    lab.index += 1;
    lab.state.apply_configuration(LogIndex(lab.index), &learning);
    let alone = alone.map(|progress| Progress { matched: LogIndex(lab.index), ..progress });
    assert_eq!(next(&lab, &alone), Some(Step::Promote(new)), "nobody else could lead meanwhile");
    lab.index += 1;
    let both = Configuration { voters: vec![one, new], learners: vec![] };
    lab.state.apply_configuration(LogIndex(lab.index), &both);
    lab.apply(Command::HoldImage { image: crate::fixture::image(), member: new }).unwrap();
    let both = [up(&lab, 1), up(&lab, 3)];
    assert_eq!(next(&lab, &both), Some(Step::TransferLead(new)));
    assert_eq!(membership::next_step(&lab.state, new, &both), Some(Step::Remove(one)));
}

#[test]
fn a_lost_machine_comes_back_under_its_name_and_address_as_another_member() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let token = NewToken {
        role: JoinRole::Member,
        replaces: Some(MemberId(3)),
        ..crate::fixture::new_token(99, lab.now)
    };
    let join = |key| Redemption {
        role: JoinRole::Member,
        member: Some(crate::fixture::addresses(3)),
        name: crate::fixture::name("h3"),
        ..crate::fixture::redemption(token.id, key)
    };
    lab.apply(Command::CreateToken(token.clone())).unwrap();
    assert_eq!(lab.apply(Command::Redeem(join(50))), Ok(Outcome::Member(MemberId(4))));
    let gone = NewToken { replaces: Some(MemberId(9)), ..crate::fixture::new_token(98, lab.now) };
    let refused = lab.apply(Command::CreateToken(gone)).unwrap_err();
    assert_eq!(refused.code, RefusalCode::NotFound);
}

/// Has the autopilot look at the group every second until `seconds`, and apply what it proposes.
fn watch(
    lab: &mut Fixture,
    autopilot: &mut Autopilot,
    seconds: std::ops::Range<u64>,
    silent: &[u64],
) -> Vec<Command> {
    let mut done = Vec::new();
    for second in seconds {
        let now = Duration::from_secs(second);
        lab.now = 1_000 + second;
        let ids: Vec<u64> = lab.state.members().map(|member| member.id.0).collect();
        let seen = |id: &u64| if silent.contains(id) { down(lab, *id) } else { up(lab, *id) };
        let group: Vec<Progress> = ids.iter().map(seen).collect();
        autopilot.handle_group(now, &group);
        while let Some(command) = autopilot.reconcile(now, lab.clock(), &lab.state) {
            lab.apply(command.clone()).unwrap();
            done.push(command);
            assert!(done.len() < 20, "the autopilot does not come to rest: {done:?}");
        }
    }
    done
}

const SILENCE: Duration = Duration::from_secs(10);

#[test]
fn silence_is_put_on_record_once_with_its_beginning_and_so_is_its_end() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let mut autopilot = Autopilot::new(Duration::ZERO, SILENCE);
    assert_eq!(watch(&mut lab, &mut autopilot, 0..5, &[]), []);
    let three = MemberId(3);
    let noted = |since| Command::NoteSilence { members: vec![(three, since)] };
    let since = Some(Timestamp(1_004_000));
    assert_eq!(watch(&mut lab, &mut autopilot, 5..400, &[3]), [noted(since)]);
    let mut next = Autopilot::new(Duration::from_secs(400), SILENCE);
    assert_eq!(watch(&mut lab, &mut next, 400..500, &[3]), [], "the next leader knows it");
    assert_eq!(watch(&mut lab, &mut next, 500..600, &[]), [noted(None)]);
}

#[test]
fn dead_members_are_taken_out_when_the_policy_says_so_and_three_voters_are_left() {
    let (mut lab, _) = group(4);
    configure(&mut lab, 5, 0);
    let mut autopilot = Autopilot::new(Duration::ZERO, SILENCE);
    const NOBODY: [u64; 0] = [];
    let removals = |done: Vec<Command>| -> Vec<u64> {
        let removed = |command| match command {
            Command::RemoveMember { member } => Some(member.0),
            _ => None,
        };
        done.into_iter().filter_map(removed).collect()
    };
    let done = watch(&mut lab, &mut autopilot, 0..2_000, &[4, 5]);
    assert_eq!(removals(done), NOBODY, "off by default");
    lab.apply(Command::SetAutopilot { remove_dead_after: Some(Millis(3_000_000)) }).unwrap();
    assert_eq!(
        removals(watch(&mut lab, &mut autopilot, 2_000..2_900, &[4, 5])),
        NOBODY,
        "too early"
    );
    assert_eq!(removals(watch(&mut lab, &mut autopilot, 2_900..3_100, &[4, 5])), [4], "one by one");
    let settle = |lab: &mut Fixture, voters: &[u64]| {
        lab.index += 1;
        let voters = voters.iter().copied().map(MemberId).collect();
        let left = Configuration { voters, learners: vec![] };
        lab.state.apply_configuration(LogIndex(lab.index), &left);
    };
    settle(&mut lab, &[1, 2, 3, 5]);
    assert_eq!(removals(watch(&mut lab, &mut autopilot, 3_100..3_200, &[5])), [5]);
    settle(&mut lab, &[1, 2, 3]);
    let done = watch(&mut lab, &mut autopilot, 3_200..9_000, &[3]);
    assert_eq!(removals(done), NOBODY, "two voters would survive no loss");
}

#[test]
fn a_leader_waits_for_members_that_it_has_never_heard_before_it_takes_them_out() {
    let (mut lab, _) = group(4);
    configure(&mut lab, 5, 0);
    lab.apply(Command::SetAutopilot { remove_dead_after: Some(Millis(3_000_000)) }).unwrap();
    let mut autopilot = Autopilot::new(Duration::ZERO, SILENCE);
    watch(&mut lab, &mut autopilot, 0..20, &[4, 5]);
    // Then all are down for a day, and three come back first.
    let mut next = Autopilot::new(Duration::from_secs(90_000), SILENCE);
    assert_eq!(watch(&mut lab, &mut next, 90_000..90_599, &[4, 5]), []);
    let heard = Command::NoteSilence { members: vec![(MemberId(5), None)] };
    assert_eq!(watch(&mut lab, &mut next, 90_599..90_600, &[4]), [heard]);
    let removed = Command::RemoveMember { member: MemberId(4) };
    assert_eq!(watch(&mut lab, &mut next, 90_600..90_700, &[4]), [removed]);
}

#[test]
fn an_import_ends_when_those_are_gone_who_lacked_the_image() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let (mut new, operation) = (crate::fixture::new_image(), crate::fixture::operation(900));
    (new.name, new.boot.image.0, new.operation) =
        (crate::fixture::name("more"), Digest([9; 32]), operation);
    lab.apply(Command::CreateImage(new)).unwrap();
    let is_open = |lab: &Fixture| lab.state.operation(operation).unwrap().is_open();
    assert!(is_open(&lab), "one of three voters has it");
    lab.index += 1;
    let alone = Configuration { voters: vec![MemberId(1)], learners: vec![] };
    lab.state.apply_configuration(LogIndex(lab.index), &alone);
    assert!(!is_open(&lab));
}

#[test]
fn nobody_is_removed_or_made_to_lead_whom_the_group_cannot_do_without() {
    let (mut lab, learning) = group(3);
    let silent = vec![(MemberId(3), Some(lab.clock()))];
    lab.apply(Command::NoteSilence { members: silent }).unwrap();
    let remove = |id| Command::RemoveMember { member: MemberId(id) };
    let refusal = lab.apply(remove(2)).unwrap_err();
    assert_eq!(
        refusal.message,
        "without member h2 only 1 of 2 voters are heard, and nothing could be changed any more"
    );
    let lead = |to| Command::TransferLead { to: Some(to) };
    for id in [learning, MemberId(3)] {
        assert_eq!(lab.apply(lead(id)).unwrap_err().code, RefusalCode::Conflict);
    }
    lab.apply(lead(MemberId(2))).unwrap();
    lab.apply(remove(3)).unwrap();
    assert_eq!(lab.state.member(MemberId(3)).unwrap().role, MemberRole::Leaving);
}

#[test]
fn who_goes_on_alone_refuses_all_others_for_ever_and_asks_the_hosts_first() {
    let (mut lab, _) = group(3);
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web-1").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let open = lab.token(55, JoinRole::Member, 5);
    let before = lab.state.clone();

    let two = MemberId(2);
    lab.apply(Command::Recover { survivor: two, last: LogIndex(lab.index) }).unwrap();
    let members: Vec<_> = lab.state.members().map(|member| (member.id, member.role)).collect();
    assert_eq!(members, [(two, MemberRole::Voter)]);
    assert!(lab.state.token(open).is_none(), "it may have been used up by what is lost");
    // Member 5 may have been let in by an entry that nobody has any more.
    let revoked: Vec<_> = lab.state.revoked().copied().collect();
    assert!(
        [1, 3, 4, 5, 100]
            .map(|id| Peer::Member(MemberId(id)))
            .iter()
            .all(|id| revoked.contains(id))
    );
    assert!(!revoked.contains(&Peer::Member(two)));
    assert_eq!(lab.state.desired_set(host(1)), None, "it knows what is lost");
    let [old, new] = [&before, &lab.state].map(|state| state.host(host(1)).unwrap().generation);
    assert!(new > old);

    lab.now += 400 * 24 * 3600;
    let_in(&mut lab, 6, None);
    assert!(lab.state.member(MemberId(101)).is_some(), "ids are never used again");
    lab.apply(Command::RemoveMember { member: MemberId(101) }).unwrap();
    assert!(lab.state.revoked().any(|peer| *peer == Peer::Member(MemberId(1))), "for ever");
}
