//! Raft drivers under faults: hostile peers, failing or stalled disks, and undecodable entries.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use novacron_controlplane::raft::{
    DriverError, HardState, LoadedLog, LogStore, MembershipChange, ProposeRejection, RaftHandle,
    SegmentStore, SnapshotRejection, SnapshotStore, StoreError, StoredSnapshot,
};
use novacron_controlplane_core::command::ClusterCommand;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::wire::raft::{
    EntryKind, RaftConfiguration, RaftEntry, RaftMessage, RaftMessageKind, SnapshotMeta,
};
use novacron_protocol::{LogIndex, MemberId, Term, Timestamp};

use crate::raft::fixture::{
    FIRST_INDEX, MemoryStore, RaftGroup, TIMEOUT, TestNetwork, create_user, eventually,
    first_snapshot, initialise, open, run,
};

fn message(kind: RaftMessageKind, from: MemberId, to: MemberId, term: Term) -> RaftMessage {
    RaftMessage {
        kind,
        to,
        from,
        term,
        log_term: Term(0),
        index: LogIndex(0),
        entries: vec![],
        commit: LogIndex(0),
        commit_term: Term(0),
        snapshot: None,
        request_snapshot: LogIndex(0),
        reject: false,
        reject_hint: LogIndex(0),
        context: vec![],
        priority: 0,
    }
}

fn entry(index: LogIndex, term: Term, envelope: &Envelope) -> RaftEntry {
    let data = envelope.encode().unwrap();
    RaftEntry { kind: EntryKind::Normal, term, index, data, context: vec![] }
}

fn snapshot_meta(index: LogIndex, term: Term, voters: &[u64]) -> SnapshotMeta {
    let voters = voters.iter().copied().map(MemberId).collect();
    SnapshotMeta { index, term, configuration: RaftConfiguration { voters, ..Default::default() } }
}

/// Returns malformed messages that would panic raft-rs or leave a gap in its log.
fn hostile(from: MemberId, to: MemberId, term: Term) -> Vec<RaftMessage> {
    let build = |kind| message(kind, from, to, term);
    let far = LogIndex(u64::MAX);
    let gap = entry(far, term, &create_user(99));
    vec![
        RaftMessage { commit: far, ..build(RaftMessageKind::Heartbeat) },
        RaftMessage { term: Term(0), commit: far, ..build(RaftMessageKind::Heartbeat) },
        RaftMessage { index: far, ..build(RaftMessageKind::AppendResponse) },
        RaftMessage { reject: true, reject_hint: far, ..build(RaftMessageKind::AppendResponse) },
        RaftMessage { term: Term(0), ..build(RaftMessageKind::ReadIndex) },
        RaftMessage { entries: vec![gap.clone()], ..build(RaftMessageKind::Append) },
        RaftMessage {
            index: LogIndex(far.0 - 1),
            entries: vec![gap],
            ..build(RaftMessageKind::Append)
        },
        RaftMessage {
            snapshot: Some(snapshot_meta(far, term, &[to.0])),
            ..build(RaftMessageKind::Snapshot)
        },
        RaftMessage {
            snapshot: Some(snapshot_meta(far, term, &[])),
            ..build(RaftMessageKind::Append)
        },
        build(RaftMessageKind::Snapshot),
        build(RaftMessageKind::Propose),
        RaftMessage { term: Term(u64::MAX), ..build(RaftMessageKind::RequestVote) },
        RaftMessage { to: from, commit: far, ..build(RaftMessageKind::Heartbeat) },
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_messages_are_ignored() {
    let group = RaftGroup::of_three().await;
    let before = group.write(1).await;
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        let (from, to) = (MemberId(from), MemberId(to));
        let state = group.wait_applied(to, before).await;
        let handle = group.net.handle(to);
        let term = handle.status().borrow().term;
        for message in hostile(from, to, term) {
            handle.handle_message(message);
        }
        for voters in [vec![], vec![0, to.0], vec![to.0, to.0]] {
            let message = message(RaftMessageKind::Snapshot, from, to, term);
            let meta = snapshot_meta(state.applied(), term, &voters);
            let body = Bytes::from(state.to_snapshot().unwrap());
            let message = RaftMessage { snapshot: Some(meta), ..message };
            let refused = handle.handle_snapshot(message, body).await;
            assert!(matches!(refused, Err(SnapshotRejection::Unusable(_))), "{refused:?}");
        }
    }
    let after = group.write(2).await;
    for id in 1..=3 {
        group.wait_applied(MemberId(id), after).await;
    }
}

/// A thread that floods a Raft driver with messages to keep its input queue full. Dropping this
/// value stops the thread.
struct InboxFlood {
    on: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl InboxFlood {
    fn of(handle: RaftHandle, to: MemberId) -> Self {
        let on = Arc::new(AtomicBool::new(true));
        let still_on = Arc::clone(&on);
        let thread = std::thread::spawn(move || {
            while still_on.load(Ordering::Relaxed) {
                handle.handle_message(message(RaftMessageKind::Hup, MemberId(9), to, Term(1)));
            }
        });
        Self { on, thread: Some(thread) }
    }
}

impl Drop for InboxFlood {
    fn drop(&mut self) {
        self.on.store(false, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_inbox_loses_neither_snapshot_failure_nor_stop_request() {
    let mut group = RaftGroup::of_three().await;
    let leader = group.net.wait_leader().await;
    let late = if leader == MemberId(3) { MemberId(2) } else { MemberId(3) };
    group.net.isolate_until_inactive(late).await;
    for n in 1..=250 {
        group.write(n).await;
    }
    group.net.wait_compacted().await;
    let flood = InboxFlood::of(group.net.handle(leader), leader);
    let before = {
        let mut inner = group.net.inner.lock().unwrap();
        inner.lose_snapshots = true;
        inner.snapshots
    };
    group.net.heal();
    eventually(|| (group.net.inner.lock().unwrap().snapshots > before).then_some(())).await;
    drop(flood);
    group.net.inner.lock().unwrap().lose_snapshots = false;
    let last = group.write(251).await;
    group.wait_applied(late, last).await;

    let leader = group.net.wait_leader().await;
    let flood = InboxFlood::of(group.net.handle(leader), leader);
    group.stop(leader);
    drop(flood);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_is_durable_and_self_consistent_when_acknowledged() {
    let store = MemoryStore::default();
    let id = MemberId(2);
    let (driver, handle) = open(&TestNetwork::default(), id, Box::new(store.clone()));
    let mut state = State::default();
    state.apply(FIRST_INDEX, &Envelope::system(Timestamp(1), initialise())).unwrap();
    state.apply(LogIndex(20), &create_user(1)).unwrap();
    let (leader, term) = (MemberId(1), Term(5));
    let build = |kind| message(kind, leader, id, term);
    let meta = snapshot_meta(LogIndex(20), term, &[1, 2]);
    let snapshot = RaftMessage { snapshot: Some(meta), ..build(RaftMessageKind::Snapshot) };
    let next = RaftMessage {
        index: LogIndex(20),
        log_term: term,
        commit: LogIndex(21),
        entries: vec![entry(LogIndex(21), term, &create_user(2))],
        ..build(RaftMessageKind::Append)
    };
    // Queue a Raft snapshot and the append message that follows it before starting the Raft driver.
    // The driver then handles both in one iteration. The test's `MemoryStore` checks after each
    // sync that the stored log is consistent.
    let body = Bytes::from(state.to_snapshot().unwrap());
    let mut installed = Box::pin(handle.handle_snapshot(snapshot, body));
    assert!(futures_util::poll!(&mut installed).is_pending());
    handle.handle_message(next);
    let thread = std::thread::spawn(move || run(driver));
    installed.await.unwrap();
    assert_eq!(store.loaded().snapshot.meta.index, LogIndex(20));
    let mut applied = handle.state();
    applied.wait_for(|state| state.applied() == LogIndex(21)).await.unwrap();
    handle.stop();
    thread.join().unwrap().unwrap();
}

/// A new Raft leader's commit index may be outdated until it commits an entry of its own term.
/// Before that, the leader may not know that some writes and membership changes are already
/// committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_defers_reads_and_membership_changes_until_it_commits() {
    let (id, voter, other) = (MemberId(1), MemberId(2), MemberId(3));
    let (mut snapshot, hard_state) = first_snapshot();
    snapshot.meta.configuration.voters = vec![id, voter, other];
    let store = MemoryStore::of(LoadedLog { hard_state, snapshot, entries: Vec::new() });
    let (driver, handle) = open(&TestNetwork::default(), id, Box::new(store.clone()));
    let thread = std::thread::spawn(move || run(driver));
    let receive = |kind, index| {
        let Term(term) = handle.status().borrow().term;
        let term = Term(term + u64::from(kind == RaftMessageKind::RequestPreVoteResponse));
        handle.handle_message(RaftMessage { index, ..message(kind, voter, id, term) });
    };
    eventually(|| {
        receive(RaftMessageKind::RequestPreVoteResponse, LogIndex(0));
        receive(RaftMessageKind::RequestVoteResponse, LogIndex(0));
        (handle.status().borrow().leader == Some(id)).then_some(())
    })
    .await;
    let mut read = Box::pin(handle.read_index());
    assert!(futures_util::poll!(&mut read).is_pending());
    let change = MembershipChange::Remove(other);
    handle.change_membership(change);
    let mut write = Box::pin(handle.propose(create_user(1).encode().unwrap()));
    assert!(futures_util::poll!(&mut write).is_pending());
    let log = eventually(|| {
        receive(RaftMessageKind::HeartbeatResponse, LogIndex(0));
        let log = store.loaded().entries;
        log.last().is_some_and(|last| !last.data.is_empty()).then_some(log)
    })
    .await;
    assert!(
        log.iter().all(|entry| entry.kind == EntryKind::Normal),
        "a member was removed too early"
    );
    assert!(futures_util::poll!(&mut read).is_pending(), "the read was served too early");

    eventually(|| {
        receive(RaftMessageKind::AppendResponse, LogIndex(log.len() as u64 + 1));
        handle.change_membership(change);
        let log = store.loaded().entries;
        log.iter().any(|entry| entry.kind != EntryKind::Normal).then_some(())
    })
    .await;
    write.await.unwrap();
    handle.stop();
    thread.join().unwrap().unwrap();
}

/// A WAL with a hook before each sync and a replaceable snapshot store.
struct FaultyStore {
    inner: SegmentStore,
    before_sync: Box<dyn FnMut() -> Result<(), StoreError> + Send>,
    snapshots: Arc<dyn SnapshotStore>,
}

impl std::fmt::Debug for FaultyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("FaultyStore").field(&self.inner).finish()
    }
}

impl LogStore for FaultyStore {
    fn load(&mut self) -> Result<LoadedLog, StoreError> {
        self.inner.load()
    }

    fn append(&mut self, entries: &[RaftEntry], hard: Option<HardState>) {
        self.inner.append(entries, hard);
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        (self.before_sync)()?;
        self.inner.sync()
    }

    fn install_snapshot(
        &mut self,
        snapshot: &StoredSnapshot,
        hard_state: HardState,
    ) -> Result<(), StoreError> {
        self.inner.install_snapshot(snapshot, hard_state)
    }

    fn snapshots(&self) -> Arc<dyn SnapshotStore> {
        Arc::clone(&self.snapshots)
    }

    fn compact(&mut self, snapshot: &SnapshotMeta, cut: LogIndex) {
        self.inner.compact(snapshot, cut);
    }
}

/// A snapshot store whose disk is full.
#[derive(Debug)]
struct FullDisk;

impl SnapshotStore for FullDisk {
    fn save(&self, _: &StoredSnapshot) -> Result<(), StoreError> {
        Err(StoreError::Failed("the disk is full".to_owned()))
    }
}

fn first_log(dir: &Path, mut syncs_left: u32) -> FaultyStore {
    let (snapshot, hard_state) = first_snapshot();
    drop(SegmentStore::create(dir, &snapshot, hard_state).unwrap());
    let before_sync = move || {
        let left = syncs_left.checked_sub(1);
        syncs_left = left.ok_or_else(|| StoreError::Failed("input/output error".to_owned()))?;
        Ok(())
    };
    let inner = SegmentStore::open(dir).unwrap();
    FaultyStore { inner, before_sync: Box::new(before_sync), snapshots: Arc::new(FullDisk) }
}

/// Proposes commands until the driver stops, and returns its result.
async fn run_to_end(store: impl LogStore + 'static) -> Result<(), DriverError> {
    let (driver, handle) = open(&TestNetwork::default(), MemberId(1), Box::new(store));
    let thread = std::thread::spawn(move || run(driver));
    for n in 1.. {
        let written = handle.propose(create_user(n).encode().unwrap()).await;
        if written.is_err() && thread.is_finished() {
            break;
        }
    }
    thread.join().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_write_failure_stops_driver() {
    let dir = tempfile::tempdir().unwrap();
    let end = run_to_end(first_log(dir.path(), u32::MAX)).await.unwrap_err();
    assert!(end.to_string().contains("the disk is full"), "{end}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fsync_failure_stops_driver_without_further_acknowledgements() {
    let dir = tempfile::tempdir().unwrap();
    let (driver, handle) =
        open(&TestNetwork::default(), MemberId(1), Box::new(first_log(dir.path(), 6)));
    let thread = std::thread::spawn(move || run(driver));
    let mut acknowledged = 0;
    for n in 1.. {
        match handle.propose(create_user(n).encode().unwrap()).await {
            Ok(_) => acknowledged = n,
            Err(_) if thread.is_finished() => break,
            Err(_) => {}
        }
    }
    let end = thread.join().unwrap().unwrap_err();
    assert!(end.to_string().contains("input/output error"), "{end}");
    let store = SegmentStore::open(dir.path()).unwrap().load().unwrap();
    assert!(acknowledged > 0 && store.entries.len() as u64 > acknowledged, "{acknowledged}");
}

/// A log store whose sync blocks while `stalled` is set.
#[derive(Debug)]
struct StallingStore {
    inner: MemoryStore,
    stalled: Arc<AtomicBool>,
}

impl LogStore for StallingStore {
    fn load(&mut self) -> Result<LoadedLog, StoreError> {
        self.inner.load()
    }

    fn append(&mut self, entries: &[RaftEntry], hard: Option<HardState>) {
        self.inner.append(entries, hard);
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        while self.stalled.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.inner.sync()
    }

    fn install_snapshot(
        &mut self,
        snapshot: &StoredSnapshot,
        hard_state: HardState,
    ) -> Result<(), StoreError> {
        self.inner.install_snapshot(snapshot, hard_state)
    }

    fn snapshots(&self) -> Arc<dyn SnapshotStore> {
        self.inner.snapshots()
    }

    fn compact(&mut self, snapshot: &SnapshotMeta, cut: LogIndex) {
        self.inner.compact(snapshot, cut);
    }
}

/// Returns a three-member Raft group led by member 1, and for each member a flag that blocks its
/// log syncs while set.
async fn group_with_stalling_disks() -> (RaftGroup, [Arc<AtomicBool>; 3]) {
    let mut group = RaftGroup::of_three().await;
    group.write(1).await;
    for id in 1..=3 {
        group.stop(MemberId(id));
    }
    let stalls = [1, 2, 3].map(MemberId).map(|id| {
        let stalled = Arc::new(AtomicBool::new(false));
        let inner = MemoryStore::of(SegmentStore::open(&group.log(id)).unwrap().load().unwrap());
        group.start_on(id, Box::new(StallingStore { inner, stalled: Arc::clone(&stalled) }));
        stalled
    });
    group.write(2).await;
    group.net.make_leader(MemberId(1)).await;
    group.write(3).await;
    (group, stalls)
}

/// Also checks that the leader can take a Raft snapshot of entries that it has not fsynced yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_stalled_disk_acknowledges_entries_durable_on_followers() {
    let (group, [stalled, ..]) = group_with_stalling_disks().await;
    let handle = group.net.handle(MemberId(1));
    stalled.store(true, Ordering::Relaxed);
    let commands = (4..300).map(|n| create_user(n).encode().unwrap()).collect();
    let snapshot_count = || handle.metrics().snapshots.0.count();
    let before = snapshot_count();
    let written = tokio::time::timeout(TIMEOUT, async {
        let written = handle.propose_all(commands).await;
        while snapshot_count() == before {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        written
    })
    .await;
    stalled.store(false, Ordering::Relaxed);
    assert!(written.unwrap().iter().all(Result::is_ok));
    let last = group.write(300).await;
    let state = group.wait_applied(MemberId(1), last).await;
    assert_eq!(state.users().count(), 301);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entry_from_newer_release_stops_driver_with_upgrade_hint() {
    let (snapshot, hard_state) = first_snapshot();
    let mut newer = create_user(1);
    newer.version = Version(SUPPORTED.newest.0 + 1);
    let entries = vec![entry(LogIndex(2), hard_state.term, &newer)];
    let store = MemoryStore::of(LoadedLog { hard_state, snapshot, entries });
    let end = anyhow::Error::new(run_to_end(store).await.unwrap_err());
    let text = format!("{end:#}");
    assert!(text.contains("log entry 2") && text.contains("upgrade this member"), "{text}");
    assert!(text.contains(&newer.version.to_string()), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_newer_than_cluster_version_is_rejected_until_upgrade() {
    // Use protocol version 0 to simulate a cluster that runs an older release.
    let old = |command| Envelope { version: Version(0), ..Envelope::system(Timestamp(1), command) };
    let mut state = State::default();
    state.apply(FIRST_INDEX, &old(initialise())).unwrap();
    let (snapshot, hard_state) =
        StoredSnapshot::single_voter(&state, MemberId(1), Term(1)).unwrap();
    let store = MemoryStore::of(LoadedLog { hard_state, snapshot, entries: Vec::new() });
    let mut group = RaftGroup::new();
    group.start_on(MemberId(1), Box::new(store));

    let newer = Envelope { version: SUPPORTED.newest, ..create_user(2) };
    let leader = group.net.handle(group.net.wait_leader().await);
    let rejection = leader.propose(newer.encode().unwrap()).await.unwrap_err();
    assert_eq!(rejection, ProposeRejection::TooNew(SUPPORTED.newest));
    group.propose(old(Command::Cluster(ClusterCommand::Upgrade { to: SUPPORTED.newest }))).await;
    group.propose(newer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_stalled_disk_transfers_leadership() {
    let mut group = RaftGroup::new();
    let hangs = Arc::new(AtomicBool::new(false));
    let inner = SegmentStore::open(&group.log(MemberId(1))).unwrap();
    let (snapshots, disk_hangs) = (inner.snapshots(), Arc::clone(&hangs));
    let before_sync = Box::new(move || {
        while disk_hangs.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    });
    group.start_on(MemberId(1), Box::new(FaultyStore { inner, before_sync, snapshots }));
    group.grow(&[MemberId(2), MemberId(3)]).await;
    group.net.make_leader(MemberId(1)).await;
    hangs.store(true, Ordering::Relaxed);
    let written = group.write(1).await;
    let mut status = group.net.handle(MemberId(2)).status();
    let another = status.wait_for(|now| now.leader.is_some_and(|leader| leader != MemberId(1)));
    let has_changed = tokio::time::timeout(TIMEOUT, another).await.is_ok();
    hangs.store(false, Ordering::Relaxed);
    assert!(has_changed);
    group.wait_applied(MemberId(1), written).await;
}
