//! Admission of failure drills.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::Manifest;
use novacron_controlplane_core::outcome::Rejection;
use novacron_controlplane_core::resources::cluster::drill::DrillSpec;
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_protocol::cluster::drill::{
    BlastRadius, DrillFault, DrillOutcome, DrillResult, StartDrill,
};
use novacron_protocol::limits::DRILLS_RETAINED;
use novacron_protocol::{MemberId, Millis, ObjectId};

use crate::fixture::{Fixture, event_lines, id, name};

fn lab() -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.run_vm(1, "web", 1);
    lab.run_vm(2, "db", 1);
    lab
}

fn drill(n: u128, fault: DrillFault, hosts: u32, vms: u32) -> Manifest<DrillSpec> {
    let leader = (fault == DrillFault::StopLeader {}).then_some(MemberId(1));
    let request = StartDrill {
        experiment: name("test"),
        fault,
        duration_ms: Millis(10_000),
        recovery_ms: Millis(20_000),
        blast_radius: BlastRadius { hosts, vms },
    };
    Manifest::unnamed(ObjectId::from_uuid(id(n)), DrillSpec { request, leader, result: None })
}

fn isolate() -> DrillFault {
    DrillFault::IsolateHost { host: name("h1") }
}

fn start(lab: &mut Fixture, drill: Manifest<DrillSpec>) -> Result<(), Rejection> {
    lab.apply(Command::create(drill)).map(drop)
}

#[test]
fn unsafe_or_impossible_faults_are_refused() {
    let mut lab = lab();
    let kill = |vm| DrillFault::KillVm { vm: name(vm), project: None };
    for (drill, expected) in [
        (drill(1, isolate(), 1, 1), "it would affect 1 host(s) and 2 VM(s)"),
        (drill(1, isolate(), 0, 2), "it would affect 1 host(s) and 2 VM(s)"),
        (drill(1, kill("web"), 0, 0), "it would affect 0 host(s) and 1 VM(s)"),
        (drill(1, kill("mail"), 0, 1), "project default has no such VM"),
        (drill(1, DrillFault::StopLeader {}, 0, 0), "0 of 1 voters would remain"),
        (drill(1, DrillFault::IsolateSite { site: name("oslo") }, 9, 9), "no host has the label"),
    ] {
        let message = start(&mut lab, drill).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
    assert!(lab.state.store::<DrillSpec>().is_empty());
}

#[test]
fn next_drill_starts_only_after_a_result_or_the_deadline() {
    let mut lab = lab();
    let mut first = drill(1, isolate(), 1, 2);
    start(&mut lab, first.clone()).unwrap();
    let refused = start(&mut lab, drill(2, isolate(), 1, 2)).unwrap_err();
    assert_eq!(refused.message, "cannot isolate host h1: drill test is still running");

    first.spec.result = Some(DrillResult { outcome: DrillOutcome::Aborted, reason: "why".into() });
    lab.apply(Command::update(first.clone(), None)).unwrap();
    assert!(event_lines(&lab.state).contains("drill test aborted: why"));
    assert!(lab.apply(Command::update(first, None)).is_err(), "a result is final");

    start(&mut lab, drill(2, isolate(), 1, 2)).unwrap();
    lab.now += 89;
    start(&mut lab, drill(3, isolate(), 1, 2)).unwrap_err();
    lab.now += 1;
    start(&mut lab, drill(3, isolate(), 1, 2)).unwrap();
}

#[test]
fn oldest_drill_makes_room_for_a_new_one() {
    let mut lab = lab();
    for n in 0..=DRILLS_RETAINED {
        lab.now += 90;
        start(&mut lab, drill(n as u128, isolate(), 1, 2)).unwrap();
    }
    let drills = lab.state.store::<DrillSpec>();
    assert_eq!(drills.len(), DRILLS_RETAINED);
    assert!(drills.get(ObjectId::from_uuid(id(0))).is_none());
}

#[test]
fn cancelling_the_operation_of_a_drill_aborts_it() {
    let (mut lab, first) = (lab(), drill(1, isolate(), 1, 2));
    let subject = OperationSubject::Drill(first.id);
    start(&mut lab, first).unwrap();
    lab.cancel_on(subject).unwrap();
    assert_eq!(lab.operation_on(subject), "run-drill cancelled");
    assert!(event_lines(&lab.state).contains("drill test aborted: cancelled by"));
    start(&mut lab, drill(2, isolate(), 1, 2)).unwrap();
}
