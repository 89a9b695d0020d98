//! Integration tests for groups of Raft drivers.

mod faults;
pub(crate) mod fixture;
mod timing;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fixture::{
    MemoryStore, RaftGroup, TIMEOUT, TestNetwork, create_user, eventually, first_snapshot,
    open_manual, user,
};
use novacron_controlplane::cluster::RaftStatus;
use novacron_controlplane::raft::{
    LoadedLog, LogStore as _, MembershipChange, ProposeRejection, SegmentStore,
};
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::resources::member::MemberSpec;
use novacron_controlplane_core::{Command, Envelope};
use novacron_protocol::{LogIndex, MemberId, Timestamp};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_reach_all_members() {
    let group = RaftGroup::of_three().await;
    let mut last = LogIndex(0);
    for n in 1..=20 {
        last = group.write(n).await;
    }
    let mut snapshots = BTreeSet::new();
    for id in 1..=3 {
        let state = group.wait_applied(MemberId(id), last).await;
        assert_eq!(state.users().count(), 21);
        snapshots.insert(state.to_snapshot().unwrap());
    }
    assert_eq!(snapshots.len(), 1, "equal states have equal snapshots");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_is_replaced_and_catches_up() {
    let group = RaftGroup::of_three().await;
    group.write(1).await;
    let old = group.net.wait_leader().await;
    group.net.isolate(old);
    let alone = group.net.handle(old);
    let late = async move { alone.propose(create_user(3).encode().unwrap()).await };
    let late = tokio::spawn(late);
    let last = group.write(2).await;
    assert_ne!(group.net.leader(), Some(old));
    group.net.heal();
    let lost = tokio::time::timeout(TIMEOUT, late).await.unwrap().unwrap();
    assert!(
        matches!(lost, Err(ProposeRejection::Lost | ProposeRejection::NotLeader { .. })),
        "a partitioned leader must not acknowledge a proposal: {lost:?}"
    );
    let state = group.wait_applied(old, last).await;
    assert!(state.user(user(2).id).is_some() && state.user(user(3).id).is_none());
}

#[tokio::test]
async fn sole_voter_persists_term_before_leading() {
    let (snapshot, hard_state) = first_snapshot();
    let store = MemoryStore::of(LoadedLog { hard_state, snapshot, entries: Vec::new() });
    let (mut driver, handle) =
        open_manual(&TestNetwork::default(), MemberId(1), Box::new(store.clone()));
    driver.turn(Instant::now()).unwrap();
    let status = *handle.status().borrow();
    assert!(status.is_leader() && status.term > hard_state.term);
    assert!(driver.has_log_work(), "the first entry is still queued");
    assert_eq!(store.loaded().hard_state.term, status.term, "the term is already durable");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_partition_serves_no_reads() {
    let mut group = RaftGroup::of_three().await;
    group.grow(&[MemberId(4), MemberId(5)]).await;
    let written = group.write(1).await;
    let leader = group.net.wait_leader().await;
    let mut followers = (1..=5).map(MemberId).filter(|id| *id != leader);
    let reader = followers.next().unwrap();
    group.wait_applied(reader, written).await;
    followers.for_each(|id| group.net.isolate(id));
    let reader = group.net.handle(reader);
    tokio::select! {
        read = reader.read_index() => assert!(read.is_err(), "the other three may have written more"),
        () = eventually(|| group.net.leader().is_none().then_some(())) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_see_every_write_acknowledged_before_them() {
    let group = RaftGroup::of_three().await;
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
async fn acknowledged_writes_survive_restart_of_all_members() {
    let mut group = RaftGroup::of_three().await;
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
async fn lagging_member_receives_snapshot() {
    let group = RaftGroup::of_three().await;
    let late = if group.net.wait_leader().await == MemberId(3) { MemberId(2) } else { MemberId(3) };
    let before = group.net.inner.lock().unwrap().snapshots;
    group.net.isolate_until_inactive(late).await;
    let mut last = LogIndex(0);
    for n in 1..=250 {
        last = group.write(n).await;
    }
    group.net.wait_compacted().await;
    group.net.heal();
    let state = group.wait_applied(late, last).await;
    assert_eq!(state.users().count(), 251);
    assert!(group.net.inner.lock().unwrap().snapshots > before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_during_snapshot_transfer_need_no_second_snapshot() {
    let group = RaftGroup::of_three().await;
    let late = if group.net.wait_leader().await == MemberId(3) { MemberId(2) } else { MemberId(3) };
    group.net.isolate_until_inactive(late).await;
    for n in 1..=250 {
        group.write(n).await;
    }
    group.net.wait_compacted().await;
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
async fn group_accepts_writes_after_member_removal() {
    let group = RaftGroup::of_three().await;
    let gone = if group.net.wait_leader().await == MemberId(3) { MemberId(2) } else { MemberId(3) };
    group.propose(Envelope::system(Timestamp(3), Command::delete::<MemberSpec>(gone, None))).await;
    group.change(MembershipChange::Remove(gone), None).await;
    group.net.isolate(gone);
    group.write(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacing_dead_member_restores_fault_tolerance() {
    let mut group = RaftGroup::of_three().await;
    let leader = group.net.wait_leader().await;
    let [old, other] =
        [1, 2, 3].map(MemberId).into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..]
    else {
        unreachable!("there are two followers")
    };
    group.net.isolate(old);
    let new = MemberId(4);
    group.add_learner(new).await;
    group.change(MembershipChange::Replace { old, new }, Some(MemberRole::Voter)).await;
    eventually(|| {
        let state = group.net.handle(leader).state().borrow().clone();
        state.member(old).is_none().then_some(())
    })
    .await;
    group.write(1).await;
    group.net.isolate(other);
    group.write(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_change_survives_crash() {
    let mut group = RaftGroup::new();
    let first = MemberId(1);
    let loaded = SegmentStore::open(&group.log(first)).unwrap().load().unwrap();
    let store = MemoryStore::of(loaded);
    group.start_on(first, Box::new(store.clone()));
    let second = MemberId(2);
    group.grow(&[second]).await;
    let as_killed = MemoryStore::of(store.loaded());
    group.stop(first);
    group.net.isolate(second);
    group.start_on(first, Box::new(as_killed));
    let handle = group.net.handle(first);
    let mut status = handle.status();
    let led = status.wait_for(RaftStatus::is_leader);
    let alone = tokio::time::timeout(Duration::from_secs(2), led).await;
    assert!(alone.is_err(), "one of two voters elected itself");
    group.net.heal();
    group.write(2).await;
}

/// Starts three members that wait at least an hour between Raft snapshots. Every snapshot after the
/// first is therefore postponed, as it would be during a burst of writes.
async fn group_in_a_burst() -> RaftGroup {
    let mut group = RaftGroup::new();
    group.net.inner.lock().unwrap().snapshot_pause = Duration::from_secs(3600);
    group.start(MemberId(1));
    group.grow(&[MemberId(2), MemberId(3)]).await;
    group
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_triggers_deferred_snapshot() {
    let group = group_in_a_burst().await;
    let leader = group.net.handle(group.net.wait_leader().await);
    let late =
        if leader.status().borrow().member == MemberId(3) { MemberId(2) } else { MemberId(3) };
    group.net.isolate_until_inactive(late).await;
    let snapshot_count = leader.metrics().snapshots.0.count();
    let mut last = LogIndex(0);
    for n in 1..=350 {
        last = group.write(n).await;
    }
    assert!(
        leader.metrics().snapshots.0.count() <= snapshot_count + 1,
        "only the first snapshot is not deferred"
    );
    group.net.heal();
    assert_eq!(group.wait_applied(late, last).await.users().count(), 351);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicted_entries_are_backed_up_and_survive_restart() {
    let mut group = group_in_a_burst().await;
    let mut last = LogIndex(0);
    for n in 1..=350 {
        last = group.write(n).await;
    }
    let id = group.net.wait_leader().await;
    let copy = group.net.handle(id).copy_log().await.unwrap().unwrap();
    assert!(copy.entries.is_empty() && copy.snapshot.meta.index >= last);
    assert!(copy.snapshot.decode().unwrap() == copy.state);
    (1..=3).for_each(|id| group.stop(MemberId(id)));
    (1..=3).for_each(|id| group.start(MemberId(id)));
    assert_eq!(group.wait_applied(id, last).await.users().count(), 351);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_snapshot_is_made_before_membership_change() {
    let group = group_in_a_burst().await;
    for n in 1..=350 {
        group.write(n).await;
    }
    let id = group.net.wait_leader().await;
    let leader = group.net.handle(id);
    let snapshot_count = || leader.metrics().snapshots.0.count();
    let (before, gone) =
        (snapshot_count(), if id == MemberId(3) { MemberId(2) } else { MemberId(3) });
    group.propose(Envelope::system(Timestamp(3), Command::delete::<MemberSpec>(gone, None))).await;
    group.change(MembershipChange::Remove(gone), None).await;
    eventually(|| (snapshot_count() > before).then_some(())).await;
}
