//! Hosts: their agents, what those have begun, and their sessions with members.

use std::time::Duration;

use novacron_agent_core::Task;
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_transport_core::backoff::Backoff;

use super::{Event, World};
use crate::checks::Violation;
use crate::machine::{Turn, Work};
use crate::member::Connected;
use crate::network::Node;
use crate::sessions::{Flow, Pair};

/// How long a dial takes that nobody answers.
const DIAL_MAX: Duration = Duration::from_secs(4);
/// As the product's guard.
const GUARD_EVERY: Duration = Duration::from_millis(200);

impl World {
    pub(super) fn start_agent(&mut self, machine: usize) -> Result<(), Violation> {
        if !self.machines[machine].can_start() {
            return Ok(());
        }
        self.story.tell(self.now, || format!("the agent of host {} starts", machine + 1));
        self.machines[machine].start(self.now);
        for member in 0..self.members.len() {
            self.plan_dial((machine, member), 0, Duration::ZERO);
        }
        self.turn_agent(machine)
    }

    pub(super) fn stop_agent(&mut self, machine: usize) {
        self.machines[machine].stop();
        for member in 0..self.members.len() {
            self.hang_up((machine, member));
        }
    }

    pub(super) fn turn_agent(&mut self, machine: usize) -> Result<(), Violation> {
        let sessions = &self.sessions;
        let session =
            |member: novacron_protocol::MemberId| sessions.number((machine, member.0 as usize - 1));
        let agent = &mut self.machines[machine];
        let Turn { begun, words, next } = agent.turn(self.now, session);
        let (turn, life, generation) = (agent.turns, agent.lives, agent.generation());
        if next < Duration::MAX {
            self.agenda.plan(next.max(self.now), Event::Agent { machine, turn });
        }
        for (takes, work) in begun {
            if let Work::Task { vm, task: Task::Shutdown | Task::Destroy } = &work
                && !self.machines[machine].may_halt(self.now, *vm)
            {
                self.checks.machines.see_halt(machine, *vm)?;
            }
            self.agenda.plan(self.now + takes, Event::Done { machine, life, work });
        }
        for (member, word) in words {
            self.say_up((machine, member), word);
        }
        match generation {
            Some(generation) => self.checks.machines.see_generation(machine, generation),
            None => Ok(()),
        }
    }

    pub(super) fn finish(
        &mut self,
        machine: usize,
        life: u32,
        work: Work,
    ) -> Result<(), Violation> {
        self.story.tell(self.now, || format!("host {}: {work:?} ends", machine + 1));
        let follows = self.machines[machine].finish(self.now, life, work);
        if let Some((takes, work)) = follows {
            self.agenda.plan(self.now + takes, Event::Done { machine, life, work });
        }
        self.see_vms(machine)?;
        self.turn_agent(machine)
    }

    pub(super) fn guard(&mut self, machine: usize) -> Result<(), Violation> {
        self.agenda.plan(self.now + GUARD_EVERY, Event::Guard(machine));
        if !self.machines[machine].guard(self.now) {
            return Ok(());
        }
        self.story.tell(self.now, || format!("the guard of host {} kills VMs", machine + 1));
        self.see_vms(machine)?;
        self.turn_agent(machine)
    }

    /// Shows the checks which VMs run on a machine, and which may.
    pub(super) fn see_vms(&mut self, machine: usize) -> Result<(), Violation> {
        let (seen, checks) = (&self.machines[machine], &mut self.checks.machines);
        checks.see_running(machine, seen.hypervisor.running())?;
        checks.see_leases(machine, self.now, seen.leases())
    }

    /// Has the agent dial a member, after the pause that the transport makes.
    fn plan_dial(&mut self, pair: Pair, attempt: u32, tried: Duration) {
        let life = self.machines[pair.0].lives;
        let pause = Backoff::LINK.delay(attempt, self.dice.roll());
        self.agenda.plan(self.now + tried + pause, Event::Dial { pair, life, attempt });
    }

    pub(super) fn dial(&mut self, pair: Pair, life: u32, attempt: u32) -> Result<(), Violation> {
        let (machine, member) = pair;
        if !self.machines[machine].runs() || self.machines[machine].lives != life {
            return Ok(());
        }
        let is_open = self.network.is_open(Node::Machine(machine), Node::Member(member));
        let Some(life) = self.members[member].life.as_ref().filter(|_| is_open) else {
            // A dead process refuses at once, a dead way says nothing.
            let tried = if is_open { Duration::ZERO } else { DIAL_MAX };
            self.plan_dial(pair, attempt + 1, tried);
            return Ok(());
        };
        let briefing = life.briefing();
        self.sessions.open(pair);
        self.say_down(pair, briefing);
        self.machines[machine].handle_connected(self.now);
        self.turn_agent(machine)
    }

    /// Ends the session of a pair, if it has one; the agent dials again.
    pub(super) fn hang_up(&mut self, pair: Pair) {
        if self.sessions.close(pair) && self.machines[pair.0].runs() {
            self.plan_dial(pair, 0, Duration::ZERO);
        }
    }

    pub(super) fn say_down(&mut self, pair: Pair, word: ToAgent) {
        let at = self.now + self.network.travel_time_down(pair.1);
        let Some(session) = self.sessions.get(pair) else { return };
        let (at, session) = (session.down.push(at, word), session.number);
        self.agenda.plan(at, Event::Flow { pair, session });
    }

    fn say_up(&mut self, pair: Pair, word: FromAgent) {
        let at = self.now + self.network.travel_time();
        let Some(session) = self.sessions.get(pair) else { return };
        let (at, session) = (session.up.push(at, word), session.number);
        self.agenda.plan(at, Event::Flow { pair, session });
    }

    pub(super) fn flow(&mut self, pair: Pair, number: u64) -> Result<(), Violation> {
        let (machine, member) = pair;
        let Some(session) = self.sessions.get(pair).filter(|session| session.number == number)
        else {
            return Ok(());
        };
        let is_open = self.network.is_open(Node::Machine(machine), Node::Member(member));
        let up = session.up.poll(self.now, is_open);
        let down = session.down.poll(self.now, is_open);
        let blocked = match (&up, &down) {
            (Flow::Broken, _) | (_, Flow::Broken) => {
                self.hang_up(pair);
                return self.turn_agent(machine);
            }
            (Flow::Blocked(until), _) | (_, Flow::Blocked(until)) => Some(*until),
            _ => None,
        };
        if let Some(until) = blocked {
            self.agenda.plan(until, Event::Flow { pair, session: number });
        }
        if let Flow::Arrives(words) = up
            && !words.is_empty()
        {
            let from = Connected { machine, host: self.machines[machine].id, session: number };
            if let Some(life) = &mut self.members[member].life {
                words.into_iter().for_each(|word| life.hear_agent(from, word));
            }
            self.wake(member, self.now);
        }
        match down {
            Flow::Arrives(words) if !words.is_empty() => {
                for word in words {
                    self.machines[machine].hear(self.now, word);
                }
                self.see_vms(machine)?;
                self.turn_agent(machine)
            }
            _ => Ok(()),
        }
    }
}
