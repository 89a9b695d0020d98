//! Finds the conditions in the cluster state that need an operator's attention.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use novacron_api::cluster::overview::{OverviewProblem, ProblemSubject};
use novacron_controlplane_core::State;
use novacron_controlplane_core::constraints::rules::{RuleViolation, violations_of};
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::vm::{ObservedState, Vm};
use novacron_protocol::Name;
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::metrics::alert::AlertSeverity::{self, Critical, Info, Warning};
use novacron_protocol::metrics::query::SeriesLabels;
use novacron_protocol::vm::VmStatus;

use crate::api::request::RequestContext;

/// Lists the problems that the caller may see, most severe first. `vms` are those of `projects`.
pub(super) fn list(
    ctx: &RequestContext,
    state: &State,
    projects: &BTreeSet<&Name>,
    vms: &[&Vm],
) -> Vec<OverviewProblem> {
    let may_read = |kind| ctx.caller.may(state, Verb::Read, kind, None);
    let (sees_hosts, sees_alerts) = (may_read(AccessKind::Hosts), may_read(AccessKind::Alerts));
    let mut all: Vec<_> = vms.iter().filter_map(|vm| of_vm(state, vm, sees_hosts)).collect();
    let violations = violations_of(state, vms.iter().copied());
    all.extend(violations.iter().filter_map(|it| of_violation(state, it)));
    if sees_hosts {
        all.extend(state.hosts().filter_map(of_host));
    }
    for network in state.networks().filter(|_| sees_hosts && may_read(AccessKind::Networks)) {
        for failure in state.network_status(network).failures {
            let message =
                format!("host {} cannot set up {network}: {}", failure.host, failure.error);
            all.push(problem(Warning, ProblemSubject::Host, &failure.host, message));
        }
    }
    if may_read(AccessKind::Members) {
        for member in state.members().filter(|it| it.status.unreachable_since.is_some()) {
            let message = format!("{member} is unreachable");
            all.push(problem(Critical, ProblemSubject::Member, &member.meta.name, message));
        }
    }
    if let Some((cluster, disarmed)) = state.cluster().zip(state.disarmed())
        && may_read(AccessKind::Ha)
    {
        let message = format!("automatic failover is disarmed: {}", disarmed.reason);
        all.push(problem(Warning, ProblemSubject::Cluster, &cluster.name, message));
    }
    let now = ctx.api.clock.timestamp();
    for alert in state.alerts().map(|it| &it.alert).filter(|it| !state.is_silenced(it, now)) {
        let project = state.alert_vm(&alert.labels).map(|vm| &vm.meta.project);
        let is_listed = sees_hosts && alert.rule.as_str() == "host-unreachable";
        if !is_listed && project.map_or(sees_alerts, |it| projects.contains(it)) {
            let message = alert_message(&alert.labels, &alert.summary);
            let found = problem(alert.severity, ProblemSubject::Alert, &alert.rule, message);
            all.push(OverviewProblem { project: project.cloned(), ..found });
        }
    }
    all.sort_by_key(|it| (Reverse(it.severity), it.kind));
    all
}

/// Puts an alert's labels before its summary, except those that another label implies.
fn alert_message(labels: &SeriesLabels, summary: &str) -> String {
    let mut parts = Vec::new();
    for (key, value) in labels {
        match key.as_str() {
            "vm_id" if labels.contains_key("vm") => {}
            "site" if labels.contains_key("host") => {}
            "vm" => parts.insert(0, format!("VM {value}")),
            _ => parts.push(format!("{key} {value}")),
        }
    }
    if parts.is_empty() { summary.to_owned() } else { format!("{}: {summary}", parts.join(", ")) }
}

fn of_vm(state: &State, vm: &Vm, sees_hosts: bool) -> Option<OverviewProblem> {
    let observed = state.observed(vm);
    let (severity, message) = match (vm.display_status(&observed), observed) {
        (VmStatus::Failed, ObservedState::Known { reason, .. }) => {
            (Critical, format!("{vm} has failed: {reason}"))
        }
        (VmStatus::Pending, _) => (Warning, format!("{vm} is waiting for a suitable host")),
        // Other callers get one problem for the host instead of one for each of its VMs.
        _ if !sees_hosts && !state.host_of(vm)?.is_connected() => {
            (Critical, format!("the host of {vm} is unreachable"))
        }
        _ => return None,
    };
    let project = Some(vm.meta.project.clone());
    Some(OverviewProblem {
        project,
        ..problem(severity, ProblemSubject::Vm, &vm.meta.name, message)
    })
}

fn of_violation(state: &State, violation: &RuleViolation) -> Option<OverviewProblem> {
    let (vm, host) = (state.vm(violation.vm)?, state.host(violation.host)?);
    let message = format!("{vm} breaks a placement rule on {host}: {}", violation.conflict);
    let found = problem(Warning, ProblemSubject::Vm, &vm.meta.name, message);
    Some(OverviewProblem { project: Some(vm.meta.project.clone()), ..found })
}

fn of_host(host: &Host) -> Option<OverviewProblem> {
    let (severity, condition) = match host.status.connectivity {
        Connectivity::Connected => return None,
        Connectivity::Joining => (Info, "has joined, but its agent has not connected"),
        Connectivity::Disconnected => (Critical, "is unreachable"),
        Connectivity::Down => (Critical, "is down"),
    };
    Some(problem(severity, ProblemSubject::Host, &host.meta.name, format!("{host} {condition}")))
}

fn problem(
    severity: AlertSeverity,
    kind: ProblemSubject,
    name: &Name,
    message: String,
) -> OverviewProblem {
    OverviewProblem { severity, kind, name: name.clone(), project: None, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alert_message_omits_implied_labels() {
        let message = |keys: &[&str]| {
            let labels = keys.iter().map(|&key| (key.to_owned(), "a".to_owned())).collect();
            alert_message(&labels, "Busy")
        };
        assert_eq!(message(&[]), "Busy");
        assert_eq!(message(&["site"]), "site a: Busy");
        assert_eq!(message(&["host", "site"]), "host a: Busy");
        assert_eq!(message(&["project", "vm", "vm_id"]), "VM a, project a: Busy");
    }
}
