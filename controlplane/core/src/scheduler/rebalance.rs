//! The rebalancer's planner: chooses the migrations that repair broken rules, relieve contended
//! hosts, and then balance or consolidate the cluster.
//!
//! Planning uses forecasts and floating point, so it never runs while a command is applied. Only
//! the chosen moves enter the Raft log.

mod balance;
mod consolidation;
mod draft;
mod loads;
mod search;

use std::array::from_fn;

use novacron_protocol::scheduling::rebalance::{
    MoveReason, RebalanceGoal, RebalanceMode, RebalancePlan,
};
use novacron_protocol::{HostId, VmId};

pub use self::draft::PlanInputs;
use self::draft::{DraftPlan, host_ref};
use self::loads::{ClusterLoads, MeasuredHost};
use self::search::{CPU_PEAK, CPU_RECENT, LoadModel, MEMORY, Objective, Relocation};
use crate::constraints::filter::reasons_against_move_with;
use crate::constraints::rules::{self, RuleSet};
use crate::resources::host::Host;
use crate::state::State;

const NOTES_MAX: usize = 20;
/// Number of VMs with a broken rule for which one plan searches all hosts.
const REPAIRS_MAX: usize = 256;
/// Limits the size of a plan in the Raft log, because rules can have long selectors.
const GAIN_CHARS_MAX: usize = 200;

/// Plans migrations within the settings and the remaining budgets. Time windows do not apply.
pub fn plan(state: &State, inputs: &PlanInputs<'_>) -> RebalancePlan {
    let settings = &state.rebalancer.settings;
    let mut draft = DraftPlan::new(state, *inputs);
    let mut plan = RebalancePlan::default();
    let obstacles = [
        (settings.mode == RebalanceMode::Off, "the rebalancer is off"),
        (state.rebalancer.plan.is_some(), "a plan is in progress"),
        (draft.budget.moves == 0, "the hourly budget is used up"),
    ];
    if let Some((_, note)) = obstacles.into_iter().find(|(applies, _)| *applies) {
        return RebalancePlan { notes: vec![note.to_owned()], ..plan };
    }
    let (measured, left_out) = measure(state, *inputs);
    plan.notes = repair_rules(&mut draft);

    let fraction = |percent: u32| f64::from(percent) / 100.0;
    let contention =
        Objective::contention(fraction(settings.cpu_percent), fraction(settings.memory_percent));
    let mut loads = ClusterLoads::new(&draft, &measured, RebalanceGoal::Relieve);
    // Balancing comes first, because it relieves most contention as well.
    if settings.goal == RebalanceGoal::Balance {
        balance_sites(&mut draft, &mut loads, &contention);
    }
    relieve(&mut draft, &mut loads, &contention);
    for (id, host) in loads.hosts.iter().zip(&loads.model.hosts) {
        if contention.is_contended(host) {
            let name = state.host_name(Some(*id));
            let cause = draft.refusals.get(id).map_or("no move helps enough", String::as_str);
            plan.notes.push(format!("host {name} stays contended: {cause}"));
        }
    }
    if settings.goal == RebalanceGoal::Consolidate {
        let mut loads = ClusterLoads::new(&draft, &measured, RebalanceGoal::Consolidate);
        let before = loads.model.hosts.clone();
        let emptied = consolidation::consolidate(&mut draft, &mut loads, &contention);
        let before = consolidation::watts(&draft, &loads.hosts, &before, &[]);
        let after = consolidation::watts(&draft, &loads.hosts, &loads.model.hosts, &emptied);
        plan.watts_saved = before.zip(after).map(|(a, b)| a - b).filter(|_| !emptied.is_empty());
        plan.emptied_hosts =
            emptied.iter().filter_map(|id| state.host(*id)).map(host_ref).collect();
    }
    plan.notes.extend(left_out);
    let more = plan.notes.len().saturating_sub(NOTES_MAX);
    plan.notes.truncate(NOTES_MAX);
    plan.notes.extend((more > 0).then(|| format!("and {more} more")));
    RebalancePlan { moves: draft.moves, ..plan }
}

/// Returns the available hosts with usable metrics, and notes on missing metrics.
fn measure(state: &State, inputs: PlanInputs<'_>) -> (Vec<MeasuredHost>, Vec<String>) {
    let (mut all, mut notes) = (Vec::new(), Vec::new());
    for host in state.own_hosts().filter(|host| host.is_schedulable()) {
        match MeasuredHost::new(state, inputs, host) {
            Ok(measured) => {
                if !measured.is_complete {
                    notes.push(format!("{host} receives no VMs: part of its load is unknown"));
                }
                all.push(measured);
            }
            Err(reason) => notes.push(format!("{host} is left out: {reason}")),
        }
    }
    (all, notes)
}

/// Moves the VMs that break a hard rule, and returns notes on those that stay.
fn repair_rules(draft: &mut DraftPlan<'_>) -> Vec<String> {
    let broken = |state: &State, id: VmId| {
        let vm = state.vm(id)?;
        rules::broken_on(state, vm, state.host_of(vm)?).into_iter().next()
    };
    let mut vms: Vec<VmId> = rules::violations(&draft.state).iter().map(|it| it.vm).collect();
    vms.dedup();
    let is_movable = |id: &VmId| {
        let vm = draft.state.vm(*id);
        vm.is_some_and(|vm| {
            crate::constraints::rebalance::is_movable(&draft.state, vm, draft.inputs.at)
        })
    };
    let movable: Vec<VmId> = vms.iter().copied().filter(is_movable).take(REPAIRS_MAX).collect();
    for id in movable {
        // An earlier move may have repaired the rule.
        let conflict = broken(&draft.state, id).filter(|_| draft.budget.moves > 0);
        let Some(conflict) = conflict else { continue };
        let gain = format!("leaves an unsuitable host: {conflict}");
        let gain: String = gain.chars().take(GAIN_CHARS_MAX).collect();
        for to in repair_destinations(draft, id) {
            if draft.add(id, to, MoveReason::BrokenRule, &gain) {
                break;
            }
        }
    }
    let note = |id: VmId| {
        let (vm, conflict) = (draft.state.vm(id)?, broken(&draft.state, id)?);
        let host = draft.state.host_of(vm)?;
        Some(format!("{vm} has no possible move, although {host} is unsuitable: {conflict}"))
    };
    vms.into_iter().filter_map(note).collect()
}

/// The hosts on which VM `id` breaks no rule, ordered by its soft rules and then by their demand.
fn repair_destinations(draft: &DraftPlan<'_>, id: VmId) -> Vec<HostId> {
    let state = &draft.state;
    let Some(vm) = state.vm(id) else { return Vec::new() };
    let rules = RuleSet::new(state, vm);
    let repairs = |host: &&Host| {
        rules.terms().iter().all(|term| term.allows(term.count_at(host)))
            && reasons_against_move_with(state, vm, host, &rules).is_empty()
    };
    let mut hosts: Vec<&Host> = state.hosts().filter(repairs).collect();
    hosts.sort_by_cached_key(|host| {
        let demand = draft.inputs.forecasts.host(state, host.meta.id).demand.cpu_milli;
        (
            vm.status.replicas.on(host.meta.id).is_some(),
            rules::soft_taints(vm, host),
            std::cmp::Reverse(rules.preference(host)),
            demand / host.capacity().cpus.0.max(1),
        )
    });
    hosts.into_iter().map(|host| host.meta.id).collect()
}

/// Adds the moves that even out each site.
fn balance_sites(draft: &mut DraftPlan<'_>, loads: &mut ClusterLoads, contention: &Objective) {
    let (ClusterLoads { model, hosts, vms }, reason) = (loads, MoveReason::Imbalance);
    for site in balance::sites(model) {
        let is_allowed = |it: Relocation| draft.allows(vms[it.vm], hosts[it.to], reason);
        let moves =
            balance::balance(model, site, contention, draft.budget.moves as usize, is_allowed);
        for relocation in moves {
            let vm = &model.vms[relocation.vm];
            let name = draft.state.host_name(Some(hosts[vm.host]));
            let gain = describe_gain(model, vm.host, &[relocation], &name);
            let gain = format!("{gain}, {:.1} GiB less reserved", vm.reserved[1]);
            if !draft.add(vms[relocation.vm], hosts[relocation.to], reason, &gain) {
                break;
            }
            model.relocate(relocation);
        }
    }
}

/// Adds the moves and swaps that relieve contended hosts.
fn relieve(draft: &mut DraftPlan<'_>, loads: &mut ClusterLoads, objective: &Objective) {
    let (ClusterLoads { model, hosts, vms }, reason) = (loads, MoveReason::Contention);
    model.improve(objective, draft.budget.moves as usize, |model, source, step| {
        let gain = describe_gain(model, source, step, &draft.state.host_name(Some(hosts[source])));
        draft.all_or_none(|draft| {
            step.iter().all(|it| draft.add(vms[it.vm], hosts[it.to], reason, &gain))
        })
    });
}

/// Describes how `step` changes the utilizations of the host `source`.
fn describe_gain(model: &LoadModel, source: usize, step: &[Relocation], name: &str) -> String {
    let sign = |it: &Relocation| if it.to == source { 1.0 } else { -1.0 };
    let change = from_fn(|at| step.iter().map(|it| sign(it) * model.vms[it.vm].demand[at]).sum());
    let [before, after] = [[0.0; 3], change].map(|it| model.hosts[source].utilization(it));
    let parts = [
        ("CPU", CPU_RECENT, true),
        ("peak CPU", CPU_PEAK, before[CPU_PEAK] > before[CPU_RECENT]),
        ("memory", MEMORY, before[MEMORY] > 0.0),
    ];
    let parts = parts.into_iter().filter(|(.., is_shown)| *is_shown).map(|(label, at, _)| {
        format!("{label} {:.0} % to {:.0} %", before[at] * 100.0, after[at].abs() * 100.0)
    });
    let swap = if step.len() > 1 { " (swap)" } else { "" };
    format!("{name}: {}{swap}", parts.collect::<Vec<_>>().join(", "))
}
