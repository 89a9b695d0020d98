//! Members: how they begin, are turned, fall and come back.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane::raft::{
    DriverError, DriverOptions, HardState, LogSizes, SegmentStore, StoredSnapshot,
};
use novacron_protocol::MemberId;

use super::{Event, Load, World};
use crate::case::Case;
use crate::checks::{Rule, Violation};
use crate::client::Reply;
use crate::dice::Dice;
use crate::disk::Leftover;
use crate::faults::Kind;
use crate::member::{Connected, Heard, Led, Life, Member, Peers, Turn};
use crate::network::Node;
use crate::origin;

/// From a message's arrival to the turn that takes it: what comes together is taken together.
const REACTION: Duration = Duration::from_micros(40);
/// A process that ended is started again after this, as systemd does.
const RESTART: Duration = Duration::from_secs(1);

/// How fast their clocks go, in thousandths, beside those of hosts: leases allow for so much.
const DRIFT: Range<u64> = 991..1_010;

/// The machines of all members, with what `init` and `join` leave on their disks.
pub(super) fn found(case: &Case, dice: &mut Dice) -> Vec<Member> {
    let tick = Duration::from_millis([20, 50, 100][dice.index(3)]);
    let sizes = LogSizes { segment_sectors: 128 << dice.below(3), batch_bytes: 8 << 10 };
    let (snapshot_every, keep_entries) = (dice.within(20..400), dice.within(0..100));
    // Members need not agree on it, and may promise for longer than they wait for a leader.
    let lease_ticks = |place: usize| match case.has_leases && case.seed.is_multiple_of(2) {
        true => [0, 6, 9, 14][(case.seed / 2 + place as u64) as usize % 4],
        false => 0,
    };
    let options = |place: usize| DriverOptions {
        member: MemberId(place as u64 + 1),
        tick,
        election_ticks: 10,
        heartbeat_ticks: 3,
        read_lease: tick * lease_ticks(place),
        snapshot_every,
        snapshot_pause: Duration::from_secs(case.seed % 3 * 40),
        keep_entries,
        nonce: 0,
    };
    let (first, hard_state) = origin::first_snapshot(case.members, case.hosts);
    let mut found = |place: usize| {
        let mut member = Member::new(place, options(place), sizes, dice.fork());
        member.clock.set_rate(Duration::ZERO, dice.within(DRIFT) as u32);
        let (snapshot, hard_state) = match place {
            0 => (first.clone(), hard_state),
            _ => (StoredSnapshot::default(), HardState::default()),
        };
        let disk = Arc::new(member.disk.clone());
        SegmentStore::create_on(disk, sizes, dice.roll(), &snapshot, hard_state)
            .expect("an empty disk takes a log");
        member
    };
    (0..case.members).map(&mut found).collect()
}

impl World {
    pub(super) fn start(&mut self, place: usize) -> Result<(), Violation> {
        if self.members[place].life.is_some() {
            return Ok(());
        }
        let started = self.members[place].start(self.now, self.epoch);
        let notes = self.members[place].take_notes();
        match started {
            Ok(()) => {
                self.story.tell(self.now, || format!("member {} starts", place + 1));
                self.checks.see_notes(place, notes)?;
                self.wake(place, self.now);
                Ok(())
            }
            Err(error) => self.handle_end(place, &error, Rule::MembersStart),
        }
    }

    /// Sees to it that the member is turned at `at` or before.
    pub(super) fn wake(&mut self, place: usize, at: Duration) {
        let at = at.max(self.members[place].paused_until);
        if let Some(life) = &mut self.members[place].life
            && at < life.due
        {
            life.due = at;
            self.agenda.plan(at, Event::Turn(place));
        }
    }

    pub(super) fn turn(&mut self, place: usize) -> Result<(), Violation> {
        let member = &mut self.members[place];
        let Some(life) = member.life.as_mut().filter(|life| life.due == self.now) else {
            return Ok(());
        };
        life.due = Duration::MAX;
        if self.now < member.paused_until {
            let at = member.paused_until;
            self.wake(place, at);
            return Ok(());
        }
        life.set_round_trip(self.network.round_trip());
        let turned = member.turn(self.now, self.epoch);
        self.judge(place)?;
        match turned {
            Ok(turn) => self.follow(place, turn),
            Err(error) => self.handle_end(place, &error, Rule::MembersRunOn),
        }
    }

    /// Shows the checks what the member has done.
    fn judge(&mut self, place: usize) -> Result<(), Violation> {
        let member = &self.members[place];
        self.checks.see_notes(place, member.take_notes())?;
        let Some(life) = &member.life else { return Ok(()) };
        self.checks.see_status(place, &life.handle.status().borrow())?;
        for (state, entry) in life.take_states() {
            if state.version() > member.speaks {
                let detail = format!("member {} at {}", place + 1, state.applied());
                return Err(Rule::MembersCanRead.broken(detail));
            }
            self.checks.see_state(place, &state, entry)?;
        }
        Ok(())
    }

    /// Carries out what a turn led to.
    fn follow(&mut self, place: usize, turn: Turn) -> Result<(), Violation> {
        let own = Node::Member(place);
        for message in turn.sent.messages {
            self.checks.see_message(&message)?;
            let to = Node::Member(message.to.0 as usize - 1);
            self.send(own, to, Load::Raft(message));
        }
        for snapshot in turn.sent.snapshots {
            let to = Node::Member(snapshot.message.to.0 as usize - 1);
            self.send(own, to, Load::Snapshot(snapshot));
        }
        for (caller, reply) in turn.replies {
            let to = caller.by.map_or(Node::Client(caller.client), Node::Member);
            self.send(own, to, Load::Reply(caller, reply));
        }
        for delivery in turn.installed {
            let to = Node::Member(delivery.message.from.0 as usize - 1);
            self.send(own, to, Load::Installed(delivery));
        }
        let Some(next) = turn.next else {
            return Err(Rule::MembersRunOn.broken(format!("member {} ended by itself", place + 1)));
        };
        self.work_beside(place);
        self.lead(place);
        self.wake(place, next);
        Ok(())
    }

    /// Begins what is done beside the driver.
    fn work_beside(&mut self, place: usize) {
        let slow = self.slow_disk(place);
        let member = &mut self.members[place];
        let Some(life) = &mut member.life else { return };
        if life.begins_writing() {
            let takes = self.dice.duration(Duration::from_micros(100)..Duration::from_millis(3));
            let event = Event::Write { member: place, life: member.lives };
            self.agenda.plan(self.now + takes + slow, event);
        }
        if life.begins_making() {
            let takes = self.dice.duration(Duration::from_millis(1)..Duration::from_millis(100));
            let event = Event::MakeSnapshot { member: place, life: member.lives };
            self.agenda.plan(self.now + takes + slow, event);
        }
    }

    /// Tells agents who leads, and if it is this member, what they should have.
    fn lead(&mut self, place: usize) {
        let machines = self.sessions.with_member(place).map(|(machine, session)| Connected {
            machine,
            host: self.machines[machine].id,
            session,
        });
        let connected: Vec<Connected> = machines.collect();
        let own = self.members[place].speaks;
        let speaks = |other: &Member| other.life.as_ref().map(|_| own.min(other.speaks));
        let versions: Vec<_> = self.members.iter().map(speaks).collect();
        let member = &mut self.members[place];
        let Some(life) = &mut member.life else { return };
        let (briefing, is_news) = (life.briefing(), life.take_news());
        let Led { words, has_asked } =
            member.lead(self.now, Peers { hosts: &connected, members: &versions });
        if has_asked {
            self.wake(place, self.now + REACTION);
        }
        if is_news {
            for machine in connected.iter().map(|connected| connected.machine) {
                self.say_down((machine, place), briefing.clone());
            }
        }
        for (machine, word) in words {
            self.say_down((machine, place), word);
        }
    }

    pub(super) fn write_log(&mut self, place: usize, life: u32) -> Result<(), Violation> {
        self.beside(place, life, Event::Write { member: place, life }, Life::write_log)
    }

    pub(super) fn make_snapshot(&mut self, place: usize, life: u32) -> Result<(), Violation> {
        let again = Event::MakeSnapshot { member: place, life };
        self.beside(place, life, again, Life::make_snapshot)
    }

    /// Does `work` for a member that still has that life; one that stands still does it later.
    fn beside(
        &mut self,
        place: usize,
        lives: u32,
        again: Event,
        work: impl FnOnce(&mut Life),
    ) -> Result<(), Violation> {
        let member = &mut self.members[place];
        if self.now < member.paused_until {
            self.agenda.plan(member.paused_until, again);
            return Ok(());
        }
        let Some(life) = member.life.as_mut().filter(|_| member.lives == lives) else {
            return Ok(());
        };
        work(life);
        self.judge(place)?;
        self.wake(place, self.now + REACTION);
        Ok(())
    }

    pub(super) fn hear(&mut self, place: usize, load: Load) {
        let member = &mut self.members[place];
        let at = member.clock.timestamp(self.now);
        let Some(life) = &mut member.life else { return };
        match load {
            Load::Raft(message) => life.handle.handle_message(message),
            Load::Snapshot(delivery) => life.calls.take_snapshot(&life.handle, delivery),
            Load::Installed(delivery) => delivery.settle(),
            Load::Reply(caller, reply) => {
                let (from, to) = (Node::Member(place), Node::Client(caller.client));
                return self.send(from, to, Load::Reply(caller, reply));
            }
            Load::Ask(caller, ask) => {
                match life.calls.begin(self.now, at, &life.handle, caller, ask) {
                    Heard::Taken => {}
                    Heard::PassOn(leader, ask) => {
                        let mut caller = caller;
                        caller.by = Some(place);
                        let to = Node::Member(leader.0 as usize - 1);
                        return self.send(Node::Member(place), to, Load::Ask(caller, ask));
                    }
                    Heard::Refused => {
                        let to = caller.by.map_or(Node::Client(caller.client), Node::Member);
                        let load = Load::Reply(caller, Reply::Unavailable);
                        return self.send(Node::Member(place), to, load);
                    }
                }
            }
        }
        self.wake(place, self.now + REACTION);
    }

    /// The power of a member goes.
    pub(super) fn crash(&mut self, place: usize, leftover: Leftover) {
        self.story.tell(self.now, || format!("member {} loses its power", place + 1));
        self.end_life(place);
        self.members[place].disk.cut_power(leftover, &mut self.dice);
    }

    /// A process ended, or did not start. Only a disk may be the reason.
    fn handle_end(
        &mut self,
        place: usize,
        error: &DriverError,
        rule: Rule,
    ) -> Result<(), Violation> {
        self.story.tell(self.now, || format!("member {} ends: {error}", place + 1));
        if self.members[place].disk.is_dead() {
            self.crash(place, Leftover::Some);
            // It is started when that fault ends, at the latest.
            return Ok(());
        }
        self.end_life(place);
        if self.members[place].disk.take_lacked_room() {
            self.agenda.plan(self.now + RESTART, Event::Start(place));
            return Ok(());
        }
        Err(rule.broken(format!("member {}: {error}", place + 1)))
    }

    /// The process of a member is gone, and its sessions.
    pub(super) fn end_life(&mut self, place: usize) {
        self.members[place].life = None;
        for machine in 0..self.machines.len() {
            self.hang_up((machine, place));
        }
    }

    fn slow_disk(&self, place: usize) -> Duration {
        let slow = self.active.iter().filter(|(_, struck)| *struck == place);
        let ms = slow.filter_map(|(number, _)| match self.case.faults[*number].kind {
            Kind::SlowDisk { ms, .. } => Some(ms),
            _ => None,
        });
        Duration::from_millis(ms.max().unwrap_or(0))
    }
}
