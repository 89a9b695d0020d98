//! Renders the scheduler's evaluation of each host for `vm explain`.

use novacron_api::vm::{HostEvaluation, PlacementExplanation, ScorePart};
use novacron_controlplane_core::constraints::FilterReason;
use novacron_controlplane_core::forecast::Forecasts;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::{State, scheduler};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::{HostId, HostRef};

use crate::api::auth::caller::Caller;
use crate::api::v1::view;

/// Explains the current or prospective placement of `vm`, with details for at most `limit` hosts.
///
/// Unless the caller `sees_hosts`, omits free capacities and the scores derived from them.
pub(crate) fn explain(
    state: &State,
    vm: &Vm,
    forecasts: &Forecasts,
    limit: usize,
    sees_hosts: bool,
) -> PlacementExplanation {
    describe_placement(state, vm, &scheduler::explain_with(state, vm, forecasts), limit, sees_hosts)
}

/// Like [`explain`], but leaves out the hosts of the sites in which `caller` may not read VMs.
pub(crate) fn explain_in_sites(
    state: &State,
    vm: &Vm,
    forecasts: &Forecasts,
    limit: usize,
    caller: &Caller,
) -> PlacementExplanation {
    let mut explained = scheduler::explain_with(state, vm, forecasts);
    explained.hosts.retain(|(id, _)| {
        caller.may_in_site_of(state, Verb::Read, AccessKind::Vms, ResourceId::Host(*id))
    });
    let mut described = describe_placement(state, vm, &explained, limit, false);
    described.summary.push_str(" (counting only the hosts of your sites)");
    described
}

fn describe_placement(
    state: &State,
    vm: &Vm,
    explained: &scheduler::PlacementExplanation,
    limit: usize,
    sees_hosts: bool,
) -> PlacementExplanation {
    let mut described = describe(state, explained, limit, sees_hosts);
    let best = described.hosts.first().filter(|best| best.filter_reasons.is_empty());
    let host = state.host_of(vm).or_else(|| state.host(best?.host.id));
    described.summary.extend(host.and_then(|host| cloud_choice(state, vm, host)));
    described
}

/// Says why `vm` uses `host` and what it costs there, if that is a cloud host.
fn cloud_choice(state: &State, vm: &Vm, host: &Host) -> Option<String> {
    let instance_type = &host.cloud()?.instance_type(vm.spec.cpus, vm.spec.memory)?.name;
    let (policy, hourly) = (vm.spec.placement.cloud, state.hourly_price(vm, host)?);
    Some(format!(
        "; {} is a cloud host, used because placement.cloud is `{policy}`: instance type \
         {instance_type}, {hourly} per hour",
        host.meta.name
    ))
}

/// Like [`explain`], but evaluates the other hosts as migration destinations.
pub(crate) fn explain_move(
    state: &State,
    vm: &Vm,
    limit: usize,
    sees_hosts: bool,
) -> PlacementExplanation {
    let described = describe(state, &scheduler::explain_move(state, vm), limit, sees_hosts);
    let summary = match described.feasible + described.infeasible {
        0 => "there is no other host".to_owned(),
        all => format!("{} of {all} other hosts can take the VM", described.feasible),
    };
    PlacementExplanation { summary, ..described }
}

fn describe(
    state: &State,
    explained: &scheduler::PlacementExplanation,
    limit: usize,
    sees_hosts: bool,
) -> PlacementExplanation {
    let is_feasible = |(_, evaluation): &&(HostId, scheduler::HostEvaluation)| {
        matches!(evaluation, scheduler::HostEvaluation::Feasible(_))
    };
    let feasible = explained.hosts.iter().filter(is_feasible).count();
    let evaluations = explained.hosts.iter().filter_map(|(id, evaluation)| {
        let host = state.host(*id)?;
        let render = if sees_hosts { host_evaluation } else { eligibility };
        Some(render(view::host_ref(host), evaluation))
    });
    let hosts: Vec<HostEvaluation> = evaluations.take(limit).collect();
    let placed_on = explained.placed_on.and_then(|id| state.host(id)).map(view::host_ref);
    let best = hosts
        .first()
        .filter(|evaluation| evaluation.filter_reasons.is_empty())
        .map(|best| &best.host);
    PlacementExplanation {
        summary: summary(placed_on.as_ref(), best, feasible, explained.hosts.len()),
        placed_on,
        hosts,
        feasible: count(feasible),
        infeasible: count(explained.hosts.len() - feasible),
    }
}

fn summary(
    placed_on: Option<&HostRef>,
    best: Option<&HostRef>,
    feasible: usize,
    all: usize,
) -> String {
    match (placed_on, best) {
        (Some(current), Some(best)) if current.id == best.id => {
            format!("on host {}, the best of {feasible} eligible hosts", current.name)
        }
        (Some(current), Some(best)) => {
            format!("on host {}; a new placement would choose host {}", current.name, best.name)
        }
        (Some(current), None) => {
            format!("on host {}; none of {all} hosts is eligible for a new placement", current.name)
        }
        (None, Some(best)) => {
            format!("would be placed on host {}, the best of {feasible} eligible hosts", best.name)
        }
        (None, None) if all == 0 => "pending: the cluster has no hosts yet".to_owned(),
        (None, None) => format!("pending: none of {all} hosts is eligible"),
    }
}

fn host_evaluation(host: HostRef, evaluation: &scheduler::HostEvaluation) -> HostEvaluation {
    match evaluation {
        scheduler::HostEvaluation::Feasible(score) => HostEvaluation {
            summary: format!("host {} scores {} of 1000", host.name, score.permille),
            host,
            score: Some(score.permille),
            parts: score.parts.iter().map(part).collect(),
            filter_reasons: Vec::new(),
        },
        scheduler::HostEvaluation::Infeasible(reasons) => {
            let filter_reasons: Vec<String> = reasons.iter().map(ToString::to_string).collect();
            let summary =
                format!("host {} is not eligible: {}", host.name, filter_reasons.join("; "));
            HostEvaluation { host, score: None, summary, parts: Vec::new(), filter_reasons }
        }
    }
}

/// States only whether `host` is eligible, and why not.
fn eligibility(host: HostRef, evaluation: &scheduler::HostEvaluation) -> HostEvaluation {
    let filter_reasons: Vec<String> = match evaluation {
        scheduler::HostEvaluation::Feasible(_) => Vec::new(),
        scheduler::HostEvaluation::Infeasible(reasons) => {
            reasons.iter().map(FilterReason::without_host_details).collect()
        }
    };
    let summary = match filter_reasons.is_empty() {
        true => format!("host {} is eligible", host.name),
        false => format!("host {} is not eligible: {}", host.name, filter_reasons.join("; ")),
    };
    HostEvaluation { host, score: None, summary, parts: Vec::new(), filter_reasons }
}

fn part(part: &scheduler::ScorePart) -> ScorePart {
    ScorePart {
        name: part.aspect.to_string(),
        permille: part.permille,
        weight: part.weight,
        text: part.to_string(),
    }
}

fn count(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
