//! Tests of the assignment of schedules to hosts, and of their history.

mod year;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{ScheduleCommand, VmAction};
use novacron_controlplane_core::resources::backup::schedule::{ScheduleAuthor, ScheduleSpec};
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::limits::DESIRED_BYTES_MAX;
use novacron_protocol::schedule::{
    RunKey, RunReport, RunState, ScheduleAction, ScheduleRun, ScheduleSettings,
};
use novacron_protocol::vm::{StopMode, VmState};
use novacron_protocol::{Labels, ObjectId, UserId};

use super::backups::{self, assess};
use super::restores::{backed_up, in_place};
use crate::fixture::{Fixture, event_lines, host, id, name, new_vm, vm};

/// Creates schedule `n` as the administrator.
pub(super) fn create(lab: &mut Fixture, n: u128, settings: ScheduleSettings) -> ObjectId {
    let author = ScheduleAuthor {
        user: UserId::from_uuid(id(8)),
        name: name("admin"),
        provider_groups: Vec::new(),
        scope: TokenScope::default(),
    };
    let (id, spec) = (ObjectId::from_uuid(id(n)), ScheduleSpec { settings, author });
    lab.apply(Command::create(Manifest::new(id, name(&format!("s{n}")), spec))).unwrap();
    id
}

/// Builds a cluster with VM 1 on host 1, and a schedule that selects `labels`.
fn cluster(labels: &Labels) -> (Fixture, ObjectId) {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "db", 1);
    let settings = ScheduleSettings::new("@daily", ScheduleAction::Stop, Some(labels.clone()));
    let schedule = create(&mut lab, 1, settings);
    (lab, schedule)
}

#[test]
fn host_gets_a_schedule_while_it_has_a_matching_vm() {
    let labels = Labels::from_pairs(["tier=db"]).unwrap();
    let (mut lab, schedule) = cluster(&labels);
    let set = |lab: &Fixture, n| lab.state.desired_set(host(n)).unwrap();
    let run_now = || Command::Schedule(ScheduleCommand::RunNow { schedule });
    assert!(lab.apply(run_now()).unwrap_err().message.contains("selects no VM"));

    let mut spec = *new_vm(1, "db").spec;
    spec.labels = labels;
    lab.edit(1, spec, 201).unwrap();
    let before = set(&lab, 1);
    assert!(before.schedules[0].vms.contains_key(&vm(1)) && set(&lab, 2).schedules.is_empty());
    lab.apply(run_now()).unwrap();
    let after = set(&lab, 1);
    assert!(after.generation > before.generation && after.schedules[0].requested_at.is_some());

    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 202).unwrap();
    assert!(set(&lab, 1).schedules.is_empty());
}

#[test]
fn run_counts_once_and_only_from_the_host_of_its_vm() {
    let (mut lab, schedule) = cluster(&Labels::default());
    let run = ScheduleRun::pending(RunKey { due: lab.clock(), vm: Some(vm(1)), manual: false });
    let run = run.finish(RunState::Failed, lab.clock(), "private");
    for (from, failed) in [(2, 0), (1, 1), (1, 1)] {
        let reports = vec![RunReport { schedule, run: run.clone() }];
        lab.apply(Command::Schedule(ScheduleCommand::Report { host: host(from), reports }))
            .unwrap();
        let activity = lab.state.schedule_activity(schedule).unwrap();
        assert_eq!((activity.totals.failed, activity.has_failed()), (failed, failed > 0));
    }
    let events = event_lines(&lab.state);
    assert!(events.matches("schedule.failed").count() == 1 && !events.contains("private"));
}

#[test]
fn schedule_that_does_not_fit_into_a_desired_set_raises_an_alert() {
    let (mut lab, _) = cluster(&Labels::default());
    let command = vec!["x".repeat(DESIRED_BYTES_MAX.0 as usize / 2)];
    let large = ScheduleSettings::new(
        "@daily",
        ScheduleAction::Command { command },
        Some(Labels::default()),
    );
    for (n, alerts) in [(2, ""), (3, "schedule-failed")] {
        create(&mut lab, n, large.clone());
        assert_eq!(lab.state.desired_set(host(1)).unwrap().schedules.len(), 2);
        assert_eq!(assess(&mut lab).1, alerts);
    }
}

#[test]
fn restore_does_not_overtake_a_requested_backup_run() {
    let mut lab = backed_up(backups::cluster());
    lab.act(1, VmAction::Stop(StopMode::Force), 2).unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    let action = ScheduleAction::Backup { repository: None };
    let settings = ScheduleSettings::new("@daily", action, Some(Labels::default()));
    let schedule = create(&mut lab, 7, settings);
    lab.apply(Command::Schedule(ScheduleCommand::RunNow { schedule })).unwrap();
    let due = lab.state.schedule_activity(schedule).unwrap().requested_at.unwrap();
    let pending = ScheduleRun::pending(RunKey { due, vm: Some(vm(1)), manual: true });
    for run in [pending.clone(), pending.finish(RunState::Succeeded, due, "")] {
        assert!(lab.apply(in_place(&[])).unwrap_err().message.contains("run of schedule s7"));
        let reports = vec![RunReport { schedule, run }];
        lab.apply(Command::Schedule(ScheduleCommand::Report { host: host(1), reports })).unwrap();
    }
    lab.apply(in_place(&[])).unwrap();
}
