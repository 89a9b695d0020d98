//! Event handlers for hosts and their sessions with members.

use std::time::Duration;

use novacron_agent_core::VmTask;
use novacron_protocol::types::backoff::Backoff;
use novacron_protocol::wire::agent::{FromAgent, ToAgent};

use super::{Event, PeerOutput, World};
use crate::checks::Violation;
use crate::env::clock::Clock;
use crate::env::network::Node;
use crate::env::sessions::{Delivery, SessionKey};
use crate::machine::{AgentTurn, AgentWork, Hypervisor, MigrationWork};
use crate::member::AgentSession;

/// Timeout of a connection attempt.
const DIAL_MAX: Duration = Duration::from_secs(4);
/// Interval between checks for an expired host lease. Matches the real fencing daemon.
pub(crate) const FENCER_INTERVAL: Duration = Duration::from_millis(100);

impl World {
    pub(super) fn start_agent(&mut self, machine: usize) -> Result<(), Violation> {
        if !self.machines[machine].can_start() {
            return Ok(());
        }
        self.trace_log.record(self.now, || format!("the agent of host {} starts", machine + 1));
        self.machines[machine].start(self.now, Clock::new().timestamp(self.now));
        self.agent_started_at = self.now;
        for member in 0..self.members.len() {
            self.schedule_dial((machine, member), 0, Duration::ZERO);
        }
        self.turn_agent(machine)
    }

    pub(super) fn stop_agent(&mut self, machine: usize) {
        self.machines[machine].stop();
        for member in 0..self.members.len() {
            self.disconnect((machine, member));
        }
    }

    pub(super) fn turn_agent(&mut self, machine: usize) -> Result<(), Violation> {
        if self.frozen_until(machine).is_some() {
            return Ok(());
        }
        let sessions = &self.sessions;
        let session =
            |member: novacron_protocol::MemberId| sessions.number((machine, member.0 as usize - 1));
        let agent = &mut self.machines[machine];
        let AgentTurn { started, messages, to_peers, next } = agent.turn(self.now, session);
        let (turn, incarnation, generation) = (agent.turns, agent.incarnation, agent.generation());
        if next < Duration::MAX {
            self.queue.schedule(next.max(self.now), Event::Agent { machine, turn });
        }
        for (takes, work) in started {
            if let AgentWork::Task { vm, task: VmTask::Start } = &work {
                self.check_start(machine, *vm)?;
            }
            if let AgentWork::Task { vm, task: VmTask::Shutdown | VmTask::Destroy } = &work
                && !self.machines[machine].may_halt(self.now, *vm)
            {
                self.checks.machines.observe_halt(machine, *vm)?;
            }
            self.queue.schedule(self.now + takes, Event::Done { machine, incarnation, work });
        }
        for (member, message) in messages {
            self.send_to_member((machine, member), message);
        }
        let from = self.machines[machine].id;
        for (peer, message) in to_peers {
            let Some(to) = self.machines.iter().position(|it| it.id == peer) else { continue };
            for delay in
                self.network.send(Node::Machine(machine), Node::Machine(to)).into_iter().flatten()
            {
                let (incarnation, work) =
                    (self.machines[to].incarnation, AgentWork::Receive(from, message.clone()));
                self.queue
                    .schedule(self.now + delay, Event::Done { machine: to, incarnation, work });
            }
        }
        self.observe_vms(machine)?;
        match generation {
            Some(generation) => self.checks.machines.observe_generation(machine, generation),
            None => Ok(()),
        }
    }

    pub(super) fn finish(
        &mut self,
        machine: usize,
        incarnation: u32,
        work: AgentWork,
    ) -> Result<(), Violation> {
        if let Some(until) = self.frozen_until(machine) {
            self.queue.schedule(until, Event::Done { machine, incarnation, work });
            return Ok(());
        }
        if let AgentWork::Task { vm, task: VmTask::Start } = &work {
            self.claim_disks(machine, *vm)?;
        }
        if !matches!(work, AgentWork::Receive(..)) {
            self.trace_log.record(self.now, || format!("host {}: {work:?} ends", machine + 1));
        }
        let follows = match work {
            AgentWork::Migrate(work) if self.machines[machine].incarnation == incarnation => {
                self.migrate(machine, work)?
            }
            work => self.machines[machine].finish(self.now, incarnation, work, Hypervisor::execute),
        };
        for vm in self.machines[machine].hypervisor.take_erased() {
            self.checks.disks.observe_erased(self.machines[machine].id, vm)?;
        }
        if let Some((takes, work)) = follows {
            self.queue.schedule(self.now + takes, Event::Done { machine, incarnation, work });
        }
        self.turn_agent(machine)
    }

    /// Runs one step of a migration from host `from`, and returns the next step.
    fn migrate(
        &mut self,
        from: usize,
        work: MigrationWork,
    ) -> Result<Option<(Duration, AgentWork)>, Violation> {
        let to = self.machines.iter().position(|machine| machine.id == work.target.to);
        let Some(to) = to else {
            self.to_peer.push(PeerOutput::Migrate(from, work));
            return Ok(None);
        };
        let is_open = self.network.is_open(Node::Machine(from), Node::Machine(to));
        let [source, destination] =
            self.machines.get_disjoint_mut([from, to]).expect("a migration has two hosts");
        let follows = source.migrate(self.now, work, is_open.then_some((destination, self.now)));
        self.observe_vms(from)?;
        self.observe_vms(to)?;
        self.turn_agent(to)?;
        Ok(follows)
    }

    pub(super) fn fence(&mut self, machine: usize) -> Result<(), Violation> {
        self.queue.schedule(self.now + FENCER_INTERVAL, Event::Fence(machine));
        if !self.machines[machine].fence(self.now) {
            return Ok(());
        }
        self.trace_log.record(self.now, || format!("the fencer of host {} kills VMs", machine + 1));
        self.observe_vms(machine)?;
        self.turn_agent(machine)
    }

    /// Passes a host's running VMs and leases to the invariant checks.
    pub(super) fn observe_vms(&mut self, machine: usize) -> Result<(), Violation> {
        let (seen, checks) = (&self.machines[machine], &mut self.checks.machines);
        checks.observe_running(machine, seen.hypervisor.running())?;
        checks.observe_leases(machine, self.now, seen.leases())
    }

    /// Schedules a connection attempt with the transport's backoff.
    fn schedule_dial(&mut self, pair: SessionKey, attempt: u32, tried: Duration) {
        let incarnation = self.machines[pair.0].incarnation;
        let pause = Backoff::LINK.delay(attempt, self.rng.next_u64());
        self.queue.schedule(self.now + tried + pause, Event::Dial { pair, incarnation, attempt });
    }

    pub(super) fn dial(
        &mut self,
        pair: SessionKey,
        incarnation: u32,
        attempt: u32,
    ) -> Result<(), Violation> {
        let (machine, member) = pair;
        if !self.machines[machine].runs() || self.machines[machine].incarnation != incarnation {
            return Ok(());
        }
        let is_open = self.network.is_open(Node::Machine(machine), Node::Member(member));
        let Some(incarnation) = self.members[member].process.as_ref().filter(|_| is_open) else {
            // A stopped member refuses the connection immediately; a partition causes a timeout.
            let tried = if is_open { Duration::ZERO } else { DIAL_MAX };
            self.schedule_dial(pair, attempt + 1, tried);
            return Ok(());
        };
        let leadership_message = incarnation.leadership_message();
        self.sessions.open(pair);
        self.send_to_agent(pair, leadership_message);
        self.machines[machine].handle_connected(self.now);
        self.turn_agent(machine)
    }

    /// Closes the session between a host and a member, if one is open. A running agent then
    /// reconnects.
    pub(super) fn disconnect(&mut self, pair: SessionKey) {
        if self.sessions.close(pair) && self.machines[pair.0].runs() {
            self.schedule_dial(pair, 0, Duration::ZERO);
        }
    }

    pub(super) fn send_to_agent(&mut self, pair: SessionKey, message: ToAgent) {
        let at = self.now + self.network.delay_to_host(pair.1);
        let Some(session) = self.sessions.get(pair) else { return };
        let (at, session) = (session.down.push(at, message), session.number);
        self.queue.schedule(at, Event::Deliver { pair, session });
    }

    fn send_to_member(&mut self, pair: SessionKey, message: FromAgent) {
        let at = self.now + self.network.delay();
        let Some(session) = self.sessions.get(pair) else { return };
        let (at, session) = (session.up.push(at, message), session.number);
        self.queue.schedule(at, Event::Deliver { pair, session });
    }

    pub(super) fn deliver(&mut self, pair: SessionKey, number: u64) -> Result<(), Violation> {
        let (machine, member) = pair;
        let Some(session) = self.sessions.get(pair).filter(|session| session.number == number)
        else {
            return Ok(());
        };
        let is_open = self.network.is_open(Node::Machine(machine), Node::Member(member));
        let up = session.up.poll(self.now, is_open);
        let down = session.down.poll(self.now, is_open);
        let blocked = match (&up, &down) {
            (Delivery::Broken, _) | (_, Delivery::Broken) => {
                self.disconnect(pair);
                return self.turn_agent(machine);
            }
            (Delivery::Blocked(until), _) | (_, Delivery::Blocked(until)) => Some(*until),
            _ => None,
        };
        if let Some(until) = blocked {
            self.queue.schedule(until, Event::Deliver { pair, session: number });
        }
        if let Delivery::Arrives(messages) = up
            && !messages.is_empty()
        {
            let from = AgentSession { machine, host: self.machines[machine].id, session: number };
            if let Some(process) = &mut self.members[member].process {
                messages.into_iter().for_each(|message| process.receive_agent(from, message));
            }
            self.wake(member, self.now);
        }
        match down {
            Delivery::Arrives(messages) if !messages.is_empty() => {
                for message in messages {
                    self.machines[machine].receive(self.now, message);
                }
                self.turn_agent(machine)
            }
            _ => Ok(()),
        }
    }
}
