//! Alert conditions on the backup catalog and on schedules.

use novacron_protocol::Timestamp;
use novacron_protocol::metrics::query::SeriesLabels;

use super::condition::Findings;
use crate::resources::vm::Vm;
use crate::state::State;

pub(super) fn failed(state: &State) -> Findings {
    state.backup_failures().map(|(vm, backup)| (labels(vm), backup.status.error.clone())).collect()
}

/// Includes the VMs of unreachable hosts: their backups may go on, but nothing confirms that.
pub(super) fn overdue(state: &State, at: Timestamp) -> Findings {
    let detail = |age_ms: u64| format!("no known backup for {:.1} h", age_ms as f64 / 3.6e6);
    state.overdue_vms(at).map(|(vm, age)| (labels(vm), Some(detail(age.0)))).collect()
}

pub(super) fn failed_schedules(state: &State) -> Findings {
    let oversized = state.oversized_schedules();
    let active = state.schedules().filter(|(schedule, _)| !schedule.spec.settings.paused);
    let findings = active.filter_map(|(schedule, activity)| {
        let problem = match (&activity.review.problem, oversized.get(&schedule.meta.id)) {
            (Some(problem), _) => problem.clone(),
            (None, Some(host)) => format!(
                "it does not run on host {host}, whose VM specs and schedules exceed the size \
                 limit; move some VMs to another host"
            ),
            (None, None) if activity.has_failed() => "see `novacron schedule history`".to_owned(),
            (None, None) => return None,
        };
        let labels = SeriesLabels::from([
            ("project".to_owned(), schedule.meta.project.to_string()),
            ("schedule".to_owned(), schedule.meta.name.to_string()),
        ]);
        Some((labels, Some(problem)))
    });
    findings.collect()
}

fn labels(vm: &Vm) -> SeriesLabels {
    SeriesLabels::from([
        ("project".to_owned(), vm.meta.project.to_string()),
        ("vm".to_owned(), vm.meta.name.to_string()),
        ("vm_id".to_owned(), vm.meta.id.to_string()),
    ])
}
