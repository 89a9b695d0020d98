//! Tests of Raft membership changes, the autopilot and recovery from quorum loss.

use std::time::Duration;

use novacron_controlplane_core::apply::RaftConfiguration;
use novacron_controlplane_core::command::{
    ClusterCommand, ImageCommand, NewToken, Redemption, VmCommand,
};
use novacron_controlplane_core::controllers::autopilot::Autopilot;
use novacron_controlplane_core::controllers::membership::{self, MemberProgress, MembershipStep};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::member::{MemberRole, MemberSpec};
use novacron_controlplane_core::{Command, Outcome, RejectionCode};
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{Digest, LogIndex, MemberId, Millis, Timestamp};

use crate::fixture::{self, Fixture, host, vm};

/// Builds a cluster with `voters` Raft voters, led by member 1, plus one joining member. Also
/// returns the joining member's id.
fn group(voters: u8) -> (Fixture, MemberId) {
    let mut lab = Fixture::new();
    for id in 2..=voters + 1 {
        admit(&mut lab, id, None);
    }
    configure(&mut lab, voters.into(), 0);
    (lab, MemberId(u64::from(voters) + 1))
}

fn member_token(lab: &Fixture, n: u128, replaces: Option<MemberId>) -> NewToken {
    let mut token = fixture::new_token(n, lab.now);
    (token.spec.role, token.spec.replaces) = (JoinRole::Member, replaces);
    token
}

fn admit(lab: &mut Fixture, id: u8, replaces: Option<MemberId>) {
    let token = member_token(lab, u128::from(id) + 70, replaces);
    let join = Redemption {
        role: JoinRole::Member,
        member: Some(fixture::addresses(id)),
        ..fixture::redemption(token.id, id.into())
    };
    lab.apply(Command::create(token)).unwrap();
    lab.apply(ClusterCommand::Redeem(join)).unwrap();
}

/// Applies a Raft configuration with the given numbers of voters and learners. Member ids start at
/// 1, voters first.
fn configure(lab: &mut Fixture, voters: u64, learners: u64) {
    let ids = |range: std::ops::RangeInclusive<u64>| range.map(MemberId).collect();
    let (voters, learners) = (ids(1..=voters), ids(voters + 1..=voters + learners));
    lab.index += 1;
    lab.state.apply_configuration(LogIndex(lab.index), &RaftConfiguration { voters, learners });
}

/// A reachable voter that has caught up.
fn up(lab: &Fixture, id: u64) -> MemberProgress {
    let matched = LogIndex(lab.index);
    MemberProgress { member: MemberId(id), matched, votes: true, is_active: true }
}

fn down(lab: &Fixture, id: u64) -> MemberProgress {
    MemberProgress { is_active: false, ..up(lab, id) }
}

fn learner(lab: &Fixture, id: u64) -> MemberProgress {
    MemberProgress { votes: false, ..up(lab, id) }
}

fn next(lab: &Fixture, members: &[MemberProgress]) -> Option<MembershipStep> {
    membership::next_step(&lab.state, MemberId(1), members)
}

#[test]
fn learner_is_promoted_and_leaving_leader_transfers_leadership() {
    let (mut lab, two) = group(1);
    let one = MemberId(1);
    assert_eq!(next(&lab, &[up(&lab, 1)]), Some(MembershipStep::AddLearner(two)));
    configure(&mut lab, 1, 1);
    let empty_log = MemberProgress { matched: LogIndex(0), ..learner(&lab, 2) };
    assert_eq!(next(&lab, &[up(&lab, 1), empty_log]), None);
    assert_eq!(next(&lab, &[up(&lab, 1), learner(&lab, 2)]), Some(MembershipStep::Promote(two)));
    configure(&mut lab, 2, 0);
    let both = [up(&lab, 1), up(&lab, 2)];
    assert_eq!(next(&lab, &both), None);
    lab.apply(Command::delete::<MemberSpec>(one, None)).unwrap();
    assert_eq!(next(&lab, &both), Some(MembershipStep::TransferLeadership(two)));
    assert_eq!(
        membership::next_step(&lab.state, two, &both),
        None,
        "it has the only copy of an image"
    );
    let unreachable = [down(&lab, 1), up(&lab, 2), up(&lab, 3)];
    assert_eq!(
        membership::next_step(&lab.state, two, &unreachable),
        Some(MembershipStep::Remove(one))
    );
    lab.apply(ImageCommand::AddHolder { image: fixture::image(), member: two }).unwrap();
    assert_eq!(membership::next_step(&lab.state, two, &both), Some(MembershipStep::Remove(one)));
}

#[test]
fn a_learner_that_the_group_lost_is_added_again() {
    let (mut lab, two) = group(1);
    configure(&mut lab, 1, 1);
    assert_eq!(next(&lab, &[up(&lab, 1)]), Some(MembershipStep::AddLearner(two)));
}

#[test]
fn member_is_removed_only_if_a_quorum_remains() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let three = MemberId(3);
    lab.apply(Command::delete::<MemberSpec>(three, None)).unwrap();
    let remove = Some(MembershipStep::Remove(three));
    assert_eq!(next(&lab, &[up(&lab, 1), up(&lab, 2), down(&lab, 3)]), remove);
    assert_eq!(next(&lab, &[up(&lab, 1), up(&lab, 2), up(&lab, 3)]), remove);
    let one_of_two = [up(&lab, 1), down(&lab, 2), up(&lab, 3)];
    assert_eq!(next(&lab, &one_of_two), None, "one of two voters is no quorum");
}

#[test]
fn leaving_leader_picks_a_reachable_remaining_voter() {
    let (mut lab, _) = group(3);
    configure(&mut lab, 4, 0);
    for id in [1, 4] {
        lab.apply(Command::delete::<MemberSpec>(MemberId(id), None)).unwrap();
    }
    let behind = MemberProgress { matched: LogIndex(1), ..up(&lab, 2) };
    let members = [up(&lab, 1), behind, down(&lab, 3), down(&lab, 4)];
    assert_eq!(next(&lab, &members), Some(MembershipStep::TransferLeadership(MemberId(2))));
    let alone = [up(&lab, 1), down(&lab, 2), down(&lab, 3), down(&lab, 4)];
    assert_eq!(next(&lab, &alone), None);
}

#[test]
fn group_member_missing_from_the_state_is_removed() {
    let (mut lab, two) = group(1);
    lab.apply(Command::delete::<MemberSpec>(two, None)).unwrap();
    assert!(lab.state.member(two).is_none(), "a joining member is deleted immediately");
    let members = [up(&lab, 1), learner(&lab, 2)];
    assert_eq!(
        next(&lab, &members),
        Some(MembershipStep::Remove(two)),
        "its addition was already in flight"
    );
    assert_eq!(
        membership::next_step(&lab.state, two, &[up(&lab, 2)]),
        None,
        "a leader does not remove itself"
    );
}

#[test]
fn replacement_is_one_joint_configuration_change() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let (old, new) = (MemberId(3), MemberId(4));
    admit(&mut lab, 4, Some(old));
    configure(&mut lab, 3, 1);
    let replace = Some(MembershipStep::Replace { old, new });
    let dead = [up(&lab, 1), up(&lab, 2), down(&lab, 3), learner(&lab, 4)];
    assert_eq!(next(&lab, &dead), replace);
    let alive = [up(&lab, 1), up(&lab, 2), up(&lab, 3), learner(&lab, 4)];
    assert_eq!(next(&lab, &alive), replace);
    let unreachable = MemberProgress { is_active: false, ..learner(&lab, 4) };
    let joiner_gone = [up(&lab, 1), up(&lab, 2), up(&lab, 3), unreachable];
    assert_eq!(next(&lab, &joiner_gone), None, "an unreachable learner is not promoted");

    lab.index += 1;
    let voters = [1, 2, 4].map(MemberId).to_vec();
    let replaced = RaftConfiguration { voters, learners: vec![] };
    lab.state.apply_configuration(LogIndex(lab.index), &replaced);
    assert!(lab.state.member(old).is_none());
    assert_eq!(lab.state.revoked().collect::<Vec<_>>(), [&Peer::Member(old)]);
    assert_eq!(lab.state.member(new).unwrap().status.replaces, None);
}

#[test]
fn replaced_leader_transfers_leadership_first() {
    let (mut lab, _) = group(2);
    let one = MemberId(1);
    admit(&mut lab, 4, Some(one));
    configure(&mut lab, 2, 2);
    lab.apply(Command::delete::<MemberSpec>(MemberId(3), None)).unwrap();
    let three = [up(&lab, 1), up(&lab, 2), learner(&lab, 4)];
    assert_eq!(next(&lab, &three), Some(MembershipStep::TransferLeadership(MemberId(2))));

    let (mut lab, _) = group(1);
    lab.apply(Command::delete::<MemberSpec>(MemberId(2), None)).unwrap();
    admit(&mut lab, 3, Some(one));
    let new = MemberId(3);
    let alone = [up(&lab, 1), learner(&lab, 3)];
    let learning = RaftConfiguration { voters: vec![one], learners: vec![new] };
    lab.index += 1;
    lab.state.apply_configuration(LogIndex(lab.index), &learning);
    let alone = alone.map(|progress| MemberProgress { matched: LogIndex(lab.index), ..progress });
    assert_eq!(
        next(&lab, &alone),
        Some(MembershipStep::Promote(new)),
        "no other voter can become leader"
    );
    lab.index += 1;
    let both = RaftConfiguration { voters: vec![one, new], learners: vec![] };
    lab.state.apply_configuration(LogIndex(lab.index), &both);
    lab.apply(ImageCommand::AddHolder { image: fixture::image(), member: new }).unwrap();
    let both = [up(&lab, 1), up(&lab, 3)];
    assert_eq!(next(&lab, &both), Some(MembershipStep::TransferLeadership(new)));
    assert_eq!(membership::next_step(&lab.state, new, &both), Some(MembershipStep::Remove(one)));
}

#[test]
fn replacement_may_reuse_name_and_address() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let token = member_token(&lab, 99, Some(MemberId(3)));
    let join = |key| Redemption {
        role: JoinRole::Member,
        member: Some(fixture::addresses(3)),
        name: fixture::name("h3"),
        ..fixture::redemption(token.id, key)
    };
    lab.apply(Command::create(token.clone())).unwrap();
    assert_eq!(lab.apply(ClusterCommand::Redeem(join(50))), Ok(Outcome::Member(MemberId(4))));
    let gone = member_token(&lab, 98, Some(MemberId(9)));
    let refused = lab.apply(Command::create(gone)).unwrap_err();
    assert_eq!(refused.code, RejectionCode::NotFound);
}

/// Runs the autopilot (the controller that removes dead members) at each second in the range
/// `seconds`. Applies and returns its commands.
fn watch(
    lab: &mut Fixture,
    autopilot: &mut Autopilot,
    seconds: std::ops::Range<u64>,
    unreachable: &[u64],
) -> Vec<Command> {
    let mut done = Vec::new();
    for second in seconds {
        let now = Duration::from_secs(second);
        lab.now = 1_000 + second;
        let ids: Vec<u64> = lab.state.members().map(|member| member.meta.id.0).collect();
        let seen = |id: &u64| if unreachable.contains(id) { down(lab, *id) } else { up(lab, *id) };
        let group: Vec<MemberProgress> = ids.iter().map(seen).collect();
        autopilot.handle_group(now, &group);
        while let Some(command) = autopilot.reconcile(now, lab.clock(), &lab.state) {
            lab.apply(command.clone()).unwrap();
            done.push(command);
            assert!(done.len() < 20, "the autopilot did not converge: {done:?}");
        }
    }
    done
}

const TIMEOUT: Duration = Duration::from_secs(10);

#[test]
fn reachability_changes_are_recorded_once() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let mut autopilot = Autopilot::new(Duration::ZERO, TIMEOUT);
    assert_eq!(watch(&mut lab, &mut autopilot, 0..5, &[]), []);
    let three = MemberId(3);
    let noted =
        |since| Command::Cluster(ClusterCommand::SetReachability { members: vec![(three, since)] });
    let since = Some(Timestamp(1_004_000));
    assert_eq!(watch(&mut lab, &mut autopilot, 5..400, &[3]), [noted(since)]);
    let mut next = Autopilot::new(Duration::from_secs(400), TIMEOUT);
    assert_eq!(
        watch(&mut lab, &mut next, 400..500, &[3]),
        [],
        "a new leader does not record it again"
    );
    assert_eq!(watch(&mut lab, &mut next, 500..600, &[]), [noted(None)]);
}

#[test]
fn autopilot_removes_dead_members_down_to_three_voters() {
    let (mut lab, _) = group(4);
    configure(&mut lab, 5, 0);
    let mut autopilot = Autopilot::new(Duration::ZERO, TIMEOUT);
    const NONE: [u64; 0] = [];
    let removals = |done: Vec<Command>| -> Vec<u64> {
        let removed = |command| match command {
            Command::Delete { id: ResourceId::Member(member), .. } => Some(member.0),
            _ => None,
        };
        done.into_iter().filter_map(removed).collect()
    };
    let done = watch(&mut lab, &mut autopilot, 0..2_000, &[4, 5]);
    assert_eq!(removals(done), NONE, "off by default");
    lab.apply(ClusterCommand::SetAutopilot { remove_dead_after: Some(Millis(3_000_000)) }).unwrap();
    assert_eq!(removals(watch(&mut lab, &mut autopilot, 2_000..2_900, &[4, 5])), NONE, "too early");
    assert_eq!(removals(watch(&mut lab, &mut autopilot, 2_900..3_100, &[4, 5])), [4], "one by one");
    let settle = |lab: &mut Fixture, voters: &[u64]| {
        lab.index += 1;
        let voters = voters.iter().copied().map(MemberId).collect();
        let left = RaftConfiguration { voters, learners: vec![] };
        lab.state.apply_configuration(LogIndex(lab.index), &left);
    };
    settle(&mut lab, &[1, 2, 3, 5]);
    assert_eq!(removals(watch(&mut lab, &mut autopilot, 3_100..3_200, &[5])), [5]);
    settle(&mut lab, &[1, 2, 3]);
    let done = watch(&mut lab, &mut autopilot, 3_200..9_000, &[3]);
    assert_eq!(removals(done), NONE, "two voters would survive no loss");
}

#[test]
fn new_leader_grants_unseen_members_a_grace_period() {
    let (mut lab, _) = group(4);
    configure(&mut lab, 5, 0);
    lab.apply(ClusterCommand::SetAutopilot { remove_dead_after: Some(Millis(3_000_000)) }).unwrap();
    let mut autopilot = Autopilot::new(Duration::ZERO, TIMEOUT);
    watch(&mut lab, &mut autopilot, 0..20, &[4, 5]);
    // All five members were down for a day. Members 1 to 3 are back, but 4 and 5 are still
    // unreachable.
    let mut next = Autopilot::new(Duration::from_secs(90_000), TIMEOUT);
    assert_eq!(watch(&mut lab, &mut next, 90_000..90_599, &[4, 5]), []);
    let reachable =
        Command::Cluster(ClusterCommand::SetReachability { members: vec![(MemberId(5), None)] });
    assert_eq!(watch(&mut lab, &mut next, 90_599..90_600, &[4]), [reachable]);
    let removed = Command::delete::<MemberSpec>(MemberId(4), None);
    assert_eq!(watch(&mut lab, &mut next, 90_600..90_700, &[4]), [removed]);
}

#[test]
fn image_import_ends_when_voters_without_the_image_leave() {
    let (mut lab, _) = group(2);
    configure(&mut lab, 3, 0);
    let (mut new, operation) = (fixture::new_image(), fixture::operation(900));
    (new.name, new.boot.image.0, new.operation) =
        (fixture::name("more"), Digest([9; 32]), operation);
    lab.apply(ImageCommand::Import(new)).unwrap();
    let is_open = |lab: &Fixture| lab.state.operation(operation).unwrap().is_open();
    assert!(is_open(&lab), "one of three voters has it");
    lab.index += 1;
    let alone = RaftConfiguration { voters: vec![MemberId(1)], learners: vec![] };
    lab.state.apply_configuration(LogIndex(lab.index), &alone);
    assert!(!is_open(&lab));
}

#[test]
fn unsafe_removal_and_leadership_transfer_are_rejected() {
    let (mut lab, learning) = group(3);
    let unreachable = vec![(MemberId(3), Some(lab.clock()))];
    lab.apply(ClusterCommand::SetReachability { members: unreachable }).unwrap();
    let remove = |id| Command::delete::<MemberSpec>(MemberId(id), None);
    let rejection = lab.apply(remove(2)).unwrap_err();
    assert_eq!(
        rejection.message,
        "cannot remove member h2: only 1 of 2 remaining voters are reachable, too few for a quorum"
    );
    let lead = |to| Command::Cluster(ClusterCommand::TransferLeadership { to: Some(to) });
    for id in [learning, MemberId(3)] {
        assert_eq!(lab.apply(lead(id)).unwrap_err().code, RejectionCode::Conflict);
    }
    lab.apply(lead(MemberId(2))).unwrap();
    lab.apply(remove(3)).unwrap();
    assert_eq!(lab.state.member(MemberId(3)).unwrap().status.role, MemberRole::Leaving);
}

#[test]
fn recovery_revokes_other_members_and_resyncs_hosts() {
    let (mut lab, _) = group(3);
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web-1").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let open = lab.token(55, JoinRole::Member, 5);
    let before = lab.state.clone();

    let two = MemberId(2);
    lab.apply(ClusterCommand::Recover { survivor: two, last: LogIndex(lab.index) }).unwrap();
    let members: Vec<_> =
        lab.state.members().map(|member| (member.meta.id, member.status.role)).collect();
    assert_eq!(members, [(two, MemberRole::Voter)]);
    assert!(lab.state.token(open).is_none(), "a lost entry may have used the token up");
    // Recovery from quorum loss also revokes ids that no known member has, such as 5. The surviving
    // member may lack the Raft log entries that gave those ids to new members.
    let revoked: Vec<_> = lab.state.revoked().copied().collect();
    assert!(
        [1, 3, 4, 5, 100]
            .map(|id| Peer::Member(MemberId(id)))
            .iter()
            .all(|id| revoked.contains(id))
    );
    assert!(!revoked.contains(&Peer::Member(two)));
    assert_eq!(lab.state.desired_set(host(1)), None, "the host must resync first");
    let [old, new] =
        [&before, &lab.state].map(|state| state.host(host(1)).unwrap().status.generation);
    assert!(new > old);

    lab.now += 400 * 24 * 3600;
    admit(&mut lab, 6, None);
    assert!(lab.state.member(MemberId(101)).is_some(), "ids are never used again");
    lab.apply(Command::delete::<MemberSpec>(MemberId(101), None)).unwrap();
    assert!(
        lab.state.revoked().any(|peer| *peer == Peer::Member(MemberId(1))),
        "member revocations never expire"
    );
}
