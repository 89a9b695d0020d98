//! The Raft driver, which owns the raft-rs node and the replicated state.
//!
//! Each [`Driver::turn`] handles new messages and finished fsyncs, processes raft-rs's `Ready`,
//! applies committed entries, publishes the new state and responds to clients. It reads no clock
//! and no RNG, so the simulator can call it too.
//!
//! Durability: entries and votes are written in the background and acknowledged after the fsync.
//! The leader replicates entries without waiting for its own fsync. Any disk error stops the
//! driver, because a retried fsync can report success after data was lost.
//!
//! Batching: requests share one fsync or one `ReadIndex` request. The leader sends each batch first
//! to the fastest followers that complete a quorum, and to the others later.

mod batch_queue;
mod commit_broadcast;
mod in_flight;
mod log_writer;
mod logger;
mod manual;
mod memory_log;
mod publish;
mod ready;
mod rounds;
mod snapshots;
mod stalls;
mod timing;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::DecodeCommandError;
use novacron_controlplane_core::controllers::membership;
use novacron_controlplane_core::controllers::membership::MemberProgress;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_protocol::encoding::record::RecordError;
use novacron_protocol::wire::raft::{RaftMessage, RaftMessageKind};
use novacron_protocol::{LogIndex, MemberId, Term};
use raft::eraftpb;
use raft::{Config, RawNode, ReadOnlyOption, StateRole};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::{oneshot, watch};

use self::batch_queue::BatchQueue;
use self::commit_broadcast::CommitBroadcast;
use self::in_flight::InFlight;
use self::log_writer::LogWriter;
pub use self::manual::ApplyObserver;
use self::memory_log::MemoryLog;
use self::publish::StatusLog;
use self::snapshots::SnapshotMaker;
use self::stalls::StallTracker;
use self::timing::ElectionTimeout;
use super::deliveries::{SnapshotDeliveries, SnapshotDelivery};
use super::handle::{DriverInput, Proposal, RaftHandle, SnapshotRejection};
use super::membership::MembershipChange;
use super::metrics::RaftMetrics;
use super::proposals::{PendingRequests, ProposeRejection, ReadReply};
use super::store::{LogStore, StoreError};
use super::validation::{MessageRejection, MessageValidator as Incoming};
use crate::raft::status::RaftStatus;

/// Capacity of each driver queue. When it is full, messages are dropped and proposals are rejected
/// as busy.
const INBOX_MAX: usize = 8_192;
/// Maximum number of inbox messages handled in one iteration of the Raft driver.
const BATCH_MAX: usize = 1_024;
/// Maximum size of the entries in one append message. A larger entry is sent alone.
const APPEND_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of unacknowledged Raft append messages per follower. This allows 4 MiB in flight,
/// enough to keep a high-latency link busy.
///
/// A higher limit could slow elections, because vote messages queue behind the appends on the same
/// stream. At 100 Mbit/s, sending 4 MiB already takes a third of a second.
const APPENDS_IN_FLIGHT_MAX: usize = 64;
/// Maximum total size of uncommitted entries.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// How often, in ticks, the Raft driver recalculates its tick interval from the round-trip time to
/// the other members.
const TICKS_PER_RTT_CHECK: u64 = 50;
/// A leader whose WAL write stalls for this long transfers leadership.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a graceful shutdown waits for the leadership transfer.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Timing and snapshot settings of a [`Driver`].
#[derive(Debug, Clone)]
pub struct DriverOptions {
    pub member: MemberId,
    /// Raft tick interval on a LAN. It grows with the round-trip time between members.
    pub tick: Duration,
    /// Minimum election timeout in ticks. Voters with higher IDs use progressively longer timeouts.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// Minimum number of log entries between snapshots. A snapshot is also postponed while the
    /// log's size in bytes is small relative to the previous snapshot.
    pub snapshot_every: u64,
    /// Minimum time between snapshots, unless the WAL reaches its size limit.
    pub snapshot_pause: Duration,
    /// Number of log entries that compaction keeps before the snapshot index. A slightly lagging
    /// follower can catch up from them without a snapshot transfer.
    pub keep_entries: u64,
    /// A random number chosen at each process start. It keeps the IDs of `ReadIndex` requests
    /// unique across restarts, and seeds the random election timeout.
    pub nonce: u64,
}

/// Whether WAL writes and snapshots run on background threads or, in the simulator, on the caller's
/// thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExecutionMode {
    Background,
    Inline,
}

/// Sends the driver's messages to other members. Called on the driver's thread, so it must not
/// block.
pub trait Outbound: Send + 'static {
    /// Sends a message, best effort. Returns `false` if it is known to be undeliverable.
    fn send(&mut self, message: RaftMessage) -> bool;

    /// Sends a snapshot in the background and calls [`SnapshotDelivery::complete`] on success.
    fn send_snapshot(&mut self, snapshot: SnapshotDelivery);

    /// Returns the highest known round-trip time to another member.
    fn slowest_round_trip(&self) -> Duration {
        Duration::ZERO
    }
}

/// The Raft node of one member. Create it with [`Driver::open`] and drive it with [`Driver::run`].
#[expect(missing_debug_implementations, reason = "`RawNode` does not implement `Debug`")]
pub struct Driver<O> {
    options: DriverOptions,
    node: RawNode<MemoryLog>,
    log: LogWriter,
    in_flight: InFlight,
    snapshots: SnapshotMaker,
    outbound: O,
    state: State,
    observer: Option<ApplyObserver>,
    /// The time passed to the current [`Driver::turn`] call. All Raft timers use this value instead
    /// of the system clock.
    now: Instant,
    next_tick: Instant,
    deliveries: SnapshotDeliveries,
    /// Received snapshots that were passed to raft-rs in this driver iteration, each with a channel
    /// to report whether it was installed.
    received_snapshots: Vec<(State, oneshot::Sender<Result<(), SnapshotRejection>>)>,
    proposals: BatchQueue<Proposal>,
    reads: BatchQueue<ReadReply>,
    waiters: PendingRequests,
    commit_broadcast: CommitBroadcast,
    inbox: Receiver<DriverInput>,
    /// The inbox message that woke the Raft driver, which its next iteration handles first.
    woken_by: Option<DriverInput>,
    inbox_tx: Sender<DriverInput>,
    state_tx: watch::Sender<Arc<State>>,
    status_tx: watch::Sender<RaftStatus>,
    progress_tx: watch::Sender<Vec<MemberProgress>>,
    metrics: Arc<RaftMetrics>,
    status_log: StatusLog,
    started: Instant,
    leader_last_seen: Instant,
    /// Time of the last message from each member.
    last_seen: BTreeMap<MemberId, Instant>,
    /// Sender and reason of the last rejected message, to avoid repeating the log line.
    last_rejection: Option<(MemberId, MessageRejection)>,
    tick: Duration,
    ticks: u64,
    stalls: StallTracker,
    stop: Arc<AtomicBool>,
    /// During shutdown, the deadline for the leadership transfer.
    stop_deadline: Option<Instant>,
}

/// A fatal error of the Raft driver.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot decode the stored Raft snapshot")]
    Snapshot(#[source] RecordError),
    /// A log entry passed its checksum, but this release cannot decode its command.
    #[error(
        "cannot apply log entry {index}: it was written by a newer release; upgrade this member"
    )]
    Entry { index: LogIndex, source: DecodeCommandError },
    #[error("fatal Raft error: {0}")]
    Raft(String),
    #[error("cannot start the WAL writer thread: {0}")]
    Thread(std::io::Error),
}

impl<O: Outbound> Driver<O> {
    /// Loads the log, restores the state and applies the committed entries.
    ///
    /// # Errors
    /// [`DriverError`] if the log or the snapshot cannot be read, or raft-rs rejects the
    /// configuration.
    pub fn open(
        options: DriverOptions,
        store: Box<dyn LogStore>,
        outbound: O,
    ) -> Result<(Self, RaftHandle), DriverError> {
        Self::open_with(ExecutionMode::Background, Instant::now(), options, store, outbound, None)
    }

    fn open_with(
        mode: ExecutionMode,
        now: Instant,
        options: DriverOptions,
        mut store: Box<dyn LogStore>,
        outbound: O,
        observer: Option<ApplyObserver>,
    ) -> Result<(Self, RaftHandle), DriverError> {
        let loaded = store.load()?;
        let state = loaded.snapshot.decode().map_err(DriverError::Snapshot)?;
        let memory = MemoryLog::new(&loaded);
        let config = raft_config(&options, &memory);
        let node = RawNode::new(&config, memory, &logger::logger())
            .map_err(|error| DriverError::Raft(error.to_string()))?;
        let (inbox_tx, inbox) = channel(INBOX_MAX);
        let ((proposals_tx, proposals), (reads_tx, reads)) =
            (channel(INBOX_MAX), channel(INBOX_MAX));
        let metrics = Arc::new(RaftMetrics::default());
        let snapshots = SnapshotMaker::new(&loaded, store.snapshots(), mode);
        let log = LogWriter::new(store, mode, Arc::clone(&metrics), inbox_tx.clone())
            .map_err(DriverError::Thread)?;
        let (state_tx, state_rx) = watch::channel(Arc::new(state.clone()));
        let (status_tx, status) = watch::channel(RaftStatus::idle(options.member, now));
        let (progress_tx, progress) = watch::channel(Vec::new());
        let stop = Arc::new(AtomicBool::new(false));
        let handle = RaftHandle {
            inbox: inbox_tx.clone(),
            proposals: proposals_tx,
            reads: reads_tx,
            stop: Arc::clone(&stop),
            state: state_rx,
            status,
            progress,
            metrics: Arc::clone(&metrics),
        };
        let mut driver = Self {
            waiters: PendingRequests::new(options.nonce),
            now,
            next_tick: now + options.tick,
            tick: options.tick,
            ticks: 0,
            stalls: StallTracker::default(),
            options,
            node,
            log,
            in_flight: InFlight::default(),
            snapshots,
            outbound,
            state,
            observer,
            deliveries: SnapshotDeliveries::default(),
            received_snapshots: Vec::new(),
            proposals: BatchQueue::new(proposals),
            reads: BatchQueue::new(reads),
            commit_broadcast: CommitBroadcast::default(),
            inbox,
            woken_by: None,
            inbox_tx,
            state_tx,
            status_tx,
            progress_tx,
            metrics,
            status_log: StatusLog::new(now),
            started: now,
            leader_last_seen: now,
            last_seen: BTreeMap::new(),
            last_rejection: None,
            stop,
            stop_deadline: None,
        };
        // Apply the committed entries first, because they may change the set of voters.
        driver.handle_ready()?;
        driver.campaign_if_sole_voter();
        Ok((driver, handle))
    }

    /// Runs the driver until it is stopped. Blocks its thread while it applies entries, and while
    /// it persists a received snapshot or a membership change.
    ///
    /// # Errors
    /// [`DriverError`] if the disk fails or a committed entry cannot be applied.
    pub async fn run(mut self) -> Result<(), DriverError> {
        let end = self.event_loop().await;
        // Drop the driver on a blocking thread, because closing the WAL waits for the disk, which
        // may hang. The current thread must stay free to close the QUIC sessions.
        let _ = tokio::task::spawn_blocking(move || drop(self)).await;
        end
    }

    async fn event_loop(&mut self) -> Result<(), DriverError> {
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        while let Some(next) = self.turn(Instant::now())? {
            // Resetting the timer may cost a system call, so skip the reset if the deadline has
            // moved later. The timer then fires early, which is harmless.
            if timer.is_elapsed() || next < timer.deadline().into_std() {
                timer.as_mut().reset(next.into());
            }
            tokio::select! {
                biased;
                input = self.inbox.recv() => self.woken_by = input,
                () = poll_fn(|context| self.proposals.poll_ready(context)) => {}
                () = poll_fn(|context| self.reads.poll_ready(context)) => {}
                () = &mut timer => {}
            }
        }
        Ok(())
    }

    /// Runs one iteration of the driver at time `now`.
    ///
    /// Returns the deadline for the next call, or `None` once the driver has stopped. Call it
    /// earlier when an input arrives.
    ///
    /// # Errors
    /// [`DriverError`] if the disk fails or a committed entry cannot be applied.
    pub fn turn(&mut self, now: Instant) -> Result<Option<Instant>, DriverError> {
        self.now = now;
        self.take_inputs()?;
        self.report_snapshot_results();
        if self.stop_deadline.is_none() && self.stop.load(Ordering::Relaxed) {
            self.begin_stop();
        }
        if now >= self.next_tick {
            self.tick();
            // Skip missed ticks, because a burst of them after a stall would trigger an election.
            self.next_tick = now.max(self.next_tick + self.tick);
        }
        self.handle_persisted()?;
        self.begin_rounds();
        if self.commit_broadcast.poll_due(now) && self.is_leader() {
            // Send the new commit index to the followers in append messages. A heartbeat is not
            // enough: its commit index never exceeds the last entry that the follower has
            // acknowledged.
            self.node.raft.bcast_append();
        }
        self.handle_ready()?;
        self.respond_to_snapshots();
        if self.is_done() {
            self.waiters.fail_all(&ProposeRejection::Stopping);
            return Ok(None);
        }
        self.reopen_idle_queues();
        let due = [
            self.proposals.poll_timeout(now),
            self.reads.poll_timeout(now),
            self.commit_broadcast.poll_timeout(),
        ];
        Ok(due.into_iter().flatten().chain([self.next_tick]).min())
    }

    fn tick(&mut self) {
        let voters = &self.node.store().configuration().voters;
        let timeout = ElectionTimeout::of(self.options.member, voters, self.options.election_ticks);
        let timeout = timeout.ticks_in(Term(self.node.raft.term), self.options.nonce);
        self.node.raft.set_randomized_election_timeout(timeout);
        // A longer timeout protects a leader. It must not delay the first election after a restart.
        // The first tick is late because the state was being loaded.
        if self.ticks > 0 && self.node.raft.leader_id != raft::INVALID_ID {
            self.stalls.handle_delay(self.now.saturating_duration_since(self.next_tick));
            self.stalls.handle_fleet(self.state.store::<HostSpec>().len());
        }
        if !self.stalls.count_tick(self.tick, self.options.election_ticks) {
            self.node.raft.election_elapsed = self.node.raft.election_elapsed.saturating_sub(1);
        }
        self.node.tick();
        self.step_down_if_disk_stalled();
        self.waiters.drop_cancelled_reads();
        self.ticks += 1;
        if self.ticks.is_multiple_of(TICKS_PER_RTT_CHECK) {
            self.tick = timing::tick(self.options.tick, self.outbound.slowest_round_trip());
        }
    }

    /// Starts an election immediately if this member is the only voter.
    fn campaign_if_sole_voter(&mut self) {
        let voters = &self.node.store().configuration().voters;
        if voters.as_slice() == [self.options.member.0] {
            let _ = self.node.campaign();
        }
    }

    fn take_inputs(&mut self) -> Result<(), DriverError> {
        for _ in 0..BATCH_MAX {
            let next = self.woken_by.take().or_else(|| self.inbox.try_recv().ok());
            let Some(input) = next else { break };
            self.handle_input(input)?;
        }
        Ok(())
    }

    fn handle_input(&mut self, input: DriverInput) -> Result<(), DriverError> {
        match input {
            DriverInput::Message(message) => self.handle_message(message),
            DriverInput::Snapshot { message, state, body, done } => {
                self.handle_snapshot(message, state, body, done);
            }
            DriverInput::ChangeMembership(change) => self.change_membership(change),
            DriverInput::TransferLeadership(to) => self.transfer_leadership(to),
            DriverInput::SnapshotMade(made) => self.finish_snapshot(made)?,
            DriverInput::CopyLog(reply) => self.copy_log(reply),
            DriverInput::Wake => {}
            DriverInput::LargeBatch => self.proposals.open(),
        }
        Ok(())
    }

    fn handle_message(&mut self, message: RaftMessage) {
        // Drop a `ReadIndex` request that reaches a follower, because raft-rs would forward it to
        // the leader under the original sender's member ID.
        if message.kind == RaftMessageKind::ReadIndex && !self.is_leader() {
            return;
        }
        let (from, kind) = (message.from, message.kind);
        match self.incoming().message(message) {
            Ok(request) if kind == RaftMessageKind::ReadIndex => self.handle_read_index(request),
            Ok(message) => self.step(message),
            Err(rejection) => self.log_rejection(from, rejection),
        }
    }

    /// Validates a received snapshot before passing it to Raft, which cannot undo accepting it.
    fn handle_snapshot(
        &mut self,
        message: RaftMessage,
        state: Bytes,
        body: Result<Box<State>, RecordError>,
        done: oneshot::Sender<Result<(), SnapshotRejection>>,
    ) {
        let from = message.from;
        let message = match self.incoming().snapshot(message, state) {
            Ok(message) => message,
            Err(rejection) => {
                self.log_rejection(from, rejection);
                let _ = done.send(Err(SnapshotRejection::Unusable(rejection.to_string())));
                return;
            }
        };
        let index = LogIndex(message.get_snapshot().get_metadata().index);
        let unusable = match body {
            Ok(body) if body.applied() == index => {
                self.step(message);
                self.received_snapshots.push((*body, done));
                return;
            }
            Ok(body) => format!(
                "snapshot contains the state at index {} but claims index {index}",
                body.applied()
            ),
            Err(error) => format!("cannot decode snapshot: {error}"),
        };
        tracing::warn!(%from, "rejected Raft snapshot: {unusable}");
        let _ = done.send(Err(SnapshotRejection::Unusable(unusable)));
    }

    fn incoming(&self) -> Incoming {
        Incoming {
            member: self.options.member,
            last: LogIndex(self.node.raft.raft_log.last_index()),
        }
    }

    fn step(&mut self, message: eraftpb::Message) {
        let from = message.from;
        self.last_seen.insert(MemberId(from), self.now);
        if self.node.raft.leader_id == from {
            self.leader_last_seen = self.now;
        }
        if let eraftpb::MessageType::MsgHeartbeat | eraftpb::MessageType::MsgAppend =
            message.get_msg_type()
        {
            let interval = self.tick * self.options.heartbeat_ticks as u32;
            self.stalls.handle_leader(self.now, Term(message.term), interval);
        }
        if let Err(error) = self.node.step(message) {
            tracing::debug!(%from, %error, "ignored Raft message");
        }
    }

    fn log_rejection(&mut self, from: MemberId, rejection: MessageRejection) {
        if self.last_rejection.replace((from, rejection)) != Some((from, rejection)) {
            tracing::warn!(%from, "rejected Raft message: {rejection}");
        }
    }

    /// Tells the sender of each received snapshot whether it was installed. Installed snapshots
    /// have been fsynced by the time this is called.
    fn respond_to_snapshots(&mut self) {
        let committed = LogIndex(self.node.raft.raft_log.committed);
        for (body, done) in self.received_snapshots.drain(..) {
            let ignored = || SnapshotRejection::Unusable("Raft ignored the snapshot".to_owned());
            let _ = done.send(if committed >= body.applied() { Ok(()) } else { Err(ignored()) });
        }
    }

    fn report_snapshot_results(&mut self) {
        for (to, status) in self.deliveries.take_ended(self.now) {
            self.node.report_snapshot(to.0, status);
        }
    }

    /// Proposes a Raft membership change, unless it is already in effect.
    ///
    /// The change is also ignored in these cases:
    /// - This member is not the leader.
    /// - No entry of the current term has committed yet, so the known membership may be outdated.
    /// - An earlier change is still in progress, and this call may be a duplicate of it.
    fn change_membership(&mut self, change: MembershipChange) {
        let raft = &self.node.raft;
        let is_changing = raft.has_pending_conf() || self.is_joint();
        if !self.is_leader() || !raft.commit_to_current_term() || is_changing {
            return;
        }
        if change.is_applied(self.node.store().configuration()) {
            return;
        }
        if let Err(error) = self.node.propose_conf_change(change.encode(), change.to_raft()) {
            tracing::debug!(?change, %error, "membership change not proposed");
        }
    }

    /// Starts a leadership transfer if this member is the leader. On a follower, raft-rs would
    /// forward the request to the leader with the wrong sender ID.
    fn transfer_leadership(&mut self, to: MemberId) {
        if self.is_leader() {
            self.node.transfer_leader(to.0);
        }
    }

    /// Starts shutting down the Raft driver. If this member is the leader, it first tries to
    /// transfer leadership to another reachable voter.
    fn begin_stop(&mut self) {
        self.stop_deadline =
            Some(match membership::successor(&self.state, self.options.member, &self.progress()) {
                Some(successor) => {
                    self.node.transfer_leader(successor.0);
                    self.now + LEADERSHIP_TRANSFER_TIMEOUT
                }
                None => self.now,
            });
    }

    /// Transfers leadership if the WAL disk hangs. A leader that cannot fsync does not count toward
    /// the commit quorum and cannot change the membership, yet its heartbeats prevent an election.
    fn step_down_if_disk_stalled(&mut self) {
        let is_stuck = |since| self.now.saturating_duration_since(since) >= DISK_STALL_TIMEOUT;
        let is_handing_over = self.node.raft.lead_transferee.is_some();
        if !self.is_leader()
            || is_handing_over
            || !self.in_flight.oldest_write_at().is_some_and(is_stuck)
        {
            return;
        }
        if let Some(successor) =
            membership::successor(&self.state, self.options.member, &self.progress())
        {
            tracing::error!(%successor, "WAL disk is stalled; transferring leadership");
            self.node.transfer_leader(successor.0);
        }
    }

    fn is_done(&self) -> bool {
        self.stop_deadline.is_some_and(|at| !self.is_leader() || self.now >= at)
    }

    /// Returns whether the group is in a joint configuration.
    fn is_joint(&self) -> bool {
        !self.node.store().configuration().voters_outgoing.is_empty()
    }

    fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    fn leader(&self) -> Option<MemberId> {
        (self.node.raft.leader_id != 0).then_some(MemberId(self.node.raft.leader_id))
    }
}

fn raft_config(options: &DriverOptions, memory: &MemoryLog) -> Config {
    // Configure raft-rs with a range that covers every member's election timeout. `Driver::tick`
    // sets this member's actual timeout within the range.
    let timeout = ElectionTimeout::full_range(options.election_ticks);
    Config {
        id: options.member.0,
        election_tick: options.election_ticks,
        min_election_tick: timeout.min_ticks,
        max_election_tick: timeout.max_ticks,
        heartbeat_tick: options.heartbeat_ticks,
        applied: memory.snapshot_index().0,
        max_size_per_msg: APPEND_BYTES_MAX,
        max_inflight_msgs: APPENDS_IN_FLIGHT_MAX,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        batch_append: true,
        check_quorum: true,
        pre_vote: true,
        read_only_option: ReadOnlyOption::Safe,
        // Disable raft-rs's automatic broadcast of the commit index. `CommitBroadcast` schedules it
        // instead.
        skip_bcast_commit: true,
        ..Config::default()
    }
}
