//! N+1 capacity and what-if simulations.

use std::collections::BTreeSet;
use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{FailoverScope, HostCommand, VmAction, VmCommand};
use novacron_controlplane_core::constraints::reserve;
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::controllers::what_if::WhatIf;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::scheduler::{self, HostIndex};
use novacron_controlplane_core::store::{Manifest, default_project};
use novacron_protocol::capacity::{FailureImpact, WhatIfAddition};
use novacron_protocol::host::Connectivity;
use novacron_protocol::scheduling::policy::SchedulingPolicySpec;
use novacron_protocol::scheduling::rules::{AffinityRule, FailureDomain};
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus, Replication};
use novacron_protocol::vm::{DataDisk, HaPolicy, VmSpec, VmState};
use novacron_protocol::{ByteCount, Labels, Millis, ObjectId, VcpuCount};
use proptest::prelude::*;

use crate::fixture::{Fixture, event_lines, host, id, image, name, new_vm, vm};

/// Builds a cluster with N+1 capacity, and hosts with these amounts of memory.
fn cluster(memory_gib: &[u64]) -> Fixture {
    let mut lab = Fixture::new();
    for (n, gib) in (1..).zip(memory_gib) {
        lab.add_host(n, 16, *gib);
    }
    lab.apply(Command::create(policy(true))).unwrap();
    lab
}

pub(super) fn policy(n_plus_one: bool) -> Manifest<SchedulingPolicySpec> {
    let spec = SchedulingPolicySpec { n_plus_one, ..SchedulingPolicySpec::default() };
    Manifest::new(ObjectId::from_uuid(id(1)), name("default"), spec)
}

fn plain(gib: u64) -> VmSpec {
    VmSpec::new(VcpuCount(1), ByteCount::gib(gib), image())
}

fn ha(gib: u64) -> VmSpec {
    VmSpec { ha: HaPolicy::Recreate, ..plain(gib) }
}

fn create(lab: &mut Fixture, n: u128, spec: VmSpec) {
    let mut new = new_vm(n, &format!("vm-{n}"));
    *new.spec = spec;
    lab.apply(VmCommand::Create(new)).unwrap();
}

fn run(lab: &mut Fixture, n: u128, spec: VmSpec, on: u128) -> ApplyResult {
    create(lab, n, spec);
    lab.apply(VmCommand::Place { vm: vm(n), host: host(on) })?;
    lab.report(n, VmState::Running, "")
}

fn reconcile(lab: &mut Fixture) {
    let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(60));
    for second in 0..10 {
        for command in fleet.reconcile(Duration::from_secs(second), lab.clock(), &lab.state) {
            let _ = lab.apply(command);
        }
    }
}

fn without(lab: &Fixture, n: u128) -> FailureImpact {
    WhatIf::new(&lab.state, default_project()).fail(&BTreeSet::from([host(n)])).unwrap()
}

fn counts(lab: &Fixture) -> (usize, usize) {
    let report = reserve::report(&lab.state);
    (report.reserved, report.unreserved)
}

#[track_caller]
fn assert_refused(result: ApplyResult, reason: &str) {
    let message = result.unwrap_err().message;
    assert!(message.contains(reason), "{message}");
}

#[test]
fn placements_resizes_and_migrations_leave_the_reserve_free() {
    let mut lab = cluster(&[16, 8]);
    run(&mut lab, 1, ha(6), 1).unwrap();
    assert_refused(run(&mut lab, 2, plain(3), 2), "reserved for the failover");
    assert_refused(run(&mut lab, 3, ha(3), 1), "no other host could restart");
    run(&mut lab, 4, plain(2), 2).unwrap();
    assert_refused(lab.edit(4, plain(3), 901), "reserved for the failover");
    assert_refused(lab.edit(1, ha(7), 902), "no other host could restart");

    run(&mut lab, 5, plain(1), 1).unwrap();
    let destination =
        |lab: &Fixture, n| scheduler::choose_move(&lab.state, lab.state.vm(vm(n)).unwrap());
    assert_eq!(destination(&lab, 5), None);
    assert_eq!(destination(&lab, 1), Some(host(2)), "a VM may use its own reservation");
    lab.apply(HostCommand::Cordon { host: host(1), reason: "fan".into() }).unwrap();
    assert_eq!(destination(&lab, 5), Some(host(2)), "a drain may use the reserve");
}

#[test]
fn a_burst_of_ha_vms_fills_all_but_one_host_as_what_if_predicts() {
    let mut lab = cluster(&[4; 4]);
    let mut ids = (5_000..).map(id);
    let addition = WhatIfAddition { count: 16, spec: ha(1) };
    let predicted = WhatIf::new(&lab.state, default_project())
        .add(&addition, HostIndex::new(&lab.state), || ids.next().unwrap())
        .unwrap();
    assert!(predicted.reason.unwrap().contains("N+1"));
    (1..=16).for_each(|n| create(&mut lab, n, ha(1)));
    reconcile(&mut lab);
    assert_eq!((predicted.placed, counts(&lab)), (12, (12, 0)));
}

#[test]
fn failover_uses_the_reserve_and_a_new_host_restores_it() {
    let mut lab = cluster(&[8, 8]);
    run(&mut lab, 1, ha(6), 1).unwrap();
    run(&mut lab, 2, plain(1), 1).unwrap();
    let predicted = without(&lab, 1);
    assert_eq!((predicted.restarted, predicted.blocked, predicted.without_ha), (1, 0, 1));
    assert_eq!(predicted.vms[0].to, Some(name("h2")));

    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.apply(HostCommand::ConfirmDown { host: host(1), vms: FailoverScope::Protected }).unwrap();
    reconcile(&mut lab);
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
    assert_eq!((counts(&lab), without(&lab, 2).blocked), ((0, 1), 1));
    assert!(event_lines(&lab.state).contains("ha.capacity-lost"));
    lab.add_host(3, 16, 8);
    assert_eq!(counts(&lab), (1, 0));
    assert!(event_lines(&lab.state).contains("ha.capacity-restored"));
}

#[test]
fn reservations_follow_the_policy_deletions_and_cordons() {
    let mut lab = cluster(&[8, 8]);
    run(&mut lab, 1, ha(6), 1).unwrap();
    lab.apply(Command::update(policy(false), None)).unwrap();
    assert_eq!(counts(&lab), (0, 0));
    run(&mut lab, 2, plain(6), 2).unwrap();
    lab.apply(Command::update(policy(true), None)).unwrap();
    assert_eq!(counts(&lab), (0, 1));
    lab.act(2, VmAction::Delete { keep_disks: false, purge: false }, 901).unwrap();
    lab.report(2, VmState::Absent, "").unwrap();
    assert_eq!(counts(&lab), (1, 0));
    lab.add_host(3, 16, 8);
    lab.apply(HostCommand::Cordon { host: host(2), reason: "fan".into() }).unwrap();
    assert_eq!(lab.state.failover_reserve().standby_of(vm(1)), Some(host(3)));
}

#[test]
fn a_replicated_vm_has_its_reservation_on_the_host_of_its_replica() {
    let mut lab = cluster(&[8, 8, 8]);
    let mut spec = VmSpec { ha: HaPolicy::Restart, ..plain(6) };
    spec.replicate = Some(Replication::Every(Millis(900_000)));
    spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(600))];
    run(&mut lab, 1, spec, 2).unwrap();
    let stored = lab.state.vm(vm(1)).unwrap();
    assert_eq!(scheduler::choose_replica(&lab.state, stored), Some(host(3)));
    lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(1) }).unwrap();
    assert_refused(run(&mut lab, 2, plain(3), 1), "reserved for the failover");
    assert_eq!(without(&lab, 2).vms[0].reason.as_deref(), Some("it has no complete replica"));
    let status = ReplicaStatus::Receiver(Some(lab.clock()));
    let replicas = vec![ObservedReplica { vm: vm(1), status }];
    lab.apply(HostCommand::ObserveReplicas { host: host(1), replicas }).unwrap();
    assert_eq!(without(&lab, 2).vms[0].to, Some(name("h1")));
}

#[test]
fn vms_that_must_share_a_host_share_their_standby_host() {
    let mut lab = cluster(&[16, 8, 8]);
    let mut spec = VmSpec { labels: Labels::from_pairs(["app=shop"]).unwrap(), ..ha(3) };
    let (selector, topology) = (spec.labels.clone(), FailureDomain::Host);
    spec.placement.affinity = vec![AffinityRule { selector, topology, weight: None }];
    run(&mut lab, 1, spec.clone(), 1).unwrap();
    run(&mut lab, 2, spec.clone(), 1).unwrap();
    assert_refused(run(&mut lab, 3, spec, 1), "no other host could restart");
    lab.apply(HostCommand::Cordon { host: host(2), reason: "fan".into() }).unwrap();
    assert_eq!((counts(&lab), without(&lab, 1).restarted), ((2, 0), 2));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn all_ha_vms_survive_the_failure_of_any_one_host(
        hosts in prop::array::uniform4(8_u64..24),
        requests in prop::collection::vec((1_u32..6, 1_u64..8, 1_u128..=4, 0..4), 30),
    ) {
        let mut lab = cluster(&hosts);
        for (n, (cpus, gib, on, kind)) in (1..).zip(requests) {
            let mut spec = if kind == 0 { plain(gib) } else { ha(gib) };
            spec.cpus = VcpuCount(cpus);
            if run(&mut lab, n, spec.clone(), on).is_ok() && kind == 1 {
                let _ = lab.edit(n, VmSpec { memory: ByteCount::gib(gib + 2), ..spec }, 900 + n);
            }
        }
        let impacts = [1, 2, 3, 4].map(|n| without(&lab, n));
        prop_assert!(impacts.iter().all(|it| it.blocked == 0), "{impacts:#?}");
        prop_assert_eq!(counts(&lab), (impacts.iter().map(|it| it.restarted).sum::<usize>(), 0));
    }
}
