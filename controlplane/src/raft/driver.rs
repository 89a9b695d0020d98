//! What owns raft-rs and the state: a value that is turned.
//!
//! One turn: take what came in, learn what has become durable, let raft-rs think ([`ready`]), apply what
//! is committed and answer who waits, show the outside what has changed ([`publish`]). A task turns it
//! ([`Driver::run`]), or a simulator that has its own time ([`by_hand`]): the driver reads no clock and
//! draws no random number. It never waits for the disk: entries and votes go to the log's writer,
//! and messages that promise them wait until that has synced ([`in_flight`]); a leader's entries are on
//! their way to the others meanwhile. All that waits ([`intake`]) is proposed together and shares a
//! sync, or, if it is reads, one question to the others ([`rounds`]), of whom only a majority has to hear at
//! once ([`thrift`]). A disk that fails ends the driver: a retried sync may lie.

mod by_hand;
mod in_flight;
mod intake;
mod news;
mod publish;
mod read_lease;
mod ready;
mod rounds;
mod snapshots;
mod thrift;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use novacron_controlplane_core::command::DecodeCommandError;
use novacron_controlplane_core::membership::Progress;
use novacron_controlplane_core::{State, membership};
use novacron_protocol::record::RecordError;
use novacron_protocol::wire::raft::{Kind, Message};
use novacron_protocol::{LogIndex, MemberId, Term};
use raft::eraftpb;
use raft::{Config, RawNode, ReadOnlyOption, StateRole};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::{oneshot, watch};

pub use self::by_hand::Witness;
use self::in_flight::InFlight;
use self::intake::Intake;
use self::news::CommitNews;
use self::publish::Story;
use self::read_lease::ReadLease;
use self::snapshots::SnapshotMaker;
use self::thrift::Thrift;
use super::configuration::MembershipChange;
use super::deliveries::{Deliveries, SnapshotDelivery};
use super::handle::{Handle, Input, Proposal, Read, SnapshotRefusal};
use super::incoming::{MessageRefusal, Receiver as Incoming};
use super::log_writer::LogWriter;
use super::logger;
use super::memory::MemoryLog;
use super::metrics::RaftMetrics;
use super::pace::{self, Patience};
use super::pair::Pair;
use super::proposals::{ProposeRefusal, ReadReply, Waiters};
use super::store::{LogStore, StoreError};
use crate::cluster::Status;

/// Inputs that may wait for the driver. Beyond it messages are dropped, as a network would, and
/// proposals are refused as busy.
const INBOX_MAX: usize = 8_192;
/// Inputs taken in one turn before the disk is asked: the upper bound of a batch.
const BATCH_MAX: usize = 1_024;
/// Bytes of entries in one append message; a larger entry travels alone.
const APPEND_BYTES_MAX: u64 = 64 << 10;
/// Append messages under way to one member: with small ones, enough to keep a distant member busy.
/// A vote waits behind 4 MiB of them at most, a third of a second at 100 Mbit/s.
const APPENDS_IN_FLIGHT_MAX: usize = 64;
/// Bytes of entries that may wait for their commit.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Ticks between two looks at how far away the others are: networks do not move that fast.
const TICKS_PER_LOOK: u64 = 50;
/// A leader whose disk has kept nothing for so long has somebody else lead.
const DISK_PATIENCE: Duration = Duration::from_secs(3);
/// A graceful stop waits so long for another member to take the lead.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// How a driver behaves.
#[derive(Debug, Clone)]
pub struct DriverOptions {
    pub member: MemberId,
    /// The tick on a LAN; it is longer where members are far away.
    pub tick: Duration,
    /// Ticks without a leader after which the least patient member stands for election; every other
    /// waits some ticks longer.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// For how long after a heartbeat this member elects nobody, so that its leader may answer reads alone; zero has
    /// every read ask a majority.
    pub read_lease: Duration,
    /// Entries after which a snapshot may be made and the log cut; it is, once they outweigh it.
    pub snapshot_every: u64,
    /// Between two snapshots, as long as the log on the disk stays within its bound.
    pub snapshot_pause: Duration,
    /// Entries kept behind a snapshot, for members that are a little late.
    pub keep_entries: u64,
    /// Random per start of the process: makes marks of reads unique, and patiences differ.
    pub nonce: u64,
}

/// Who makes snapshots, and does what else takes long, beside the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hands {
    /// Threads of their own.
    Threads,
    /// Whoever turns the driver.
    Callers,
}

/// Where a driver's messages go. Called on the driver's thread: must not block.
pub trait Outbound: Send + 'static {
    /// Sends or drops; `false` when it is known not to arrive.
    fn send(&mut self, message: Message) -> bool;

    /// Sends a snapshot in the background, and settles it when it arrived.
    fn send_snapshot(&mut self, snapshot: SnapshotDelivery);

    /// The slowest round trip to another member, as far as it is known.
    fn slowest_round_trip(&self) -> Duration {
        Duration::ZERO
    }
}

/// Raft on one member. Made with [`Driver::open`], turned by [`Driver::run`].
#[expect(missing_debug_implementations, reason = "raft-rs's node has none")]
pub struct Driver<O> {
    options: DriverOptions,
    node: RawNode<MemoryLog>,
    log: LogWriter,
    in_flight: InFlight,
    snapshots: SnapshotMaker,
    outbound: O,
    state: State,
    witness: Option<Witness>,
    /// When this turn began: the only clock there is.
    now: Instant,
    next_tick: Instant,
    deliveries: Deliveries,
    /// Snapshots shown to Raft in this turn, and who wants to know what came of them.
    arrived: Vec<(State, oneshot::Sender<Result<(), SnapshotRefusal>>)>,
    proposals: Intake<Proposal>,
    reads: Intake<Read>,
    lease: ReadLease,
    /// Reads that wait for the next turn, to see whether the lease has outlasted their beginning.
    leased: Vec<ReadReply>,
    waiters: Waiters,
    news: CommitNews,
    thrift: Thrift,
    inbox: Receiver<Input>,
    /// What ended the wait for the next turn.
    woken_by: Option<Input>,
    inbox_tx: Sender<Input>,
    state_tx: watch::Sender<Arc<State>>,
    status_tx: watch::Sender<Status>,
    progress_tx: watch::Sender<Vec<Progress>>,
    metrics: Arc<RaftMetrics>,
    story: Story,
    started: Instant,
    leader_heard: Instant,
    /// When each member of the group was heard last.
    heard: BTreeMap<MemberId, Instant>,
    /// The last message that was refused, and whose; told once.
    refused: Option<(MemberId, MessageRefusal)>,
    tick: Duration,
    ticks: u64,
    stop: Arc<AtomicBool>,
    /// When a driver that stops ends, if the lead is not taken over before.
    ends_at: Option<Instant>,
}

/// Why a driver cannot start or go on.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot read the snapshot in the log")]
    Snapshot(#[source] RecordError),
    /// Its bytes are as they were proposed.
    #[error("entry {index} is of a newer release; install it on this member")]
    Entry { index: LogIndex, source: DecodeCommandError },
    #[error("raft cannot go on: {0}")]
    Raft(String),
}

impl<O: Outbound> Driver<O> {
    /// Opens the log, restores the state and joins the group as whoever the log says it is. It is to
    /// [run](Self::run) on `pair`, which writes the log.
    pub fn open(
        pair: &Pair,
        options: DriverOptions,
        store: Box<dyn LogStore>,
        outbound: O,
    ) -> Result<(Self, Handle), DriverError> {
        Self::open_with(Some(pair.clone()), Instant::now(), options, store, outbound, None)
    }

    fn open_with(
        pair: Option<Pair>,
        now: Instant,
        options: DriverOptions,
        mut store: Box<dyn LogStore>,
        outbound: O,
        witness: Option<Witness>,
    ) -> Result<(Self, Handle), DriverError> {
        let loaded = store.load()?;
        let state = loaded.snapshot.open().map_err(DriverError::Snapshot)?;
        let memory = MemoryLog::new(&loaded);
        let config = raft_config(&options, &memory);
        let node = RawNode::new(&config, memory, &logger::logger())
            .map_err(|error| DriverError::Raft(error.to_string()))?;
        let (inbox_tx, inbox) = channel(INBOX_MAX);
        let ((proposals_tx, proposals), (reads_tx, reads)) =
            (channel(INBOX_MAX), channel(INBOX_MAX));
        let metrics = Arc::new(RaftMetrics::default());
        let hands = if pair.is_some() { Hands::Threads } else { Hands::Callers };
        let snapshots = SnapshotMaker::new(&loaded, store.snapshots(), hands);
        let log = LogWriter::new(store, pair, Arc::clone(&metrics), inbox_tx.clone());
        let (state_tx, state_rx) = watch::channel(Arc::new(state.clone()));
        let (status_tx, status) = watch::channel(Status::idle(options.member, now));
        let (progress_tx, progress) = watch::channel(Vec::new());
        let stop = Arc::new(AtomicBool::new(false));
        let handle = Handle {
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
            waiters: Waiters::new(options.nonce),
            lease: ReadLease::new(now, options.read_lease),
            leased: Vec::new(),
            now,
            next_tick: now + options.tick,
            tick: options.tick,
            ticks: 0,
            options,
            node,
            log,
            in_flight: InFlight::default(),
            snapshots,
            outbound,
            state,
            witness,
            deliveries: Deliveries::default(),
            arrived: Vec::new(),
            proposals: Intake::new(proposals),
            reads: Intake::new(reads),
            news: CommitNews::default(),
            thrift: Thrift::default(),
            inbox,
            woken_by: None,
            inbox_tx,
            state_tx,
            status_tx,
            progress_tx,
            metrics,
            story: Story::begin(now),
            started: now,
            leader_heard: now,
            heard: BTreeMap::new(),
            refused: None,
            stop,
            ends_at: None,
        };
        // What was committed before the start is applied first: it may hold who votes.
        driver.handle_ready()?;
        driver.stand_if_alone();
        Ok((driver, handle))
    }

    /// Runs until told to stop, or until the disk fails. It holds up its thread while it applies entries, and until
    /// a leader's snapshot or a change of members is on the disk.
    pub async fn run(mut self) -> Result<(), DriverError> {
        let end = self.keep_turning().await;
        // To let go of the log waits for the disk, which may hang; goodbyes have to leave meanwhile.
        let _ = tokio::task::spawn_blocking(move || drop(self)).await;
        end
    }

    async fn keep_turning(&mut self) -> Result<(), DriverError> {
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        while let Some(next) = self.turn(Instant::now())? {
            // A turn too early does no harm, and setting a timer may take a system call.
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

    /// Does all that there is to do at `now`. The next turn is due when something comes in, and at the
    /// latest when this says; `None` when the driver has ended.
    pub fn turn(&mut self, now: Instant) -> Result<Option<Instant>, DriverError> {
        self.now = now;
        self.lease.handle_now(now);
        self.take_inputs()?;
        self.settle_deliveries();
        if self.ends_at.is_none() && self.stop.load(Ordering::Relaxed) {
            self.begin_stop();
        }
        if now >= self.next_tick {
            self.tick();
            // A stall must not turn into a burst of ticks: they would end in an election.
            self.next_tick = now.max(self.next_tick + self.tick);
        }
        self.handle_persisted()?;
        self.begin_rounds();
        if self.news.poll_due(now) && self.leads() {
            // Heartbeats say less to those that have yet to acknowledge the newest entries.
            self.node.raft.bcast_append();
        }
        self.handle_ready()?;
        self.thrift.poll_due(now).into_iter().for_each(|message| self.transmit(message));
        self.answer_arrived();
        if self.is_done() {
            self.waiters.abandon(&ProposeRefusal::Stopping);
            return Ok(None);
        }
        self.note_ended_rounds();
        let due = [
            self.proposals.poll_timeout(now),
            self.reads.poll_timeout(now),
            self.news.poll_timeout(),
            self.thrift.poll_timeout(),
            (!self.leased.is_empty()).then_some(now),
        ];
        Ok(due.into_iter().flatten().chain([self.next_tick]).min())
    }

    fn tick(&mut self) {
        let voters = &self.node.store().configuration().voters;
        let patience = Patience::of(self.options.member, voters, self.options.election_ticks);
        let patience = patience.ticks_in(Term(self.node.raft.term), self.options.nonce);
        self.node.raft.set_randomized_election_timeout(patience);
        self.node.tick();
        self.yield_if_stuck();
        self.waiters.forget_given_up();
        self.ticks += 1;
        if self.ticks.is_multiple_of(TICKS_PER_LOOK) {
            self.tick = pace::tick(self.options.tick, self.outbound.slowest_round_trip());
        }
    }

    /// The only voter needs not wait for anybody.
    fn stand_if_alone(&mut self) {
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

    fn handle_input(&mut self, input: Input) -> Result<(), DriverError> {
        match input {
            Input::Message(message) => self.handle_message(message),
            Input::Snapshot { message, state, body, done } => {
                self.handle_snapshot(message, state, body, done);
            }
            Input::ChangeMembership(change) => self.change_membership(change),
            Input::TransferLead(to) => self.transfer_lead(to),
            Input::SnapshotMade(made) => self.keep_snapshot(made)?,
            Input::CopyLog(reply) => self.copy_log(reply),
            Input::Wake => {}
            Input::Crowd => self.proposals.open(),
        }
        Ok(())
    }

    fn handle_message(&mut self, message: Message) {
        // A follower's raft-rs would pass it on in the sender's name.
        if message.kind == Kind::ReadIndex && !self.leads() {
            return;
        }
        let (from, kind) = (message.from, message.kind);
        match self.incoming().message(message) {
            Ok(question) if kind == Kind::ReadIndex => self.answer_read(question),
            Ok(message) => self.step(message),
            Err(refusal) => self.refuse(from, refusal),
        }
    }

    /// Only a snapshot that reads is shown to Raft: once accepted there is no way back.
    fn handle_snapshot(
        &mut self,
        message: Message,
        state: Bytes,
        body: Result<Box<State>, RecordError>,
        done: oneshot::Sender<Result<(), SnapshotRefusal>>,
    ) {
        let from = message.from;
        let message = match self.incoming().snapshot(message, state) {
            Ok(message) => message,
            Err(refusal) => {
                self.refuse(from, refusal);
                let _ = done.send(Err(SnapshotRefusal::Unusable(refusal.to_string())));
                return;
            }
        };
        let index = LogIndex(message.get_snapshot().get_metadata().index);
        let unusable = match body {
            Ok(body) if body.applied() == index => {
                self.step(message);
                self.arrived.push((*body, done));
                return;
            }
            Ok(body) => format!("a snapshot of {} that says it is of {index}", body.applied()),
            Err(error) => format!("a snapshot that cannot be read: {error}"),
        };
        tracing::warn!(%from, "refused {unusable}");
        let _ = done.send(Err(SnapshotRefusal::Unusable(unusable)));
    }

    fn incoming(&self) -> Incoming {
        Incoming {
            member: self.options.member,
            last: LogIndex(self.node.raft.raft_log.last_index()),
        }
    }

    fn step(&mut self, message: eraftpb::Message) {
        let from = message.from;
        self.heard.insert(MemberId(from), self.now);
        if self.node.raft.leader_id == from {
            self.leader_heard = self.now;
        }
        if !self.lease.admit(self.node.raft.term, &message) {
            return;
        }
        if self.is_awaited(&message) {
            self.thrift.handle_in_time(&message);
        }
        if let Err(error) = self.node.step(message) {
            tracing::debug!(%from, %error, "raft message passed over");
        }
    }

    /// Whether a message answers a round that is still under way.
    fn is_awaited(&self, message: &eraftpb::Message) -> bool {
        let raft = &self.node.raft;
        match message.get_msg_type() {
            eraftpb::MessageType::MsgAppendResponse => {
                !message.reject && message.index > raft.raft_log.committed
            }
            eraftpb::MessageType::MsgHeartbeatResponse => {
                raft.read_only.pending_read_index.contains_key(&message.context[..])
            }
            _ => false,
        }
    }

    fn refuse(&mut self, from: MemberId, refusal: MessageRefusal) {
        if self.refused.replace((from, refusal)) != Some((from, refusal)) {
            tracing::warn!(%from, "refused {refusal}");
        }
    }

    /// Tells the senders of snapshots what came of them. What was taken is durable by now.
    fn answer_arrived(&mut self) {
        let committed = LogIndex(self.node.raft.raft_log.committed);
        for (body, done) in self.arrived.drain(..) {
            let passed_over = || SnapshotRefusal::Unusable("a snapshot of no use here".to_owned());
            let _ =
                done.send(if committed >= body.applied() { Ok(()) } else { Err(passed_over()) });
        }
    }

    fn settle_deliveries(&mut self) {
        for (to, status) in self.deliveries.take_ended(self.now) {
            self.node.report_snapshot(to.0, status);
        }
    }

    /// Not before an entry of this term is committed: only then is the last configuration known. And
    /// not before the last change is over: whoever asks may not have heard yet that it is made.
    fn change_membership(&mut self, change: MembershipChange) {
        let raft = &self.node.raft;
        let is_changing = raft.has_pending_conf() || self.is_joint();
        if !self.leads() || !raft.commit_to_current_term() || is_changing {
            return;
        }
        if change.is_made(self.node.store().configuration()) {
            return;
        }
        if let Err(error) = self.node.propose_conf_change(change.encode(), change.to_raft()) {
            tracing::debug!(?change, %error, "membership change not proposed");
        }
    }

    /// Only a leader can: a follower's raft-rs would pass it on in another's name.
    fn transfer_lead(&mut self, to: MemberId) {
        if self.leads() {
            self.node.transfer_leader(to.0);
        }
    }

    /// A leader that somebody can follow goes on until that one leads, but not for long.
    fn begin_stop(&mut self) {
        self.ends_at =
            Some(match membership::heir(&self.state, self.options.member, &self.progress()) {
                Some(heir) => {
                    self.node.transfer_leader(heir.0);
                    self.now + HAND_OVER_MAX
                }
                None => self.now,
            });
    }

    /// With a disk that hangs a leader needs all of a majority beside itself, and cannot change who the members are. It
    /// still sends heartbeats, so nobody else would lead.
    fn yield_if_stuck(&mut self) {
        let is_stuck = |since| self.now.saturating_duration_since(since) >= DISK_PATIENCE;
        let is_handing_over = self.node.raft.lead_transferee.is_some();
        if !self.leads() || is_handing_over || !self.in_flight.waits_since().is_some_and(is_stuck) {
            return;
        }
        if let Some(heir) = membership::heir(&self.state, self.options.member, &self.progress()) {
            tracing::error!(%heir, "the disk of this member's log hangs: another member is to lead");
            self.node.transfer_leader(heir.0);
        }
    }

    fn is_done(&self) -> bool {
        self.ends_at.is_some_and(|at| !self.leads() || self.now >= at)
    }

    /// Whether members are just being exchanged, and both the old voters and the new ones decide.
    fn is_joint(&self) -> bool {
        !self.node.store().configuration().voters_outgoing.is_empty()
    }

    fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    fn leader(&self) -> Option<MemberId> {
        (self.node.raft.leader_id != 0).then_some(MemberId(self.node.raft.leader_id))
    }
}

fn raft_config(options: &DriverOptions, memory: &MemoryLog) -> Config {
    // The driver chooses from it, tick by tick.
    let patience = Patience::whole(options.election_ticks);
    Config {
        id: options.member.0,
        election_tick: options.election_ticks,
        min_election_tick: patience.min_ticks,
        max_election_tick: patience.max_ticks,
        heartbeat_tick: options.heartbeat_ticks,
        applied: memory.snapshot_index().0,
        max_size_per_msg: APPEND_BYTES_MAX,
        max_inflight_msgs: APPENDS_IN_FLIGHT_MAX,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        batch_append: true,
        check_quorum: true,
        pre_vote: true,
        read_only_option: ReadOnlyOption::Safe,
        // `CommitNews` says when.
        skip_bcast_commit: true,
        ..Config::default()
    }
}
