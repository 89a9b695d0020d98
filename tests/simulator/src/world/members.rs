//! Event handlers that start, run and crash members.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane::raft::{
    DriverError, DriverOptions, HardState, LogSizes, SegmentStore, StoredSnapshot,
};
use novacron_protocol::MemberId;

use super::{Event, Payload, World};
use crate::bootstrap;
use crate::case::TestCase;
use crate::checks::{Invariant, Violation};
use crate::client::ClientReply;
use crate::env::disk::SurvivingWrites;
use crate::env::faults::FaultKind;
use crate::env::network::Node;
use crate::env::rng::SimRng;
use crate::member::{
    Admission, AgentSession, LeaderOutput, Member, MemberProcess, MemberTurn, Peers,
};

/// Delay between a message's arrival and the next iteration of the Raft driver. Messages that
/// arrive within the delay are processed together.
const REACTION: Duration = Duration::from_micros(40);
/// Restart delay after a process exits, as under systemd.
const RESTART: Duration = Duration::from_secs(1);

/// Range of the members' clock rates, in thousandths of the hosts' clock rate. The drift stays
/// below 1 %, the limit up to which a host's lease to run high-availability VMs is safe.
const DRIFT: Range<u64> = 991..1_010;

/// Creates all members. The first member's disk holds a newly initialized cluster; the others have
/// empty WALs, as if they had just joined.
pub(super) fn create(case: &TestCase, rng: &mut SimRng) -> Vec<Member> {
    let tick = Duration::from_millis([20, 50, 100][rng.index(3)]);
    let sizes = LogSizes { segment_sectors: 128 << rng.below(3), batch_bytes: 8 << 10 };
    let (snapshot_every, keep_entries) = (rng.within(20..400), rng.within(0..100));
    let options = |node: usize| DriverOptions {
        member: MemberId(node as u64 + 1),
        tick,
        election_ticks: 10,
        heartbeat_ticks: 3,
        snapshot_every,
        snapshot_pause: Duration::from_secs(case.seed % 3 * 40),
        keep_entries,
        nonce: 0,
    };
    let (first, hard_state) = bootstrap::first_snapshot(case);
    let mut create = |node: usize| {
        let mut member = Member::new(node, options(node), sizes, rng.fork());
        member.clock.set_rate(Duration::ZERO, rng.within(DRIFT) as u32);
        let (snapshot, hard_state) = match node {
            0 => (first.clone(), hard_state),
            _ => (StoredSnapshot::default(), HardState::default()),
        };
        let disk = Arc::new(member.disk.clone());
        SegmentStore::create_on(disk, sizes, rng.next_u64(), &snapshot, hard_state)
            .expect("creating a WAL on an empty disk succeeds");
        member
    };
    (0..case.members).map(&mut create).collect()
}

impl World {
    pub(super) fn start(&mut self, node: usize) -> Result<(), Violation> {
        if self.members[node].process.is_some() {
            return Ok(());
        }
        let started = self.members[node].start(self.now, self.epoch);
        let notes = self.members[node].take_notes();
        match started {
            Ok(()) => {
                self.trace_log.record(self.now, || format!("member {} starts", node + 1));
                self.checks.observe_notes(node, notes)?;
                self.wake(node, self.now);
                Ok(())
            }
            Err(error) => self.handle_exit(node, &error, Invariant::MembersStart),
        }
    }

    /// Schedules a member's Raft driver to run at time `at`, unless it is already scheduled
    /// earlier.
    pub(super) fn wake(&mut self, node: usize, at: Duration) {
        let at = at.max(self.members[node].paused_until);
        if let Some(process) = &mut self.members[node].process
            && at < process.due
        {
            process.due = at;
            self.queue.schedule(at, Event::Turn(node));
        }
    }

    pub(super) fn turn(&mut self, node: usize) -> Result<(), Violation> {
        let member = &mut self.members[node];
        let Some(process) = member.process.as_mut().filter(|process| process.due == self.now)
        else {
            return Ok(());
        };
        process.due = Duration::MAX;
        if self.now < member.paused_until {
            let at = member.paused_until;
            self.wake(node, at);
            return Ok(());
        }
        process.set_round_trip(self.network.round_trip());
        let turned = member.turn(self.now, self.epoch);
        self.check_member(node)?;
        match turned {
            Ok(turn) => self.dispatch(node, turn),
            Err(error) => self.handle_exit(node, &error, Invariant::MembersKeepRunning),
        }
    }

    /// Passes a member's log writes, Raft status and applied cluster states to the invariant
    /// checks.
    fn check_member(&mut self, node: usize) -> Result<(), Violation> {
        let member = &self.members[node];
        self.checks.observe_notes(node, member.take_notes())?;
        let Some(process) = &member.process else { return Ok(()) };
        self.checks.observe_status(node, &process.handle.status().borrow())?;
        for (state, entry) in process.take_states() {
            if state.cluster().is_some() && state.version() > member.version {
                let detail = format!("member {} at {}", node + 1, state.applied());
                return Err(Invariant::MembersCanRead.violated(detail));
            }
            self.checks.observe_state(node, &state, entry)?;
        }
        Ok(())
    }

    /// Sends the messages produced by one iteration of the Raft driver, and schedules the next
    /// iteration.
    fn dispatch(&mut self, node: usize, turn: MemberTurn) -> Result<(), Violation> {
        let own = Node::Member(node);
        for message in turn.sent.messages {
            self.checks.observe_message(&message)?;
            let to = Node::Member(message.to.0 as usize - 1);
            self.send(own, to, Payload::Raft(message));
        }
        for snapshot in turn.sent.snapshots {
            let to = Node::Member(snapshot.message.to.0 as usize - 1);
            self.send(own, to, Payload::Snapshot(snapshot));
        }
        for (caller, reply) in turn.replies {
            let to = caller.forwarded_by.map_or(Node::Client(caller.client), Node::Member);
            self.send(own, to, Payload::Reply(caller, reply));
        }
        for delivery in turn.installed {
            let to = Node::Member(delivery.message.from.0 as usize - 1);
            self.send(own, to, Payload::Installed(delivery));
        }
        let Some(next) = turn.next else {
            return Err(Invariant::MembersKeepRunning
                .violated(format!("member {} ended by itself", node + 1)));
        };
        self.start_background_work(node);
        self.lead(node);
        self.wake(node, next);
        Ok(())
    }

    /// Schedules pending WAL writes and snapshots.
    fn start_background_work(&mut self, node: usize) {
        let slow = self.slow_disk(node);
        let member = &mut self.members[node];
        let Some(process) = &mut member.process else { return };
        if process.begins_writing() {
            let takes = self.rng.duration(Duration::from_micros(100)..Duration::from_millis(3));
            let event = Event::Write { member: node, incarnation: member.incarnation };
            self.queue.schedule(self.now + takes + slow, event);
        }
        if process.begins_snapshot() {
            let takes = self.rng.duration(Duration::from_millis(1)..Duration::from_millis(100));
            let event = Event::MakeSnapshot { member: node, incarnation: member.incarnation };
            self.queue.schedule(self.now + takes + slow, event);
        }
    }

    /// Announces leader changes to agents, and runs the controllers if this member is leader.
    fn lead(&mut self, node: usize) {
        let machines = self.sessions.with_member(node).map(|(machine, session)| AgentSession {
            machine,
            host: self.machines[machine].id,
            session,
        });
        let connected: Vec<AgentSession> = machines.collect();
        let own = self.members[node].version;
        let version = |other: &Member| other.process.as_ref().map(|_| own.min(other.version));
        let versions: Vec<_> = self.members.iter().map(version).collect();
        let member = &mut self.members[node];
        let Some(process) = &mut member.process else { return };
        let (leadership_message, has_changed) =
            (process.leadership_message(), process.take_leadership_change());
        let runs_scheduling = self.case.has_scheduling() && self.now < self.case.quiet_at();
        let LeaderOutput { messages, wakes_driver } =
            member.lead(self.now, Peers { hosts: &connected, members: &versions, runs_scheduling });
        if wakes_driver {
            self.wake(node, self.now + REACTION);
        }
        if has_changed {
            for machine in connected.iter().map(|connected| connected.machine) {
                self.send_to_agent((machine, node), leadership_message.clone());
            }
        }
        for (machine, message) in messages {
            self.send_to_agent((machine, node), message);
        }
    }

    pub(super) fn write_log(&mut self, node: usize, incarnation: u32) -> Result<(), Violation> {
        self.finish_background_work(
            node,
            incarnation,
            Event::Write { member: node, incarnation },
            MemberProcess::write_log,
        )
    }

    pub(super) fn make_snapshot(&mut self, node: usize, incarnation: u32) -> Result<(), Violation> {
        let again = Event::MakeSnapshot { member: node, incarnation };
        self.finish_background_work(node, incarnation, again, MemberProcess::make_snapshot)
    }

    /// Completes a member's background task, a WAL write or Raft snapshot, by calling `work`.
    ///
    /// If the member's process is suspended, schedules the event `again` to retry when it resumes.
    /// If the process has stopped or restarted since the task began, `work` is not called.
    fn finish_background_work(
        &mut self,
        node: usize,
        incarnation: u32,
        again: Event,
        work: impl FnOnce(&mut MemberProcess),
    ) -> Result<(), Violation> {
        let member = &mut self.members[node];
        if self.now < member.paused_until {
            self.queue.schedule(member.paused_until, again);
            return Ok(());
        }
        let Some(process) = member.process.as_mut().filter(|_| member.incarnation == incarnation)
        else {
            return Ok(());
        };
        work(process);
        self.check_member(node)?;
        self.wake(node, self.now + REACTION);
        Ok(())
    }

    pub(super) fn receive(&mut self, node: usize, payload: Payload) {
        let member = &mut self.members[node];
        let at = member.clock.timestamp(self.now);
        let Some(process) = &mut member.process else { return };
        match payload {
            Payload::Raft(message) => process.handle.handle_message(message),
            Payload::Snapshot(delivery) => process.calls.take_snapshot(&process.handle, delivery),
            Payload::Installed(delivery) => delivery.complete(),
            Payload::Reply(caller, reply) => {
                let (from, to) = (Node::Member(node), Node::Client(caller.client));
                return self.send(from, to, Payload::Reply(caller, reply));
            }
            Payload::Request(caller, ask) => {
                match process.calls.begin(self.now, at, &process.handle, caller, ask) {
                    Admission::Accepted => {}
                    Admission::Forward(leader, ask) => {
                        let mut caller = caller;
                        caller.forwarded_by = Some(node);
                        let to = Node::Member(leader.0 as usize - 1);
                        return self.send(Node::Member(node), to, Payload::Request(caller, ask));
                    }
                    Admission::Rejected => {
                        let to =
                            caller.forwarded_by.map_or(Node::Client(caller.client), Node::Member);
                        let payload = Payload::Reply(caller, ClientReply::Unavailable);
                        return self.send(Node::Member(node), to, payload);
                    }
                }
            }
        }
        self.wake(node, self.now + REACTION);
    }

    /// Cuts a member's power.
    pub(super) fn crash(&mut self, node: usize, leftover: SurvivingWrites) {
        self.trace_log.record(self.now, || format!("member {} loses its power", node + 1));
        self.kill_process(node);
        self.members[node].disk.cut_power(leftover, &mut self.rng);
    }

    /// Handles a member process that exited or failed to start. Reports a violation of `invariant`
    /// unless an injected disk fault was the cause.
    fn handle_exit(
        &mut self,
        node: usize,
        error: &DriverError,
        invariant: Invariant,
    ) -> Result<(), Violation> {
        self.trace_log.record(self.now, || format!("member {} ends: {error}", node + 1));
        if self.members[node].disk.is_dead() {
            self.crash(node, SurvivingWrites::Some);
            // The member failed because of an injected power cut. Do not schedule a restart:
            // `end_fault` restarts the member when the power returns.
            return Ok(());
        }
        self.kill_process(node);
        if self.members[node].disk.take_was_full() {
            self.queue.schedule(self.now + RESTART, Event::Start(node));
            return Ok(());
        }
        Err(invariant.violated(format!("member {}: {error}", node + 1)))
    }

    /// Stops a member's process and closes its sessions.
    pub(super) fn kill_process(&mut self, node: usize) {
        self.members[node].process = None;
        for machine in 0..self.machines.len() {
            self.disconnect((machine, node));
        }
    }

    fn slow_disk(&self, node: usize) -> Duration {
        let slow = self.active.iter().filter(|(_, affected)| *affected == node);
        let ms = slow.filter_map(|(number, _)| match self.case.faults[*number].kind {
            FaultKind::SlowDisk { ms, .. } => Some(ms),
            _ => None,
        });
        Duration::from_millis(ms.max().unwrap_or(0))
    }
}
