//! Runs the leader's and the agents' jobs through the year 2025 in virtual time, with leader
//! changes, outages, partitions, lost acknowledgements and failovers.

use std::collections::{BTreeMap, BTreeSet};

use novacron_agent_core::schedule::HostJobs;
use novacron_controlplane_core::command::{HostCommand, ScheduleCommand, VmCommand};
use novacron_controlplane_core::controllers::schedule::reconcile;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::encoding::record;
use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::SCHEDULE_RUNS_RETAINED;
use novacron_protocol::schedule::{
    AttemptStatus, CronTimes, DesiredSchedule, MissedRunPolicy, RunKey, RunTotals, ScheduleAction,
    ScheduleSettings,
};
use novacron_protocol::vm::{HaPolicy, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{Generation, HostId, Labels, ObjectId, Timestamp};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::create;
use crate::fixture::{Fixture, host, new_vm, vm};

/// 2025-01-01T00:00:00Z, a Wednesday, in seconds since 1970.
const NEW_YEAR_S: u64 = 1_735_689_600;
/// Minutes per day. Other times in this file are minutes since the start of the year in UTC.
const DAY: i64 = 24 * 60;

/// A time zone's rules for 2025, written out so that the test does not rely on the same library.
struct Zone {
    name: &'static str,
    /// The offset from UTC outside and between the two `changes`.
    offsets: [i64; 2],
    changes: [i64; 2],
}

const BERLIN: Zone =
    Zone { name: "Europe/Berlin", offsets: [60, 120], changes: [88 * DAY + 60, 298 * DAY + 60] };
const NEW_YORK: Zone = Zone {
    name: "America/New_York",
    offsets: [-300, -240],
    changes: [67 * DAY + 420, 305 * DAY + 360],
};
/// In the southern hemisphere, with changes of half an hour.
const LORD_HOWE: Zone = Zone {
    name: "Australia/Lord_Howe",
    offsets: [660, 630],
    changes: [94 * DAY + 900, 276 * DAY + 930],
};

/// An expression, and the same as a predicate on the minute, the hour and whether it is Sunday.
struct Pattern(&'static str, fn(i64, i64, bool) -> bool);

const TWICE_DAILY: Pattern = Pattern("30 2,14 * * *", |m, h, _| m == 30 && (h == 2 || h == 14));
const SUNDAY_NIGHT: Pattern =
    Pattern("15,45 1,2 * * SUN", |m, h, sunday| m % 30 == 15 && (h == 1 || h == 2) && sunday);
const SUNDAY_HOURS: Pattern = Pattern("45 * * * SUN", |m, _, sunday| m == 45 && sunday);

/// Lists the due times in seconds since 1970, by watching the local clock as Vixie cron does.
fn expected(zone: &Zone, Pattern(cron, matches): &Pattern) -> Vec<u64> {
    let is_fixed = cron.split(' ').take(2).all(|field| field != "*");
    let mut latest_local = zone.offsets[0];
    let due = (15..365 * DAY).step_by(15).filter(|utc| {
        let is_changed = (zone.changes[0]..zone.changes[1]).contains(utc);
        let local = utc + zone.offsets[usize::from(is_changed)];
        let first = if is_fixed { latest_local + 15 } else { local };
        latest_local = latest_local.max(local);
        (first..=local).step_by(15).any(|it| {
            matches(it.rem_euclid(60), it.rem_euclid(DAY) / 60, it.div_euclid(DAY) % 7 == 4)
        })
    });
    due.map(|utc| NEW_YEAR_S + utc as u64 * 60).collect()
}

#[derive(Default)]
struct Agent {
    jobs: HostJobs,
    stored: HostJobs,
    generation: Generation,
    schedules: BTreeMap<ObjectId, (DesiredSchedule, CronTimes)>,
    has_attempt: bool,
    is_off: bool,
    is_cut_off: bool,
    has_lost_lease: bool,
}

struct World {
    lab: Fixture,
    times: CronTimes,
    agents: BTreeMap<HostId, Agent>,
    has_leader: bool,
    leader_has_attempt: bool,
    /// `None` once the faults have ended.
    faults: Option<SplitMix64>,
    failovers: u32,
    started: BTreeSet<RunKey>,
}

fn one_in(faults: &mut Option<SplitMix64>, n: u64) -> bool {
    faults.as_mut().is_some_and(|random| random.next_u64().is_multiple_of(n))
}

/// Whether a fault is present in the next step. Faults last for about four steps.
fn next_fault(faults: &mut Option<SplitMix64>, is_present: bool) -> bool {
    faults.is_some() && is_present != one_in(faults, if is_present { 4 } else { 30 })
}

fn status(has_attempt: bool) -> AttemptStatus {
    if has_attempt { AttemptStatus::Finished(Ok(String::new())) } else { AttemptStatus::Absent }
}

impl World {
    fn step(&mut self, now_s: u64) {
        self.lab.now = now_s;
        self.has_leader = !next_fault(&mut self.faults, !self.has_leader);
        let is_new_leader = one_in(&mut self.faults, 15);
        self.leader_has_attempt &= self.has_leader && !is_new_leader;
        if self.has_leader {
            let state = self.lab.state.clone();
            self.lead(&state);
            if is_new_leader {
                // The deposed leader proposes the same steps.
                self.lead(&state);
            }
            self.fail_over();
        }
        self.step_agent(host(1));
        self.step_agent(host(2));
    }

    fn lead(&mut self, state: &State) {
        for (schedule, _) in state.schedules() {
            let (now, attempt) = (self.lab.clock(), status(self.leader_has_attempt));
            for (command, start) in reconcile(state, schedule, &self.times, now, attempt) {
                if let (Ok(_), Some(run)) = (self.lab.apply(Command::Schedule(command)), start) {
                    assert!(self.started.insert(run), "{run:?} ran twice");
                    self.leader_has_attempt = true;
                }
            }
        }
    }

    fn fail_over(&mut self) {
        let lab = &mut self.lab;
        let from = lab.state.vm(vm(1)).unwrap().status.host.unwrap();
        let to = if from == host(1) { host(2) } else { host(1) };
        let is_lost = |host| self.agents[&host].is_off || self.agents[&host].is_cut_off;
        if !is_lost(from) || is_lost(to) || !one_in(&mut self.faults, 4) {
            return;
        }
        let connect = |state| HostCommand::SetConnectivity { hosts: vec![(from, state)] };
        lab.apply(connect(Connectivity::Disconnected)).unwrap();
        let generation = lab.state.host(from).unwrap().status.generation;
        let moves = vec![(vm(1), Some(to))];
        lab.apply(HostCommand::FailOver { host: from, generation, moves }).unwrap();
        assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(to));
        // Remove the old copy at once, so that the VM can return.
        lab.apply(connect(Connectivity::Connected)).unwrap();
        let set = lab.state.desired_set(from).unwrap();
        let vms = vec![ObservedVm::new(vm(1), set.vms[0].revision, VmState::Absent)];
        lab.apply(HostCommand::Observe { host: from, generation: set.generation, vms }).unwrap();
        self.agents.get_mut(&from).unwrap().has_lost_lease = true;
        self.failovers += 1;
    }

    fn step_agent(&mut self, host: HostId) {
        let agent = self.agents.get_mut(&host).unwrap();
        agent.is_off = next_fault(&mut self.faults, agent.is_off);
        agent.is_cut_off = next_fault(&mut self.faults, agent.is_cut_off);
        if agent.is_off {
            agent.jobs = record::decode(1, &record::encode(1, &agent.stored).unwrap()).unwrap();
            agent.has_attempt = false;
            return;
        }
        let is_connected = self.has_leader && !agent.is_cut_off;
        let generation = self.lab.state.host(host).unwrap().status.generation;
        if is_connected && generation != agent.generation {
            let schedules = self.lab.state.desired_set(host).unwrap().schedules.into_iter();
            agent.schedules = schedules.map(|it| (it.id, (it, self.times.clone()))).collect();
            (agent.generation, agent.has_lost_lease) = (generation, false);
        }
        let (now, may_start, has_attempt) =
            (self.lab.clock(), !agent.has_lost_lease, agent.has_attempt);
        let changes =
            agent.jobs.step(now, &agent.schedules, |_| may_start, |_| status(has_attempt));
        if changes.has_changed {
            agent.stored = agent.jobs.clone();
        }
        for (_, run) in changes.starts {
            assert!(self.started.insert(run), "{run:?} ran twice");
            agent.has_attempt = true;
        }
        let reports = agent.jobs.reports();
        if is_connected && !reports.is_empty() {
            if !one_in(&mut self.faults, 10) {
                agent.jobs.handle_reported(&reports);
                agent.stored = agent.jobs.clone();
            }
            self.lab.apply(Command::Schedule(ScheduleCommand::Report { host, reports })).unwrap();
        }
    }
}

fn run_year(zone: &Zone, pattern: &Pattern, missed: MissedRunPolicy, seed: u64) {
    let mut lab = Fixture::new();
    lab.now = NEW_YEAR_S;
    let agents = [1, 2].map(|n| (lab.add_host(n, 8, 8), Agent::default())).into();
    let mut new = new_vm(1, "db");
    new.spec.ha = HaPolicy::Recreate;
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let settings = |action, selector| ScheduleSettings {
        time_zone: zone.name.to_owned(),
        missed: Some(missed),
        ..ScheduleSettings::new(pattern.0, action, selector)
    };
    let webhook = ScheduleAction::Webhook { url: "https://example.com".to_owned(), secret: None };
    let on_leader = create(&mut lab, 1, settings(webhook, None));
    let on_agent = create(&mut lab, 2, settings(ScheduleAction::Restart, Some(Labels::default())));
    let mut world = World {
        lab,
        times: CronTimes::parse(pattern.0, zone.name).unwrap(),
        agents,
        has_leader: true,
        leader_has_attempt: false,
        faults: Some(SplitMix64::seed_from_u64(seed)),
        failovers: 0,
        started: BTreeSet::new(),
    };
    let due = expected(zone, pattern);
    due.iter().flat_map(|due| [due + 1, due + 400]).for_each(|now_s| world.step(now_s));
    world.faults = None;
    (0..4).for_each(|_| world.step(world.lab.now + 61));

    let case = format!("{} in {} with {missed}, seed {seed}", pattern.0, zone.name);
    assert!(world.failovers > 0, "{case}");
    for run in &world.started {
        assert!(due.binary_search(&(run.due.0 / 1000)).is_ok(), "{case}: {run:?} was not due");
    }
    for (schedule, vm) in [(on_leader, None), (on_agent, Some(vm(1)))] {
        let activity = world.lab.state.schedule_activity(schedule).unwrap();
        let RunTotals { succeeded, failed, missed, .. } = activity.totals;
        let started = world.started.iter().filter(|run| run.vm == vm).count() as u64;
        println!("{case}: {} due, {:?}", due.len(), activity.totals);
        assert_eq!((succeeded + failed, started + missed), (started, due.len() as u64), "{case}");
        assert!(missed > 0 && started > missed, "{case}");
        assert!(activity.runs.len() <= SCHEDULE_RUNS_RETAINED && activity.ended_targets.is_empty());
    }
    let state = &world.lab.state;
    assert!(State::from_snapshot(&state.to_snapshot().unwrap()).unwrap() == *state);
}

#[test]
fn times_match_a_model_of_the_local_clock() {
    for zone in [BERLIN, NEW_YORK, LORD_HOWE] {
        for pattern in [TWICE_DAILY, SUNDAY_NIGHT, SUNDAY_HOURS] {
            let times = CronTimes::parse(pattern.0, zone.name).unwrap();
            let mut actual = times.after(Timestamp(NEW_YEAR_S * 1000)).map(|it| it.0 / 1000);
            for due in expected(&zone, &pattern) {
                assert_eq!(actual.next(), Some(due), "{} in {}", pattern.0, zone.name);
            }
        }
    }
}

#[test]
fn each_run_of_a_year_happens_once_or_is_recorded_as_missed() {
    run_year(&BERLIN, &TWICE_DAILY, MissedRunPolicy::RunLatest, 1);
    run_year(&NEW_YORK, &SUNDAY_NIGHT, MissedRunPolicy::Skip, 2);
    run_year(&LORD_HOWE, &SUNDAY_NIGHT, MissedRunPolicy::RunLatest, 3);
}

mod long {
    use super::*;

    #[test]
    fn each_run_happens_once_for_all_zones_patterns_and_policies() {
        let mut seeds = 10..;
        for zone in [BERLIN, NEW_YORK, LORD_HOWE] {
            for pattern in [TWICE_DAILY, SUNDAY_NIGHT, SUNDAY_HOURS] {
                for policy in [MissedRunPolicy::Skip, MissedRunPolicy::RunLatest] {
                    run_year(&zone, &pattern, policy, seeds.next().unwrap());
                }
            }
        }
    }
}
