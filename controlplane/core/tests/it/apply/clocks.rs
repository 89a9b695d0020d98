//! A clock that was wrong for a while, on the leader or on a host, has no lasting effect.

use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{ScheduleCommand, VmAction};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::controllers::schedule;
use novacron_protocol::backup::catalog::CoverageStatus;
use novacron_protocol::schedule::{
    AttemptStatus, RunKey, RunReport, RunState, ScheduleAction, ScheduleRun, ScheduleSettings,
};
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{Labels, ObjectId, Timestamp};

use super::backups::{LOCAL, assess, cluster, report, scheduled};
use super::restores::backed_up;
use super::schedules;
use crate::fixture::{Fixture, host, new_vm, operation, vm};

const HOUR_S: u64 = 3_600;
const TWO_DAYS_S: u64 = 48 * HOUR_S;

/// Runs the leader's controllers once.
fn lead(lab: &mut Fixture) {
    let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(HOUR_S));
    let mut commands = fleet.reconcile(Duration::ZERO, lab.clock(), &lab.state);
    for (it, _) in lab.state.schedules() {
        let times = it.spec.settings.times().unwrap();
        let steps = schedule::reconcile(&lab.state, it, &times, lab.clock(), AttemptStatus::Absent);
        commands.extend(steps.into_iter().map(|(command, _)| Command::Schedule(command)));
    }
    for command in commands {
        lab.apply(command).unwrap();
    }
}

/// Does `work` while the leader's clock is two days ahead.
fn while_ahead(lab: &mut Fixture, work: impl FnOnce(&mut Fixture)) {
    lab.now += TWO_DAYS_S;
    work(lab);
    lab.now -= TWO_DAYS_S;
    lead(lab);
}

fn hourly_backup(lab: &mut Fixture, n: u128) -> ObjectId {
    let action = ScheduleAction::Backup { repository: None };
    schedules::create(lab, n, ScheduleSettings::new("@hourly", action, Some(Labels::default())))
}

fn report_run(lab: &mut Fixture, schedule: ObjectId, due_s: u64) {
    let due = Timestamp(due_s * 1000);
    let run = ScheduleRun::pending(RunKey { due, vm: Some(vm(1)), manual: false });
    let reports = vec![RunReport { schedule, run: run.finish(RunState::Succeeded, due, "") }];
    lab.apply(Command::Schedule(ScheduleCommand::Report { host: host(1), reports })).unwrap();
}

/// Reports a backup from a host whose clock is ahead by `offset_s`.
fn back_up(lab: &mut Fixture, offset_s: i64, is_ok: bool) -> ObjectId {
    let mut request = scheduled(lab, LOCAL);
    request.origin.started_at = Timestamp(lab.now.saturating_add_signed(offset_s) * 1000);
    report(lab, 1, &request, is_ok).unwrap();
    request.manifest
}

#[test]
fn tokens_schedules_and_deadlines_work_after_the_leader_was_ahead() {
    let mut lab = cluster();
    while_ahead(&mut lab, |lab| {
        hourly_backup(lab, 1);
        lab.act(1, VmAction::Pause, 2).unwrap();
    });
    lab.add_host(3, 8, 8);
    hourly_backup(&mut lab, 2);
    let schedules = lab.state.desired_set(host(1)).unwrap().schedules;
    assert_eq!(Vec::from_iter(schedules.iter().map(|it| it.vms[&vm(1)])), [lab.clock(); 2]);
    lab.now += HOUR_S;
    lead(&mut lab);
    assert!(!lab.state.operation(operation(2)).unwrap().is_open());
}

#[test]
fn clock_that_predates_the_cluster_corrects_nothing() {
    let mut lab = cluster();
    let before = lab.state.clock();
    lab.now = 0;
    lead(&mut lab);
    assert_eq!(lab.state.clock(), before);
}

#[test]
fn latest_backup_is_the_one_made_last() {
    let mut lab = cluster();
    lab.now += TWO_DAYS_S;
    for offset_s in [0, 170_000, 0, -170_000, 0] {
        let made = back_up(&mut lab, offset_s, true);
        assert_eq!(lab.state.latest_backup(vm(1)).unwrap().spec.manifest, made, "{offset_s}");
    }
}

#[test]
fn only_a_backup_that_is_made_later_resolves_a_failure() {
    let mut lab = cluster();
    for (offset_s, is_ok) in [(170_000, true), (0, false), (180_000, false), (0, true)] {
        back_up(&mut lab, offset_s, is_ok);
        assert_eq!(lab.state.unresolved_backup_failure(vm(1)).is_none(), is_ok, "{offset_s}");
    }
}

#[test]
fn backup_from_the_future_does_not_silence_the_rpo_alert() {
    for is_leader_ahead in [false, true] {
        let mut lab = cluster();
        let spec = VmSpec { rpo: Some("1h".parse().unwrap()), ..*new_vm(1, "db").spec };
        lab.edit(1, spec, 2).unwrap();
        match is_leader_ahead {
            true => while_ahead(&mut lab, |lab| _ = back_up(lab, 0, true)),
            false => _ = back_up(&mut lab, 170_000, true),
        }
        lab.now += 2 * HOUR_S;
        assert_eq!(assess(&mut lab), (CoverageStatus::Overdue, "backup-overdue".to_owned()));
    }
}

#[test]
fn run_that_never_came_is_reported_until_its_host_reports_one() {
    let mut lab = backed_up(cluster());
    let schedule = hourly_backup(&mut lab, 1);
    report_run(&mut lab, schedule, TWO_DAYS_S);
    let assess_at = |lab: &mut Fixture, now| {
        lab.now = now;
        lead(lab);
        assess(lab)
    };
    let healthy = (CoverageStatus::Protected, String::new());
    assert_eq!(assess_at(&mut lab, HOUR_S + 60), healthy);
    let missing = (CoverageStatus::Overdue, "schedule-failed".to_owned());
    assert_eq!(assess_at(&mut lab, HOUR_S + 900), missing);
    report_run(&mut lab, schedule, HOUR_S);
    assert_eq!(assess_at(&mut lab, HOUR_S + 901), healthy);
}
