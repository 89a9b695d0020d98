//! Test fixture: Raft drivers with real WALs, connected by an in-process network that can be
//! partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use novacron_controlplane::cluster::fresh_key;
use novacron_controlplane::raft::{
    Driver, DriverError, DriverOptions, HardState, LoadedLog, LogStore, MembershipChange, Outbound,
    RaftHandle, SegmentStore, SnapshotDelivery, SnapshotStore, StoreError, StoredSnapshot,
};
use novacron_controlplane_core::command::{
    ClusterCommand, Manifest, NewMember, NewToken, NewUser, Redemption, RequestKey,
};
use novacron_controlplane_core::resources::member::{MemberRole, MemberSpec};
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_controlplane_core::resources::user::{Role, UserSpec};
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::wire::join::MemberAddresses;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::wire::raft::{RaftEntry, RaftMessage, SnapshotMeta};
use novacron_protocol::{
    ClusterId, Digest, HostId, LogIndex, MemberId, RequestId, Term, Timestamp, TokenId, UserId,
};
use rustix::fs::{FlockOperation, flock};
use uuid::Uuid;

/// Log index of the first member's initial snapshot.
pub(crate) const FIRST_INDEX: LogIndex = LogIndex(1);
pub(crate) const FIRST_TERM: Term = Term(1);
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
const SNAPSHOT_EVERY: u64 = 100;

/// In-process network that delivers Raft messages between members, unless either member is
/// isolated.
#[derive(Clone, Default)]
pub(crate) struct TestNetwork {
    pub(crate) inner: Arc<Mutex<NetworkState>>,
}

#[derive(Default)]
pub(crate) struct NetworkState {
    pub(crate) handles: BTreeMap<MemberId, RaftHandle>,
    isolated: BTreeSet<MemberId>,
    pub(crate) snapshots: u32,
    /// While set, the network drops Raft snapshots and tells the sender that the transfer failed.
    pub(crate) lose_snapshots: bool,
    /// Minimum time between snapshots, for members started from now on.
    pub(crate) snapshot_pause: Duration,
    /// While set, the test network holds back Raft snapshots instead of delivering them.
    pub(crate) hold_snapshots: bool,
}

impl TestNetwork {
    pub(crate) fn handle(&self, id: MemberId) -> RaftHandle {
        self.inner.lock().unwrap().handles[&id].clone()
    }

    pub(crate) fn isolate(&self, id: MemberId) {
        self.inner.lock().unwrap().isolated.insert(id);
    }

    /// Cuts member `id` off from the network and waits until the Raft leader marks it as inactive.
    /// From then on, the leader may compact log entries that the member has not received.
    pub(crate) async fn isolate_until_inactive(&self, id: MemberId) {
        self.isolate(id);
        eventually(|| {
            let progress = self.handle(self.leader()?).progress();
            let is_inactive =
                progress.borrow().iter().any(|one| one.member == id && !one.is_active);
            is_inactive.then_some(())
        })
        .await;
    }

    pub(crate) fn heal(&self) {
        self.inner.lock().unwrap().isolated.clear();
    }

    pub(crate) fn route(&self, from: MemberId, to: MemberId) -> Option<RaftHandle> {
        let inner = self.inner.lock().unwrap();
        let open = !inner.isolated.contains(&from) && !inner.isolated.contains(&to);
        inner.handles.get(&to).filter(|_| open).cloned()
    }

    pub(crate) fn leader(&self) -> Option<MemberId> {
        let inner = self.inner.lock().unwrap();
        let leads = |(id, handle): (&MemberId, &RaftHandle)| {
            let status = *handle.status().borrow();
            (status.ready && !inner.isolated.contains(id)).then_some(*id)
        };
        inner.handles.iter().find_map(leads)
    }

    /// Waits for a leader. A slow fsync can cause an election at any time.
    pub(crate) async fn wait_leader(&self) -> MemberId {
        eventually(|| self.leader()).await
    }

    /// Transfers leadership to `id`, unless it is the leader already.
    pub(crate) async fn make_leader(&self, id: MemberId) {
        eventually(|| {
            let leader = self.leader()?;
            if leader != id {
                self.handle(leader).transfer_leadership(id);
            }
            (leader == id).then_some(())
        })
        .await;
    }

    /// Waits until the leader has saved a periodic snapshot and compacted its log.
    pub(crate) async fn wait_compacted(&self) {
        let leader = self.handle(self.wait_leader().await);
        let deadline = Instant::now() + TIMEOUT;
        while leader.copy_log().await.unwrap().unwrap().snapshot.meta.index.0 < SNAPSHOT_EVERY {
            assert!(Instant::now() < deadline, "no snapshot within {TIMEOUT:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

pub(crate) struct TestOutbound {
    net: TestNetwork,
    own: MemberId,
    runtime: tokio::runtime::Handle,
}

impl Outbound for TestOutbound {
    fn send(&mut self, message: RaftMessage) -> bool {
        match self.net.route(self.own, message.to) {
            Some(handle) => {
                handle.handle_message(message);
                true
            }
            None => false,
        }
    }

    fn send_snapshot(&mut self, delivery: SnapshotDelivery) {
        let Some(handle) = self.net.route(self.own, delivery.message.to) else { return };
        let mut inner = self.net.inner.lock().unwrap();
        inner.snapshots += 1;
        if inner.lose_snapshots {
            return;
        }
        drop(inner);
        let net = self.net.clone();
        self.runtime.spawn(async move {
            eventually(|| (!net.inner.lock().unwrap().hold_snapshots).then_some(())).await;
            let (message, state) = (delivery.message.clone(), delivery.state.clone());
            if handle.handle_snapshot(message, state).await.is_ok() {
                delivery.complete();
            }
        });
    }
}

/// An in-memory log store. Its synced contents can be inspected at any time, as after `kill -9`.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryStore(pub(crate) Arc<Mutex<LoadedLog>>, Arc<Mutex<Vec<StagedChange>>>);

/// A change to the in-memory Raft log that is buffered until the next sync.
#[derive(Debug)]
enum StagedChange {
    Append(Vec<RaftEntry>, Option<HardState>),
    Compact(LogIndex),
}

impl MemoryStore {
    pub(crate) fn of(loaded: LoadedLog) -> Self {
        Self(Arc::new(Mutex::new(loaded)), Arc::default())
    }

    /// Returns the log that a restart would load.
    pub(crate) fn loaded(&self) -> LoadedLog {
        let LoadedLog { hard_state, snapshot, entries } = self.0.lock().unwrap().clone();
        LoadedLog::assemble(hard_state, snapshot, entries).unwrap()
    }
}

impl LogStore for MemoryStore {
    fn load(&mut self) -> Result<LoadedLog, StoreError> {
        Ok(self.loaded())
    }

    fn append(&mut self, entries: &[RaftEntry], hard: Option<HardState>) {
        self.1.lock().unwrap().push(StagedChange::Append(entries.to_vec(), hard));
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        for staged in self.1.lock().unwrap().drain(..) {
            let mut durable = self.0.lock().unwrap();
            match staged {
                StagedChange::Append(entries, hard) => {
                    if let Some(first) = entries.first() {
                        durable.entries.retain(|entry| entry.index < first.index);
                        durable.entries.extend_from_slice(&entries);
                    }
                    durable.hard_state = hard.unwrap_or(durable.hard_state);
                }
                StagedChange::Compact(cut) => durable.entries.retain(|entry| entry.index > cut),
            }
        }
        self.loaded();
        Ok(())
    }

    fn install_snapshot(
        &mut self,
        snapshot: &StoredSnapshot,
        hard_state: HardState,
    ) -> Result<(), StoreError> {
        self.sync()?;
        let snapshot = snapshot.clone();
        *self.0.lock().unwrap() = LoadedLog { hard_state, snapshot, entries: Vec::new() };
        Ok(())
    }

    fn snapshots(&self) -> Arc<dyn SnapshotStore> {
        Arc::new(self.clone())
    }

    fn compact(&mut self, _: &SnapshotMeta, cut: LogIndex) {
        self.1.lock().unwrap().push(StagedChange::Compact(cut));
    }
}

impl SnapshotStore for MemoryStore {
    fn save(&self, snapshot: &StoredSnapshot) -> Result<(), StoreError> {
        self.0.lock().unwrap().snapshot = snapshot.clone();
        Ok(())
    }
}

/// A Raft group of in-process members, each with a WAL in its own directory.
pub(crate) struct RaftGroup {
    pub(crate) net: TestNetwork,
    dir: tempfile::TempDir,
    threads: BTreeMap<MemberId, std::thread::JoinHandle<()>>,
}

impl RaftGroup {
    /// Creates the log of member 1 as the only voter, as `init` does.
    pub(crate) fn new() -> Self {
        let group = Self {
            net: TestNetwork::default(),
            dir: tempfile::tempdir().unwrap(),
            threads: BTreeMap::new(),
        };
        let (snapshot, hard_state) = first_snapshot();
        SegmentStore::create(&group.log(MemberId(1)), &snapshot, hard_state).unwrap();
        group
    }

    pub(crate) fn log(&self, id: MemberId) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(crate) fn start(&mut self, id: MemberId) {
        let store = SegmentStore::open(&self.log(id)).unwrap();
        self.start_on(id, Box::new(store));
    }

    pub(crate) fn start_on(&mut self, id: MemberId, store: Box<dyn LogStore>) {
        let (driver, handle) = open(&self.net, id, store);
        self.net.inner.lock().unwrap().handles.insert(id, handle);
        self.threads.insert(id, std::thread::spawn(move || run(driver).unwrap()));
    }

    pub(crate) fn stop(&mut self, id: MemberId) {
        let handle = self.net.inner.lock().unwrap().handles.remove(&id).unwrap();
        handle.stop();
        drop(handle);
        let end = self.threads.remove(&id).unwrap().join();
        assert!(end.is_ok() || std::thread::panicking(), "the driver of {id} panicked");
        // Wait for the WAL's lock, which a background thread holds while it saves a snapshot.
        let lock = File::open(self.log(id).join("lock")).unwrap();
        flock(&lock, FlockOperation::LockExclusive).unwrap();
    }

    /// Starts a group of three voters.
    pub(crate) async fn of_three() -> Self {
        let mut group = Self::new();
        group.start(MemberId(1));
        group.grow(&[MemberId(2), MemberId(3)]).await;
        group
    }

    /// Adds members as voters.
    pub(crate) async fn grow(&mut self, ids: &[MemberId]) {
        for id in ids.iter().copied() {
            self.add_learner(id).await;
            self.change(MembershipChange::Promote(id), Some(MemberRole::Voter)).await;
        }
    }

    /// Adds a learner and waits until it has caught up.
    pub(crate) async fn add_learner(&mut self, id: MemberId) {
        let hard_state = HardState::default();
        SegmentStore::create(&self.log(id), &StoredSnapshot::default(), hard_state).unwrap();
        self.start(id);
        self.propose(create_token(id)).await;
        self.propose(redeem(id)).await;
        self.change(MembershipChange::AddLearner(id), Some(MemberRole::Learner)).await;
        let leader = self.net.handle(self.net.wait_leader().await);
        let known = leader.state().borrow().applied();
        self.wait_applied(id, known).await;
    }

    /// Proposes a Raft membership change repeatedly until the affected member has the role `wanted`
    /// or, if `wanted` is `None`, has been removed.
    pub(crate) async fn change(&self, change: MembershipChange, wanted: Option<MemberRole>) {
        let (MembershipChange::AddLearner(id)
        | MembershipChange::Promote(id)
        | MembershipChange::Remove(id)
        | MembershipChange::Replace { new: id, .. }) = change;
        let mut requested_at: Option<Instant> = None;
        eventually(|| {
            let leader = self.net.handle(self.net.leader()?);
            let role = leader.state().borrow().member(id).map(|member| member.status.role);
            if role == wanted {
                return Some(());
            }
            if requested_at.is_none_or(|at| at.elapsed() > Duration::from_millis(200)) {
                requested_at = Some(Instant::now());
                leader.change_membership(change);
            }
            None
        })
        .await;
    }

    pub(crate) async fn write(&self, n: u64) -> LogIndex {
        self.propose(create_user(n)).await
    }

    /// Proposes on the current leader, retrying until the command is applied.
    pub(crate) async fn propose(&self, mut envelope: Envelope) -> LogIndex {
        envelope.request.get_or_insert_with(fresh_key);
        let command = envelope.encode().unwrap();
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Some(leader) = self.net.leader() {
                let leader = self.net.handle(leader);
                let proposal = leader.propose(command.clone());
                if let Ok(Ok(written)) =
                    tokio::time::timeout(Duration::from_secs(2), proposal).await
                {
                    written.applied.unwrap();
                    return written.index;
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("{envelope:?} was not acknowledged");
    }

    pub(crate) async fn wait_applied(&self, id: MemberId, index: LogIndex) -> Arc<State> {
        eventually(|| {
            let state = self.net.handle(id).state().borrow().clone();
            (state.applied() >= index).then_some(state)
        })
        .await
    }
}

pub(crate) fn open(
    net: &TestNetwork,
    id: MemberId,
    store: Box<dyn LogStore>,
) -> (Driver<TestOutbound>, RaftHandle) {
    Driver::open(options(net, id), store, outbound(net, id)).unwrap()
}

/// Runs the driver on the calling thread until it stops.
pub(crate) fn run(driver: Driver<impl Outbound>) -> Result<(), DriverError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(driver.run())
}

/// Opens a driver without threads, which writes its log only when the test tells it to.
pub(crate) fn open_manual(
    net: &TestNetwork,
    id: MemberId,
    store: Box<dyn LogStore>,
) -> (Driver<TestOutbound>, RaftHandle) {
    let observer = Box::new(|_: &State, _| {});
    Driver::open_manual(Instant::now(), options(net, id), store, outbound(net, id), observer)
        .unwrap()
}

fn options(net: &TestNetwork, id: MemberId) -> DriverOptions {
    DriverOptions {
        member: id,
        tick: Duration::from_millis(10),
        // A one-second election timeout, so that a busy test machine causes no spurious elections.
        election_ticks: 100,
        heartbeat_ticks: 2,
        snapshot_every: SNAPSHOT_EVERY,
        snapshot_pause: net.inner.lock().unwrap().snapshot_pause,
        keep_entries: 10,
        nonce: rand::random(),
    }
}

fn outbound(net: &TestNetwork, own: MemberId) -> TestOutbound {
    TestOutbound { net: net.clone(), own, runtime: tokio::runtime::Handle::current() }
}

/// Returns the initial snapshot and hard state of a single-member cluster.
pub(crate) fn first_snapshot() -> (StoredSnapshot, HardState) {
    let mut state = State::default();
    state.apply(FIRST_INDEX, &Envelope::system(Timestamp(1), initialise())).unwrap();
    StoredSnapshot::single_voter(&state, MemberId(1), FIRST_TERM).unwrap()
}

impl Drop for RaftGroup {
    fn drop(&mut self) {
        let ids: Vec<MemberId> = self.threads.keys().copied().collect();
        for id in ids {
            self.stop(id);
        }
    }
}

pub(crate) async fn eventually<T>(mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < deadline, "condition not met within {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) fn initialise() -> Command {
    let address = |port| ([127, 0, 0, 1], port).into();
    Command::Cluster(ClusterCommand::Initialise {
        cluster: ClusterId::from_uuid(Uuid::from_u128(1)),
        name: "test".parse().unwrap(),
        member: NewMember::new(
            MemberId(1),
            "m1".parse().unwrap(),
            MemberSpec {
                addresses: MemberAddresses { cluster: address(1), api: address(2) },
                key: Digest([1; 32]),
            },
        ),
        admin: NewUser { id: user(0).id, name: user(0).name, secret: Digest([2; 32]) },
    })
}

pub(crate) fn token(id: MemberId) -> TokenId {
    TokenId::from_uuid(Uuid::from_u128(u128::from(id.0)))
}

pub(crate) fn create_token(id: MemberId) -> Envelope {
    let token = NewToken::unnamed(
        token(id),
        TokenSpec::new(JoinRole::Member, Digest([3; 32]), Timestamp(u64::MAX), 1),
    );
    Envelope::system(Timestamp(1), Command::create(token))
}

pub(crate) fn redeem(id: MemberId) -> Envelope {
    let address = |port| ([127, 0, 0, 1], port).into();
    let port = u16::try_from(id.0).unwrap() * 10;
    let redemption = Redemption {
        token: token(id),
        secret: Digest([3; 32]),
        role: JoinRole::Member,
        key: Digest([u8::try_from(id.0).unwrap(); 32]),
        name: format!("m{id}").parse().unwrap(),
        host: HostId::from_uuid(Uuid::nil()),
        member: Some(MemberAddresses { cluster: address(port), api: address(port + 1) }),
    };
    Envelope::system(Timestamp(1), Command::Cluster(ClusterCommand::Redeem(redemption)))
}

pub(crate) fn user(n: u64) -> Manifest<UserSpec> {
    Manifest::new(
        UserId::from_uuid(Uuid::from_u128(u128::from(n) + 10)),
        format!("user-{n}").parse().unwrap(),
        UserSpec::local(Some(Role::Viewer)),
    )
}

pub(crate) fn create_user(n: u64) -> Envelope {
    let key = RequestKey {
        id: RequestId::from_uuid(Uuid::from_u128(u128::from(n))),
        fingerprint: Digest([0; 32]),
    };
    Envelope::system(Timestamp(2), Command::create(user(n))).once(key)
}
