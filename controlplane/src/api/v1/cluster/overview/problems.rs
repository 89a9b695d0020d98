//! Selects the conditions and alerts that a caller may see.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use novacron_api::cluster::overview::{OverviewProblem, ProblemSubject};
use novacron_controlplane_core::State;
use novacron_controlplane_core::conditions::{CONDITIONS, Condition, ConditionType, Survey};
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::resources::{ResourceId, ResourceKind};
use novacron_protocol::Name;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::{ProjectSpec, unless_default};
use novacron_protocol::metrics::alert::AlertSeverity;
use novacron_protocol::metrics::query::SeriesLabels;

use crate::api::request::RequestContext;

/// Lists the problems that the caller may see, most severe first. `vms` are the readable ones of
/// `projects`.
pub(super) fn list(
    ctx: &RequestContext,
    state: &State,
    projects: &BTreeSet<&Name>,
    vms: &[&Vm],
) -> Vec<OverviewProblem> {
    let is_selected = |project: &Name| projects.contains(project);
    let mut all = Vec::new();
    for (kind, conditions) in visible_conditions(ctx, state, &is_selected) {
        all.extend(conditions.into_iter().map(|condition| OverviewProblem {
            severity: kind.urgency.severity(),
            kind: subject(condition.object),
            hint: Some(hint(kind, &condition)),
            name: condition.name,
            project: condition.project,
            message: condition.message,
        }));
    }
    // Other callers get one problem for the host instead of one for each of its VMs.
    if !ctx.caller.may(state, Verb::Read, AccessKind::Hosts, None) {
        let is_unlisted = |host: &Host| {
            let id = ResourceId::Host(host.meta.id);
            !host.is_connected()
                && !ctx.caller.may_in_site_of(state, Verb::Read, AccessKind::Hosts, id)
        };
        let cut_off = vms.iter().filter(|vm| state.host_of(vm).is_some_and(is_unlisted));
        all.extend(cut_off.map(|vm| OverviewProblem {
            severity: AlertSeverity::Critical,
            kind: ProblemSubject::Vm,
            name: vm.meta.name.clone(),
            project: Some(vm.meta.project.clone()),
            message: format!("the host of {vm} is unreachable"),
            hint: None,
        }));
    }
    all.extend(other_alerts(ctx, state, &is_selected));
    all.sort_by_key(|it| (Reverse(it.severity), it.kind));
    all
}

/// Pairs each type of condition with the resources in it that the caller may read.
pub(in crate::api::v1) fn visible_conditions(
    ctx: &RequestContext,
    state: &State,
    is_selected: &dyn Fn(&Name) -> bool,
) -> Vec<(&'static ConditionType, Vec<Condition>)> {
    let (now, projects) = (ctx.api.clock.timestamp(), state.store::<ProjectSpec>());
    let in_sites = state.permissions_in_any_site(&ctx.caller.principal);
    let find = |kind: &'static ConditionType| {
        let may_read = |project| ctx.caller.may(state, Verb::Read, kind.access, project);
        // Checking each project once is far cheaper than checking each resource.
        let names =
            projects.iter().map(|project| &project.meta.name).filter(|name| is_selected(name));
        let readable: BTreeSet<_> =
            names.map(Some).chain([None]).filter(|project| may_read(*project)).collect();
        let has_sites = in_sites.contains(Verb::Read, kind.access);
        let mut found = kind.find(&Survey {
            state,
            now,
            includes: &|project| {
                readable.contains(&project) || (has_sites && project.is_none_or(is_selected))
            },
        });
        let is_in_site = |id| ctx.caller.may_in_site_of(state, Verb::Read, kind.access, id);
        found.retain(|it| {
            readable.contains(&it.project.as_ref()) || it.object.is_some_and(is_in_site)
        });
        (kind, found)
    };
    CONDITIONS.iter().map(find).collect()
}

/// Fills the resource's name and project into the hint of its condition.
pub(in crate::api::v1) fn hint(
    kind: &ConditionType,
    Condition { name, project, .. }: &Condition,
) -> String {
    let option =
        project.as_ref().and_then(unless_default).map(|project| format!(" --project {project}"));
    kind.hint.replace("NAME", &format!("{name}{}", option.unwrap_or_default()))
}

/// Lists the alerts that are not silenced, except those that repeat a condition.
pub(in crate::api::v1) fn other_alerts(
    ctx: &RequestContext,
    state: &State,
    is_selected: &dyn Fn(&Name) -> bool,
) -> Vec<OverviewProblem> {
    let now = ctx.api.clock.timestamp();
    let in_sites = state.permissions_in_any_site(&ctx.caller.principal);
    let problems = state.alerts().map(|firing| &firing.alert).filter_map(|alert| {
        let project = state.alert_vm(&alert.labels).map(|vm| &vm.meta.project);
        let is_in_site = state.shows_alert_by_site(&ctx.caller.principal, &alert.labels);
        let may_read = |kind| {
            ctx.caller.may(state, Verb::Read, kind, project)
                || (is_in_site && in_sites.contains(Verb::Read, kind))
        };
        let is_repeated = CONDITIONS
            .iter()
            .any(|kind| kind.rule == Some(alert.rule.as_str()) && may_read(kind.access));
        let is_visible = project.map_or_else(
            || is_in_site || may_read(AccessKind::Alerts),
            |project| is_selected(project) && may_read(AccessKind::Vms),
        );
        (is_visible && !is_repeated && !state.is_silenced(alert, now)).then(|| OverviewProblem {
            severity: alert.severity,
            kind: ProblemSubject::Alert,
            name: alert.rule.clone(),
            project: project.cloned(),
            message: alert_message(&alert.labels, &alert.summary),
            hint: None,
        })
    });
    problems.collect()
}

fn subject(object: Option<ResourceId>) -> ProblemSubject {
    match object.map(ResourceId::kind) {
        Some(ResourceKind::Member) => ProblemSubject::Member,
        Some(ResourceKind::Host) => ProblemSubject::Host,
        Some(ResourceKind::Vm) => ProblemSubject::Vm,
        Some(ResourceKind::InstanceGroup) => ProblemSubject::InstanceGroup,
        Some(ResourceKind::RecoveryPlan) => ProblemSubject::RecoveryPlan,
        Some(ResourceKind::Network) => ProblemSubject::Network,
        Some(ResourceKind::Pool) => ProblemSubject::Pool,
        Some(ResourceKind::Image) => ProblemSubject::Image,
        Some(ResourceKind::Schedule) => ProblemSubject::Schedule,
        Some(ResourceKind::Repository) => ProblemSubject::Repository,
        Some(ResourceKind::Backup) => ProblemSubject::Backup,
        Some(ResourceKind::Blueprint) => ProblemSubject::Blueprint,
        Some(ResourceKind::GitSource) => ProblemSubject::GitSource,
        _ => ProblemSubject::Cluster,
    }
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
