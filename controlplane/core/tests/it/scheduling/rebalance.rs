//! The rebalancer's plans and their execution, with scripted agents and metrics.

use std::collections::BTreeMap;

use novacron_controlplane_core::command::{HostCommand, RebalanceCommand, VmCommand};
use novacron_controlplane_core::controllers::rebalance::{advance, propose};
use novacron_controlplane_core::forecast::{Forecaster, HostSample, UsageSample};
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_controlplane_core::scheduler::rebalance::{PlanInputs, plan};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::scheduling::cost::PowerModel;
use novacron_protocol::scheduling::host_group::HostGroupSpec;
use novacron_protocol::scheduling::rebalance::{
    MoveReason, RebalanceGoal, RebalanceMode, RebalancePlan, RebalancerSettings,
};
use novacron_protocol::scheduling::rules::{AffinityRule, FailureDomain};
use novacron_protocol::vm::{HaPolicy, VmSpec, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{Bitrate, ByteCount, Labels, Millis, ObjectId, VmId};

use crate::fixture::{Fixture, host, id, name, new_vm, vm};

const STEP_S: u64 = 1_800;
const DAY_STEPS: usize = 48;

/// Hosts with 4 physical CPUs and 8 GiB, and VMs with 2 vCPUs and 1 GiB.
struct LoadedCluster {
    lab: Fixture,
    forecaster: Forecaster,
    /// The CPU demand that each VM reports, in thousandths of a CPU.
    loads: BTreeMap<VmId, u32>,
    /// Turns the demand of a host's VMs into the load that the host reports.
    host_load: fn(u32) -> u32,
    memory_mib: Option<u32>,
    bandwidth: Option<Bitrate>,
}

impl LoadedCluster {
    /// Creates one host per list of loads. VMs are numbered from 1.
    fn new(hosts: &[&[u32]]) -> Self {
        Self::with_specs(hosts, |_, _| {})
    }

    fn with_specs(hosts: &[&[u32]], edit: impl Fn(u128, &mut VmSpec)) -> Self {
        let (mut lab, mut loads) = (Fixture::new(), BTreeMap::new());
        for (on, vms) in (1..).zip(hosts) {
            lab.add_host(on, 16, 8);
            label_host(&mut lab, on, "rack", &format!("r{on}"));
            for load in *vms {
                let n = loads.len() as u128 + 1;
                let mut new = new_vm(n, &format!("vm-{n}"));
                edit(n, &mut new.spec);
                lab.apply(VmCommand::Create(new)).unwrap();
                lab.apply(VmCommand::Place { vm: vm(n), host: host(on) }).unwrap();
                lab.report(n, VmState::Running, "").unwrap();
                loads.insert(vm(n), *load);
            }
        }
        let forecaster = Forecaster::new(Millis(STEP_S * 1_000));
        let host_load = |demand: u32| demand.min(4_000);
        let mut cluster =
            Self { lab, forecaster, loads, host_load, memory_mib: None, bandwidth: None };
        cluster.configure(|it| it.mode = RebalanceMode::Automatic).sample(3);
        cluster
    }

    fn configure(&mut self, edit: impl FnOnce(&mut RebalancerSettings)) -> &mut Self {
        let mut settings = self.lab.state.rebalancer().settings.clone();
        edit(&mut settings);
        self.lab.apply(RebalanceCommand::Configure(settings)).unwrap();
        self
    }

    fn set_loads(&mut self, loads: &[u32]) -> &mut Self {
        self.loads = (1..).map(vm).zip(loads.iter().copied()).collect();
        self
    }

    fn sample(&mut self, steps: usize) -> &mut Self {
        for _ in 0..steps {
            self.lab.now += STEP_S;
            let (state, at, memory_mib) = (&self.lab.state, self.lab.clock(), self.memory_mib);
            for host in state.hosts() {
                let mut demand = 0;
                for vm in state.vms_on(host.meta.id) {
                    let Some(&cpu_milli) = self.loads.get(&vm.meta.id) else { continue };
                    self.forecaster.observe(vm, UsageSample { at, cpu_milli, memory_mib });
                    demand += cpu_milli;
                }
                let sample = HostSample { at, cpus: 4, cpu_milli: (self.host_load)(demand) };
                self.forecaster.observe_host(host.meta.id, sample);
            }
        }
        self
    }

    fn ask<T>(&self, planner: fn(&State, &PlanInputs<'_>) -> T) -> T {
        let at = self.lab.clock();
        let forecasts = &self.forecaster.forecasts(at);
        planner(&self.lab.state, &PlanInputs { at, forecasts, bandwidth: &|_| self.bandwidth })
    }

    fn plan(&self) -> RebalancePlan {
        self.ask(plan)
    }

    fn moves(&self) -> Vec<String> {
        self.plan().moves.iter().map(|it| format!("{} {}", it.vm.name, it.to.name)).collect()
    }

    /// Stores the automatic plan, if there is one.
    fn start(&mut self) -> &mut Self {
        if let Some(command) = self.ask(propose) {
            self.lab.apply(command).unwrap();
        }
        self
    }

    /// Starts all migrations that are due, and returns the migrating VMs.
    fn advance(&mut self) -> Vec<u128> {
        while let Some(command) = advance(&self.lab.state, self.lab.clock()) {
            self.lab.apply(command).unwrap();
        }
        let vms = (1..).zip(self.lab.state.vms());
        vms.filter(|(_, vm)| vm.status.migration.is_some()).map(|(n, _)| n).collect()
    }

    fn end_migration(&mut self, n: u128, succeeds: bool) {
        let lab = &mut self.lab;
        let observe = |lab: &mut Fixture, host, seen: ObservedVm| {
            lab.apply(HostCommand::Observe { host, generation: seen.revision, vms: vec![seen] })
        };
        let status = lab.state.vm(vm(n)).unwrap().status.clone();
        let mut seen = ObservedVm::new(vm(n), status.revision, VmState::Running);
        seen.migration_outcome = Some(match succeeds {
            true => MigrationOutcome::Completed { attempt: status.attempts },
            false => MigrationOutcome::Aborted { attempt: status.attempts, reason: "lost".into() },
        });
        observe(lab, status.host.unwrap(), seen).unwrap();
        lab.report(n, VmState::Running, "").unwrap();
        let rest = lab.state.vm(vm(n)).unwrap().status.migration.clone().unwrap();
        observe(lab, rest.peer, ObservedVm::new(vm(n), rest.revision, VmState::Absent)).unwrap();
    }

    /// Runs one plan to its end, and returns the number of its migrations.
    fn run(&mut self) -> usize {
        self.start();
        let mut count = 0;
        while let Some(&n) = self.advance().first() {
            self.end_migration(n, true);
            count += 1;
        }
        assert_eq!(self.lab.state.rebalancer().stopped_because, None);
        count
    }

    /// Replaces the state by a copy from a snapshot, which is all that a new leader has.
    fn change_leader(&mut self) -> &mut Self {
        self.lab.state = State::from_snapshot(&self.lab.state.to_snapshot().unwrap()).unwrap();
        self
    }

    fn add_host_group(&mut self, spec: HostGroupSpec) {
        let group = Manifest::new(ObjectId::from_uuid(id(77)), name("all"), spec);
        self.lab.apply(Command::create(group)).unwrap();
    }
}

fn labels(key: &str, value: &str) -> Labels {
    Labels::try_from(BTreeMap::from([(key.to_owned(), value.to_owned())])).unwrap()
}

fn label_host(lab: &mut Fixture, n: u128, key: &str, value: &str) {
    lab.apply(lab.labelling(n, labels(key, value))).unwrap();
}

fn keep_apart(spec: &mut VmSpec, weight: Option<u8>) {
    spec.labels = labels("app", "db");
    let (selector, topology) = (spec.labels.clone(), FailureDomain::Rack);
    spec.placement.anti_affinity = vec![AffinityRule { selector, topology, weight }];
}

const HOT: &[u32] = &[1_500; 3];

#[test]
fn hot_host_is_relieved_by_the_cheapest_move_and_then_nothing_moves() {
    let small = |n, spec: &mut VmSpec| spec.memory = ByteCount::gib(if n == 2 { 1 } else { 2 });
    let mut cluster = LoadedCluster::with_specs(&[HOT, &[100]], small);
    assert_eq!(cluster.moves(), ["vm-2 h2"]);
    let planned = cluster.plan().moves.remove(0);
    assert_eq!((planned.reason, &*planned.gain), (MoveReason::Contention, "h1: CPU 112 % to 75 %"));
    assert_eq!((planned.cost.bytes, planned.cost.duration.0 / 1_000), (ByteCount::gib(1), 9));
    assert_eq!(cluster.run(), 1);
    for _ in 0..2 * DAY_STEPS {
        assert_eq!(cluster.sample(1).run(), 0);
    }
}

#[test]
fn uneven_load_moves_only_for_the_goal_balance_and_never_when_idle() {
    for (load, expected) in [(20, 0), (800, 2)] {
        let mut cluster = LoadedCluster::new(&[&[load; 4], &[]]);
        assert_eq!(cluster.run(), 0);
        assert_eq!(cluster.configure(|it| it.goal = RebalanceGoal::Balance).run(), expected);
    }
}

#[test]
fn missing_stale_or_wrong_metrics_cause_no_move() {
    let faults: [fn(&mut LoadedCluster); 6] = [
        |it| it.lab.now += 4 * STEP_S,
        |it| _ = it.set_loads(&[]).sample(4),
        |it| _ = it.set_loads(&[1_500; 3]).sample(4),
        |it| _ = it.set_loads(&[90_000, 90_000, 90_000, 100]).sample(1),
        |it| {
            it.host_load = |_| 200;
            it.sample(1);
        },
        |it| {
            it.host_load = |_| 4_000;
            it.sample(1);
        },
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        for goal in [RebalanceGoal::Relieve, RebalanceGoal::Balance, RebalanceGoal::Consolidate] {
            let mut cluster = LoadedCluster::new(&[HOT, &[100]]);
            assert!(!cluster.configure(|it| it.goal = goal).moves().is_empty());
            fault(&mut cluster);
            let plan = cluster.plan();
            assert!(plan.moves.is_empty() && !plan.notes.is_empty(), "{number}: {plan:?}");
        }
    }
}

#[test]
fn vms_are_separated_before_their_peaks_only_if_these_coincide() {
    for (offset, expected) in [(0, 1), (12, 0)] {
        let mut cluster = LoadedCluster::new(&[&[200; 3], &[]]);
        for step in 0..2 * DAY_STEPS {
            let is_busy = |n: usize| (n * offset..n * offset + 6).contains(&(step % DAY_STEPS));
            cluster.set_loads(&[0, 1, 2].map(|n| if is_busy(n) { 1_900 } else { 200 })).sample(1);
        }
        assert_eq!(cluster.moves().len(), expected);
    }
}

#[test]
fn swap_makes_room_first_and_continues_under_a_new_leader() {
    let mut cluster = LoadedCluster::new(&[HOT, &[10; 8]]);
    assert_eq!(cluster.moves(), ["vm-4 h1", "vm-1 h2"]);
    assert_eq!(cluster.start().advance(), [4]);
    cluster.change_leader().end_migration(4, true);
    assert_eq!(cluster.advance(), [1]);
}

#[test]
fn failed_migration_ends_the_plan_and_is_not_retried() {
    let mut cluster = LoadedCluster::new(&[HOT, &[10; 8]]);
    let start = cluster.ask(propose).unwrap();
    assert_eq!(cluster.start().advance(), [4]);
    cluster.end_migration(4, false);
    assert!(cluster.advance().is_empty());
    let reason = cluster.lab.state.rebalancer().stopped_because.as_deref();
    assert_eq!(reason, Some("the migration of VM vm-4 did not complete"));
    assert_eq!(cluster.lab.operation_on(OperationSubject::Rebalancer), "rebalance failed");
    let message = &cluster.lab.state.events().iter().last().unwrap().message;
    assert!(message.contains("early: 1 of") && message.contains("attempted"), "{message}");
    cluster.lab.apply(start).unwrap_err();
    assert_eq!(cluster.change_leader().moves(), ["vm-5 h1", "vm-1 h2"]);
}

#[test]
fn vm_does_not_follow_an_alternating_load_back() {
    let only_first = |n, spec: &mut VmSpec| spec.placement.rebalance = n == 1;
    let mut cluster = LoadedCluster::with_specs(&[HOT, &[0, 0]], only_first);
    assert_eq!(cluster.run(), 1);
    cluster.set_loads(&[1_500, 0, 0, 1_500, 1_500]).change_leader();
    assert_eq!(cluster.sample(DAY_STEPS - 1).run(), 0);
    assert_eq!(cluster.sample(1).run(), 1);
}

#[test]
fn budgets_and_concurrency_limit_the_migrations() {
    let limits: [fn(&mut RebalancerSettings); 2] =
        [|it| it.moves_per_hour = 2, |it| it.bytes_per_hour = ByteCount::mib(2_500)];
    let new = || LoadedCluster::new(&[HOT, HOT, HOT, &[1_000], &[1_000], &[1_000]]);
    for limit in limits {
        let mut cluster = new();
        assert_eq!(cluster.configure(limit).run(), 2);
        assert_eq!(cluster.change_leader().sample(1).run(), 0);
        assert_eq!(cluster.sample(1).run(), 1);
    }
    assert_eq!(new().start().advance().len(), 2);
}

#[test]
fn automatic_moves_start_only_in_automatic_mode_and_in_a_window() {
    let mut cluster = LoadedCluster::new(&[HOT, &[10; 8]]);
    assert!(cluster.configure(|it| it.mode = RebalanceMode::Off).moves().is_empty());
    assert_eq!(cluster.configure(|it| it.mode = RebalanceMode::Recommend).run(), 0);
    cluster.configure(|it| it.windows = vec!["02:00-02:30".parse().unwrap()]);
    assert_eq!(cluster.configure(|it| it.mode = RebalanceMode::Automatic).run(), 0);
    assert_eq!(cluster.sample(1).start().advance(), [4]);
    cluster.sample(1).end_migration(4, true);
    assert!(cluster.advance().is_empty());
}

#[test]
fn other_sites_need_permission_and_a_fast_enough_link() {
    let mut cluster = LoadedCluster::new(&[HOT, &[]]);
    cluster.bandwidth = Some(Bitrate::mbit(100));
    assert_eq!(cluster.plan().moves[0].cost.bandwidth, Bitrate::gbit(1));
    label_host(&mut cluster.lab, 2, "site", "edge");
    assert!(cluster.moves().is_empty());
    let cost = cluster.configure(|it| it.across_sites = true).plan().moves[0].cost;
    assert!(cost.is_predicted && cost.duration > Millis(86_000), "{cost:?}");
    assert!(cluster.configure(|it| it.duration_max = Millis(60_000)).moves().is_empty());
    assert!(cluster.plan().notes[0].contains("h2: the migration would take longer than 1m"));
}

#[test]
fn moves_keep_hard_and_soft_rules() {
    for weight in [None, Some(50)] {
        let cluster = LoadedCluster::with_specs(&[HOT, &[0], &[1_000]], |n, spec| {
            spec.placement.rebalance = n == 1;
            if n == 1 || n == 4 {
                keep_apart(spec, weight);
            }
        });
        assert_eq!(cluster.moves(), ["vm-1 h3"]);
    }
}

#[test]
fn broken_rule_is_repaired_by_one_move() {
    let mut cluster =
        LoadedCluster::with_specs(&[&[0], &[0], &[], &[]], |_, it| keep_apart(it, None));
    label_host(&mut cluster.lab, 2, "rack", "r1");
    assert_eq!(cluster.plan().moves[0].reason, MoveReason::BrokenRule);
    assert_eq!(cluster.run(), 1);
    assert_eq!(cluster.sample(3).plan(), RebalancePlan::default());
}

#[test]
fn memory_is_contended_only_with_overcommit_and_reported_use() {
    let mut cluster = LoadedCluster::new(&[&[0; 8], &[]]);
    cluster.memory_mib = Some(1_020);
    assert!(cluster.sample(20).moves().is_empty());
    cluster.add_host_group(HostGroupSpec {
        memory_overcommit_percent: Some(150),
        ..Default::default()
    });
    assert_eq!(cluster.moves(), ["vm-1 h2"]);
    cluster.memory_mib = None;
    assert!(cluster.sample(1).moves().is_empty());
}

#[test]
fn consolidation_waits_for_history_and_empties_whole_hosts() {
    let mut cluster = LoadedCluster::new(&[&[400; 3], &[400; 2], &[1_000; 3], &[]]);
    let power = Some(PowerModel { idle_watts: 100, max_watts: 300 });
    cluster.add_host_group(HostGroupSpec { power, ..Default::default() });
    assert!(cluster.configure(|it| it.goal = RebalanceGoal::Consolidate).moves().is_empty());
    assert!(cluster.configure(|it| it.moves_per_hour = 1).sample(DAY_STEPS).moves().is_empty());
    assert_eq!(cluster.configure(|it| it.moves_per_hour = 9).moves(), ["vm-4 h1", "vm-5 h1"]);
    assert_eq!(cluster.plan().watts_saved, Some(100));
    assert_eq!(cluster.run(), 2);
    assert_eq!(cluster.sample(2 * DAY_STEPS).run(), 0);
}

#[test]
fn consolidation_does_not_empty_a_host_that_reserves_failover_capacity() {
    let mut cluster =
        LoadedCluster::with_specs(&[&[400], &[400]], |_, spec| spec.ha = HaPolicy::Recreate);
    cluster.configure(|it| it.goal = RebalanceGoal::Consolidate).sample(DAY_STEPS);
    assert_eq!(cluster.moves().len(), 1);
    cluster.lab.apply(Command::create(super::capacity::policy(true))).unwrap();
    assert!(cluster.moves().is_empty());
}

#[test]
fn every_plan_for_arbitrary_loads_can_be_executed_and_moves_cease() {
    let mut total = 0;
    for seed in 0..24_u8 {
        let random = novacron_protocol::Digest::of(&[seed]).0;
        let loads = random.map(|byte| u32::from(byte).pow(2) / 33);
        let hosts = [&loads[..8], &loads[8..15], &loads[15..18], &loads[18..19], &loads[19..20]];
        let mut cluster = LoadedCluster::with_specs(&hosts, |n, spec| {
            if n % 8 == 1 {
                keep_apart(spec, None);
            }
        });
        let goals = [RebalanceGoal::Relieve, RebalanceGoal::Balance, RebalanceGoal::Consolidate];
        cluster.configure(|it| (it.goal, it.cooldown) = (goals[seed as usize % 3], Millis(1_000)));
        cluster.sample(DAY_STEPS);
        let counts = [(); 6].map(|()| cluster.sample(1).run());
        assert_eq!(counts[4..], [0, 0], "seed {seed}: {counts:?}");
        total += counts[0];
    }
    assert!(total > 24, "{total}");
}

#[test]
fn cancelling_the_operation_of_a_plan_starts_no_further_move() {
    let (mut cluster, subject) =
        (LoadedCluster::new(&[HOT, &[10; 8]]), OperationSubject::Rebalancer);
    cluster.start();
    assert_eq!(cluster.lab.operation_on(subject), "rebalance running: migrating");
    cluster.lab.cancel_on(subject).unwrap();
    assert!(cluster.advance().is_empty());
    assert_eq!(cluster.lab.operation_on(subject), "rebalance cancelled");
    cluster.start().run();
    assert_eq!(cluster.lab.operation_on(subject), "rebalance done");
}
