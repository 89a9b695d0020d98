//! Raft as a member runs it: groups of drivers, and drivers among peers that are not as they should.

mod adversity;
mod fixture;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fixture::{
    Group, Kept, Net, PATIENCE, create_user, eventually, first_snapshot, open_by_hand, user,
};
use novacron_controlplane::cluster::Status;
use novacron_controlplane::raft::{
    Loaded, LogStore as _, MembershipChange, ProposeRefusal, SegmentStore,
};
use novacron_controlplane_core::member::MemberRole;
use novacron_controlplane_core::{Command, Envelope};
use novacron_protocol::{LogIndex, MemberId, Timestamp};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_acknowledged_by_three_is_on_all_three() {
    let group = Group::of_three().await;
    let mut last = LogIndex(0);
    for n in 1..=20 {
        last = group.write(n).await;
    }
    let mut digests = BTreeSet::new();
    for id in 1..=3 {
        let state = group.wait_applied(MemberId(id), last).await;
        assert_eq!(state.users().count(), 21);
        digests.insert(state.digest().unwrap());
    }
    assert_eq!(digests.len(), 1, "equal states have equal digests");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_leader_is_replaced_and_learns_what_it_missed() {
    let group = Group::of_three().await;
    group.write(1).await;
    let old = group.net.leader().unwrap();
    group.net.cut(old);
    let alone = group.net.handle(old);
    let late = async move { alone.propose(create_user(3).encode().unwrap()).await };
    let late = tokio::spawn(late);
    let last = group.write(2).await;
    assert_ne!(group.net.leader(), Some(old));
    group.net.heal();
    let lost = tokio::time::timeout(PATIENCE, late).await.unwrap().unwrap();
    assert!(
        matches!(lost, Err(ProposeRefusal::Lost | ProposeRefusal::NotLeader { .. })),
        "a proposal of a leader that was cut off is never acknowledged: {lost:?}"
    );
    let state = group.wait_applied(old, last).await;
    assert!(state.user(user(2).id).is_some() && state.user(user(3).id).is_none());
}

#[tokio::test]
async fn who_votes_alone_leads_in_no_term_that_it_could_forget() {
    let (snapshot, hard_state) = first_snapshot();
    let kept = Kept::of(Loaded { hard_state, snapshot, entries: Vec::new() });
    let (mut driver, handle) = open_by_hand(&Net::default(), MemberId(1), Box::new(kept.clone()));
    driver.turn(Instant::now()).unwrap();
    let status = *handle.status().borrow();
    assert!(status.leads() && status.term > hard_state.term);
    assert!(driver.has_log_work(), "its first entry waits for the disk");
    assert_eq!(kept.loaded().hard_state.term, status.term, "its term does not");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_and_one_follower_of_five_serve_no_read() {
    let mut group = Group::of_three().await;
    group.grow(&[MemberId(4), MemberId(5)]).await;
    let written = group.write(1).await;
    let leader = group.net.leader().unwrap();
    let mut followers = (1..=5).map(MemberId).filter(|id| *id != leader);
    let reader = followers.next().unwrap();
    group.wait_applied(reader, written).await;
    followers.for_each(|id| group.net.cut(id));
    let reader = group.net.handle(reader);
    tokio::select! {
        read = reader.read_index() => assert!(read.is_err(), "the other three may have written more"),
        () = eventually(|| group.net.leader().is_none().then_some(())) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_see_every_write_acknowledged_before_them() {
    let group = Group::of_three().await;
    for n in 1..=10 {
        let written = group.write(n).await;
        for id in 1..=3 {
            let handle = group.net.handle(MemberId(id));
            let mut index = None;
            while index.is_none() {
                let read = tokio::time::timeout(Duration::from_millis(300), handle.read_index());
                index = read.await.ok().and_then(Result::ok);
            }
            assert!(index.unwrap() >= written);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_acknowledged_survives_a_restart_of_all() {
    let mut group = Group::of_three().await;
    for n in 1..=150 {
        group.write(n).await;
    }
    let last = group.write(151).await;
    for id in 1..=3 {
        group.wait_applied(MemberId(id), last).await;
        group.stop(MemberId(id));
    }
    for id in 1..=3 {
        group.start(MemberId(id));
    }
    let next = group.write(152).await;
    for id in 1..=3 {
        let state = group.wait_applied(MemberId(id), next).await;
        assert_eq!(state.users().count(), 153);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_fell_behind_the_log_gets_a_snapshot() {
    let group = Group::of_three().await;
    let late = if group.net.leader() == Some(MemberId(3)) { MemberId(2) } else { MemberId(3) };
    let before = group.net.inner.lock().unwrap().snapshots;
    group.net.cut_for_long(late).await;
    let mut last = LogIndex(0);
    for n in 1..=250 {
        last = group.write(n).await;
    }
    group.net.heal();
    let state = group.wait_applied(late, last).await;
    assert_eq!(state.users().count(), 251);
    assert!(group.net.inner.lock().unwrap().snapshots > before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_snapshot_is_enough_however_much_is_written_while_it_travels() {
    let group = Group::of_three().await;
    let late = if group.net.leader() == Some(MemberId(3)) { MemberId(2) } else { MemberId(3) };
    group.net.cut_for_long(late).await;
    for n in 1..=250 {
        group.write(n).await;
    }
    let before = {
        let mut inner = group.net.inner.lock().unwrap();
        inner.hold_snapshots = true;
        inner.snapshots
    };
    group.net.heal();
    eventually(|| (group.net.inner.lock().unwrap().snapshots > before).then_some(())).await;
    let mut last = LogIndex(0);
    for n in 251..=500 {
        last = group.write(n).await;
    }
    group.net.inner.lock().unwrap().hold_snapshots = false;
    group.wait_applied(late, last).await;
    assert_eq!(group.net.inner.lock().unwrap().snapshots, before + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_taken_out_and_the_rest_goes_on() {
    let group = Group::of_three().await;
    let gone = if group.net.leader() == Some(MemberId(3)) { MemberId(2) } else { MemberId(3) };
    group.propose(Envelope::system(Timestamp(3), Command::RemoveMember { member: gone })).await;
    group.change(MembershipChange::Remove(gone), None).await;
    group.net.cut(gone);
    group.write(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_member_is_exchanged_for_a_new_one_which_then_can_do_without_another() {
    let mut group = Group::of_three().await;
    let leader = group.net.leader().unwrap();
    let [old, other] =
        [1, 2, 3].map(MemberId).into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..]
    else {
        unreachable!("two follow")
    };
    group.net.cut(old);
    let new = MemberId(4);
    group.teach(new).await;
    group.change(MembershipChange::Replace { old, new }, Some(MemberRole::Voter)).await;
    eventually(|| {
        let state = group.net.handle(leader).state().borrow().clone();
        state.member(old).is_none().then_some(())
    })
    .await;
    group.write(1).await;
    group.net.cut(other);
    group.write(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_hands_over_the_lead() {
    let mut group = Group::of_three().await;
    group.write(1).await;
    let old = group.net.leader().unwrap();
    let began = Instant::now();
    group.stop(old);
    group.write(2).await;
    assert!(began.elapsed() < PATIENCE / 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_member_does_not_forget_that_others_vote() {
    let mut group = Group::new();
    let first = MemberId(1);
    let loaded = SegmentStore::open(&group.log(first)).unwrap().load().unwrap();
    let kept = Kept::of(loaded);
    group.start_on(first, Box::new(kept.clone()));
    let second = MemberId(2);
    group.grow(&[second]).await;
    let as_killed = Kept::of(kept.loaded());
    group.stop(first);
    group.net.cut(second);
    group.start_on(first, Box::new(as_killed));
    let handle = group.net.handle(first);
    let mut status = handle.status();
    let led = status.wait_for(Status::leads);
    let alone = tokio::time::timeout(Duration::from_secs(2), led).await;
    assert!(alone.is_err(), "one of two voters elected itself");
    group.net.heal();
    group.write(2).await;
}

/// Three members that have made one snapshot, and put off the next.
async fn group_in_a_burst() -> Group {
    let mut group = Group::new();
    group.net.inner.lock().unwrap().snapshot_pause = Duration::from_secs(3600);
    group.start(MemberId(1));
    group.grow(&[MemberId(2), MemberId(3)]).await;
    group
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_missed_a_burst_gets_a_snapshot_that_was_put_off() {
    let group = group_in_a_burst().await;
    let leader = group.net.handle(group.net.leader().unwrap());
    let late =
        if leader.status().borrow().member == MemberId(3) { MemberId(2) } else { MemberId(3) };
    group.net.cut_for_long(late).await;
    let made = leader.metrics().snapshots.distribution().count;
    let mut last = LogIndex(0);
    for n in 1..=350 {
        last = group.write(n).await;
    }
    assert!(
        leader.metrics().snapshots.distribution().count <= made + 1,
        "only the first of a life is not put off"
    );
    group.net.heal();
    assert_eq!(group.wait_applied(late, last).await.users().count(), 351);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_burst_leaves_only_on_the_disk_is_in_a_backup_and_there_after_a_restart() {
    let mut group = group_in_a_burst().await;
    let mut last = LogIndex(0);
    for n in 1..=350 {
        last = group.write(n).await;
    }
    let id = group.net.leader().unwrap();
    let copy = group.net.handle(id).copy_log().await.unwrap().unwrap();
    assert!(copy.entries.is_empty() && copy.snapshot.meta.index >= last);
    assert!(copy.snapshot.open().unwrap() == copy.state);
    (1..=3).for_each(|id| group.stop(MemberId(id)));
    (1..=3).for_each(|id| group.start(MemberId(id)));
    assert_eq!(group.wait_applied(id, last).await.users().count(), 351);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_was_put_off_is_made_before_the_members_change() {
    let group = group_in_a_burst().await;
    for n in 1..=350 {
        group.write(n).await;
    }
    let id = group.net.leader().unwrap();
    let leader = group.net.handle(id);
    let made = || leader.metrics().snapshots.distribution().count;
    let (before, gone) = (made(), if id == MemberId(3) { MemberId(2) } else { MemberId(3) });
    group.propose(Envelope::system(Timestamp(3), Command::RemoveMember { member: gone })).await;
    group.change(MembershipChange::Remove(gone), None).await;
    eventually(|| (made() > before).then_some(())).await;
}
