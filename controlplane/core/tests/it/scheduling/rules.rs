//! Tests of affinity, spread, taints, host groups and scheduling policies.

use std::collections::BTreeSet;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{FailoverScope, HostCommand, VmCommand};
use novacron_controlplane_core::constraints;
use novacron_controlplane_core::constraints::rules::{self, RuleSet};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::scheduler::drain::{self, DrainAction};
use novacron_controlplane_core::scheduler::{self, failover};
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::host::Connectivity;
use novacron_protocol::scheduling::host_group::HostGroupSpec;
use novacron_protocol::scheduling::policy::{SchedulingPolicySpec, ScoreWeights, Strategy};
use novacron_protocol::scheduling::rules::FailureDomain::{self, Host, Rack, Site};
use novacron_protocol::scheduling::rules::{
    AffinityRule, PlacementRules, SpreadRule, Taint, Toleration,
};
use novacron_protocol::vm::{HaPolicy, VmState};
use novacron_protocol::{ByteCount, Labels, ObjectId, VcpuCount};

use crate::fixture::{Fixture, field, host, id, name, new_vm, operation, vm};

fn labels(text: &str) -> Labels {
    Labels::from_pairs(text.split_terminator(',')).unwrap()
}

/// Hosts 1 and 2 share a rack, 3 is in their site, 4 is in another site, and 5 has no labels.
fn lab() -> Fixture {
    let mut lab = Fixture::new();
    let all = ["site=a,rack=1", "site=a,rack=1", "site=a,rack=2", "site=b,rack=1", ""];
    for (n, text) in (1..).zip(all) {
        lab.add_host(n, 16, 16);
        relabel(&mut lab, n, text);
    }
    lab
}

fn relabel(lab: &mut Fixture, n: u128, text: &str) {
    lab.apply(lab.labelling(n, labels(text))).unwrap();
}

fn none() -> PlacementRules {
    PlacementRules::default()
}

fn with(selector: &str, topology: FailureDomain) -> PlacementRules {
    let rule = AffinityRule { selector: labels(selector), topology, weight: None };
    PlacementRules { affinity: vec![rule], ..none() }
}

fn apart(selector: &str, topology: FailureDomain) -> PlacementRules {
    PlacementRules { anti_affinity: with(selector, topology).affinity, ..none() }
}

fn spread(max_skew: u32) -> PlacementRules {
    let rule = SpreadRule { selector: labels("app=web"), topology: Rack, max_skew, weight: None };
    PlacementRules { spread: vec![rule], ..none() }
}

fn create(lab: &mut Fixture, n: u128, own: &str, placement: PlacementRules) -> ApplyResult {
    let mut new = new_vm(n, &format!("v{n}"));
    (new.spec.labels, new.spec.placement) = (labels(own), placement);
    new.spec.ha = HaPolicy::Recreate;
    lab.apply(VmCommand::Create(new))
}

fn place(lab: &mut Fixture, n: u128, on: u128) -> ApplyResult {
    lab.apply(VmCommand::Place { vm: vm(n), host: host(on) })
}

fn run(lab: &mut Fixture, n: u128, own: &str, placement: PlacementRules, on: u128) {
    create(lab, n, own, placement).unwrap();
    place(lab, n, on).unwrap();
    lab.report(n, VmState::Running, "").unwrap();
}

fn migrate(lab: &mut Fixture, n: u128, to: u128) -> ApplyResult {
    let (to, operation) = (Some(host(to)), operation(700 + n));
    lab.apply(VmCommand::Migrate { vm: vm(n), to, operation, expected: None, auto_converge: false })
}

/// Lists the hosts for which the state machine accepts the placement or migration of VM `n`.
fn accepting(lab: &Fixture, n: u128) -> Vec<u128> {
    let go = if lab.state.vm(vm(n)).unwrap().status.host.is_some() { migrate } else { place };
    let trial = || Fixture { state: lab.state.clone(), ..*lab };
    (1..=5).filter(|to| go(&mut trial(), n, *to).is_ok()).collect()
}

fn violations(lab: &Fixture) -> Vec<String> {
    rules::violations(&lab.state).iter().map(|it| it.conflict.to_string()).collect()
}

#[test]
fn hard_rule_constrains_both_vms_whichever_has_it() {
    let cases = [
        (apart("app=db", Host), vec![2, 3, 4, 5]),
        (apart("app=db", Rack), vec![3, 4]),
        (apart("app=db", Site), vec![4]),
        (apart("app=db,tier=2", Host), vec![1, 2, 3, 4, 5]),
        (with("app=db", Host), vec![1]),
        (with("app=db", Rack), vec![1, 2]),
        (with("app=db", Site), vec![1, 2, 3]),
    ];
    for (rule, expected) in cases {
        for (first, second) in [(rule.clone(), none()), (none(), rule.clone())] {
            let mut lab = lab();
            run(&mut lab, 1, "app=db", first, 1);
            create(&mut lab, 2, "app=db", second).unwrap();
            assert_eq!(accepting(&lab, 2), expected, "{rule:?}");
        }
    }
}

#[test]
fn rules_ignore_other_projects() {
    let mut lab = lab();
    run(&mut lab, 1, "app=db", apart("app=db", Host), 1);
    let mut other = lab.state.vm(vm(1)).unwrap().clone();
    (other.meta.id, other.status.host) = (vm(2), None);
    let shared = lab.state.host(host(1)).unwrap();
    let reasons = constraints::reasons_against(&lab.state, &other, shared);
    assert_eq!(reasons[0].to_string(), "anti-affinity app=db by host: VM v1 is on this host");
    other.meta.project = name("shop");
    assert!(constraints::reasons_against(&lab.state, &other, shared).is_empty());
}

#[test]
fn migrating_vm_counts_on_both_hosts() {
    let mut lab = lab();
    run(&mut lab, 1, "app=db", apart("app=db", Host), 1);
    run(&mut lab, 2, "app=db", none(), 2);
    migrate(&mut lab, 1, 3).unwrap();
    assert_eq!(accepting(&lab, 2), [4, 5]);
}

#[test]
fn spread_fills_the_emptiest_available_rack() {
    let mut lab = lab();
    run(&mut lab, 1, "app=web", spread(1), 1);
    run(&mut lab, 2, "app=web", spread(1), 3);
    create(&mut lab, 3, "app=web", spread(1)).unwrap();
    assert_eq!(accepting(&lab, 3), [4]);
    lab.apply(HostCommand::Cordon { host: host(4), reason: "fan".into() }).unwrap();
    assert_eq!(accepting(&lab, 3), [1, 2, 3]);
    place(&mut lab, 3, 2).unwrap();
    assert!(violations(&lab).is_empty());

    lab.apply(HostCommand::Uncordon { host: host(4) }).unwrap();
    let skewed = "spread app=web by rack with max skew 1: this rack already has 1 of these VMs";
    assert_eq!(violations(&lab), [skewed; 2]);
    assert_eq!(accepting(&lab, 1), [2, 4], "a move within the rack changes nothing");
}

#[test]
fn migration_cannot_skew_a_spread_by_emptying_its_source() {
    let mut lab = lab();
    for (n, on) in (1..).zip([3, 4, 1, 1, 1]) {
        run(&mut lab, n, "app=web", spread(2), on);
    }
    assert!(accepting(&lab, 1).is_empty());
}

#[test]
fn soft_rule_ranks_hosts_without_excluding_any() {
    let mut lab = lab();
    run(&mut lab, 1, "app=db", none(), 3);
    let mut near = with("app=db", Host);
    near.affinity[0].weight = Some(50);
    create(&mut lab, 2, "", near).unwrap();
    assert_eq!(accepting(&lab, 2), [1, 2, 3, 4, 5]);
    let pending = lab.state.vm(vm(2)).unwrap();
    let rules = RuleSet::new(&lab.state, pending);
    let ratings: Vec<_> = lab.state.hosts().map(|host| rules.preference(host)).collect();
    assert_eq!(ratings, [0, 0, 1000, 0, 0]);
    assert_eq!(scheduler::choose(&lab.state, pending), Some(host(3)));
}

#[test]
fn contradictions_are_refused_by_name() {
    let mut lab = lab();
    let both = |near, far| PlacementRules {
        affinity: with("app=db", near).affinity,
        ..apart("app=db", far)
    };
    let (at, message) = field(create(&mut lab, 1, "", both(Host, Rack)));
    assert_eq!(at, "placement/anti_affinity/0");
    assert!(message.ends_with("by rack) contradicts affinity app=db by host"), "{message}");
    create(&mut lab, 1, "app=web", both(Rack, Host)).unwrap();
    assert_eq!(
        field(create(&mut lab, 2, "app=db", apart("app=web", Site))).1,
        "affinity app=db by rack contradicts anti-affinity app=web by site: both apply to VM v2 \
         and VM v1"
    );
    assert_eq!(field(create(&mut lab, 2, "", spread(1))).0, "placement/spread/0/selector");
    assert_eq!(field(create(&mut lab, 2, "app=web", spread(0))).0, "placement/spread/0/max_skew");
    assert_eq!(field(create(&mut lab, 2, "", with("", Host))).0, "placement/affinity/0/selector");
}

#[test]
fn edit_cannot_break_a_rule_but_may_leave_one_broken() {
    let mut lab = lab();
    run(&mut lab, 1, "app=db", apart("app=db", Rack), 1);
    run(&mut lab, 2, "", none(), 2);
    run(&mut lab, 3, "app=db", none(), 3);
    let mut spec = lab.state.vm(vm(2)).unwrap().spec.clone();
    spec.labels = labels("app=db,tier=1");
    assert!(field(lab.edit(2, spec.clone(), 801)).1.contains("VM v1 is on this rack"));
    assert!(violations(&lab).is_empty());
    relabel(&mut lab, 3, "site=a,rack=1");
    assert_eq!(violations(&lab), ["anti-affinity app=db by rack: VM v3 is on this rack"]);
    lab.edit(3, spec, 802).unwrap();
}

#[test]
fn hard_taint_admits_only_vms_that_tolerate_it() {
    let mut lab = lab();
    run(&mut lab, 1, "", none(), 1);
    for (n, value, soft) in [(1, "a", false), (2, "b", false), (3, "c", true)] {
        let mut manifest = Manifest::from(lab.state.host(host(n)).unwrap());
        manifest.spec.taints = vec![Taint { key: name("team"), value: Some(name(value)), soft }];
        lab.apply(Command::update(manifest, None)).unwrap();
    }
    assert_eq!(accepting(&lab, 1), [3, 4, 5]);
    for (n, value, expected) in [(2, Some("b"), 2..=5), (3, None, 1..=5)] {
        let tolerations = vec![Toleration { key: name("team"), value: value.map(name) }];
        create(&mut lab, n, "", PlacementRules { tolerations, ..none() }).unwrap();
        assert_eq!(accepting(&lab, n), expected.collect::<Vec<_>>());
    }
    assert_eq!(violations(&lab).len(), 1);
    let mut larger = lab.state.vm(vm(1)).unwrap().spec.clone();
    larger.cpus = VcpuCount(4);
    lab.edit(1, larger, 801).unwrap();
}

#[test]
fn drain_names_the_rule_that_blocks_it() {
    let mut lab = lab();
    run(&mut lab, 1, "app=db", none(), 4);
    run(&mut lab, 2, "", with("app=db", Site), 4);
    let (_, action) = drain::plan(&lab.state, lab.state.host(host(4)).unwrap()).next().unwrap();
    assert!(matches!(action, DrainAction::Blocked(why) if why.contains("affinity app=db by site")));
}

#[test]
fn vms_with_host_affinity_fail_over_together_or_not_at_all() {
    let mut lab = Fixture::new();
    for (n, cpus, memory_gib) in [(1, 8, 8), (2, 2, 64), (3, 4, 2)] {
        lab.add_host(n, cpus, memory_gib);
    }
    run(&mut lab, 1, "app=db", none(), 1);
    run(&mut lab, 2, "", with("app=db", Host), 1);
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.apply(HostCommand::ConfirmDown { host: host(1), vms: FailoverScope::Protected }).unwrap();
    let plan = |excluded: BTreeSet<_>| {
        let lost = [lab.state.host(host(1)).unwrap()];
        let mut all = failover::moves(&mut lab.state.clone(), &lost, &excluded, |_| true);
        all.remove(&host(1)).unwrap_or_default()
    };
    assert!(plan([host(3)].into()).is_empty());
    let planned = plan(BTreeSet::new());
    let mut fail_over = |moves| {
        let generation = lab.state.host(host(1)).unwrap().status.generation;
        lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
        [1, 2].map(|n| lab.state.vm(vm(n)).unwrap().status.host.unwrap())
    };
    for split in [vec![3], vec![3, 2], vec![2, 2]] {
        let moves = (1..).zip(split).map(|(n, to)| (vm(n), Some(host(to)))).collect();
        assert_eq!(fail_over(moves), [host(1); 2]);
    }
    assert_eq!(fail_over(planned), [host(3); 2]);
}

#[test]
fn replica_goes_to_a_host_on_which_the_vm_may_start() {
    let mut lab = lab();
    run(&mut lab, 1, "app=db", with("app=db", Site), 1);
    run(&mut lab, 2, "app=db", none(), 1);
    for (occupied, expected) in [(2, 3), (3, 2)] {
        let mut lab = Fixture { state: lab.state.clone(), ..lab };
        run(&mut lab, 3, "", apart("app=db", Host), occupied);
        let chosen = scheduler::choose_replica(&lab.state, lab.state.vm(vm(1)).unwrap());
        assert_eq!(chosen, Some(host(expected)));
    }
}

#[test]
fn most_specific_host_group_sets_the_capacity_and_cannot_take_it_from_vms() {
    let mut lab = lab();
    let group = |n| ObjectId::from_uuid(id(n));
    for (n, selector, percent) in [(1, "site=a", 150), (2, "site=a,rack=2", 200)] {
        let spec = HostGroupSpec {
            selector: labels(selector),
            cpu_overcommit_percent: Some(percent),
            memory_overcommit_percent: Some(percent),
            ..HostGroupSpec::default()
        };
        lab.apply(Command::create(Manifest::new(group(n), name(&format!("g{n}")), spec))).unwrap();
    }
    relabel(&mut lab, 5, "site=a");
    let cpus: Vec<_> = lab.state.hosts().map(|host| host.capacity().cpus.0).collect();
    assert_eq!(cpus, [24, 24, 32, 16, 24]);
    let mut large = new_vm(1, "large");
    large.spec.memory = ByteCount::gib(30);
    lab.apply(VmCommand::Create(large)).unwrap();
    assert_eq!(accepting(&lab, 1), [3]);
    place(&mut lab, 1, 3).unwrap();
    let refused = lab.apply(Command::delete::<HostGroupSpec>(group(2), None)).unwrap_err();
    assert!(refused.message.contains("host h3 would offer"), "{refused:?}");
    lab.apply(Command::delete::<HostGroupSpec>(group(1), None)).unwrap();
    assert_eq!(lab.state.hosts().filter_map(|it| lab.state.host_group_of(it)).count(), 1);
}

#[test]
fn policy_needs_a_weight_and_the_strategy_that_it_is_named_after() {
    let mut lab = lab();
    let new = |n, policy: &str, spec: SchedulingPolicySpec| {
        Command::create(Manifest::new(ObjectId::from_uuid(id(n)), name(policy), spec))
    };
    let pack = SchedulingPolicySpec { strategy: Strategy::Pack, ..Default::default() };
    let weights = ScoreWeights { fit: 0, load: 0, siblings: 0, rules: 0, image: 0 };
    let unweighted = SchedulingPolicySpec { weights, ..pack };
    assert_eq!(field(lab.apply(new(1, "batch", unweighted))).0, "weights");
    assert_eq!(field(lab.apply(new(1, "spread", pack))).0, "strategy");
    lab.apply(new(1, "pack", pack)).unwrap();
    lab.apply(new(2, "default", pack)).unwrap();
}

#[test]
fn policy_must_exist_while_a_vm_names_it() {
    let mut lab = lab();
    let named = |policy| PlacementRules { policy: Some(name(policy)), ..none() };
    assert_eq!(field(create(&mut lab, 1, "", named("batch"))).0, "placement/policy");
    let spec = SchedulingPolicySpec { strategy: Strategy::Pack, ..Default::default() };
    let batch = ObjectId::from_uuid(id(1));
    lab.apply(Command::create(Manifest::new(batch, name("batch"), spec))).unwrap();
    for (n, placement) in (1..).zip([named("batch"), named("spread"), none()]) {
        create(&mut lab, n, "", placement).unwrap();
    }
    let strategies: Vec<_> = lab.state.vms().map(|vm| lab.state.policy_of(vm).strategy).collect();
    assert_eq!(strategies, [Strategy::Pack, Strategy::Spread, Strategy::Balanced]);
    lab.apply(Command::delete::<SchedulingPolicySpec>(batch, None)).unwrap_err();
}

#[test]
fn indirect_host_affinity_also_ties_vms_in_a_failover() {
    let mut lab = lab();
    run(&mut lab, 1, "app=db", none(), 1);
    run(&mut lab, 2, "app=web", with("app=db", Host), 1);
    run(&mut lab, 3, "", with("app=web", Host), 1);
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.apply(HostCommand::ConfirmDown { host: host(1), vms: FailoverScope::Protected }).unwrap();
    for (listed, moved) in [(2, 0), (3, 3)] {
        let generation = lab.state.host(host(1)).unwrap().status.generation;
        let moves = (1..=listed).map(|n| (vm(n), Some(host(2)))).collect();
        lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
        assert_eq!(lab.state.vms_on(host(2)).count(), moved);
    }
}
