//! Alert conditions on the backup catalog and on schedules.

use novacron_protocol::Timestamp;
use novacron_protocol::api::metrics::query::SeriesLabels;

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
    let failed = state.schedules().filter(|(schedule, activity)| {
        !schedule.spec.settings.paused
            && (activity.review.problem.is_some() || activity.has_failed())
    });
    let findings = failed.map(|(schedule, activity)| {
        let labels = SeriesLabels::from([
            ("project".to_owned(), schedule.meta.project.to_string()),
            ("schedule".to_owned(), schedule.meta.name.to_string()),
        ]);
        let problem =
            activity.review.problem.as_deref().unwrap_or("see `novacron schedule history`");
        (labels, Some(problem.to_owned()))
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
