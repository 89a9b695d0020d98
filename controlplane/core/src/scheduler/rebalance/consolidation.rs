//! Empties lightly loaded hosts by best-fit decreasing.

use std::collections::BTreeSet;

use novacron_protocol::HostId;
use novacron_protocol::scheduling::rebalance::MoveReason;

use super::draft::DraftPlan;
use super::loads::ClusterLoads;
use super::search::{CPU_RECENT, HostLoad, Objective, Relocation};
use crate::state::State;

/// Number of hosts that one plan tries to empty.
const SOURCES_MAX: usize = 64;
/// Number of destinations that are tried for one VM.
const DESTINATIONS_MAX: usize = 128;

/// Adds the moves that empty hosts, and returns these hosts. A host is emptied entirely or not at
/// all. Destinations stay below the target of `objective`, so they need no relief afterwards.
pub(super) fn consolidate(
    draft: &mut DraftPlan<'_>,
    loads: &mut ClusterLoads,
    objective: &Objective,
) -> Vec<HostId> {
    let can_empty = |state: &State, loads: &ClusterLoads, at: usize| {
        let (id, host) = (loads.hosts[at], &loads.model.hosts[at]);
        host.accepts_vms
            && host.movable.len() == state.vms_on(id).count()
            && state.replicas_on(id).next().is_none()
    };
    for host in &mut loads.model.hosts {
        host.accepts_vms &= host.vms > 0;
    }
    let mut sources: Vec<usize> =
        (0..loads.hosts.len()).filter(|at| can_empty(&draft.state, loads, *at)).collect();
    let size = |host: &HostLoad| host.mean_transfer_gib * host.vms as f64;
    sources.sort_by(|a, b| size(&loads.model.hosts[*a]).total_cmp(&size(&loads.model.hosts[*b])));
    let mut emptied = Vec::new();
    for from in sources.into_iter().take(SOURCES_MAX) {
        let before = loads.model.clone();
        if can_empty(&draft.state, loads, from)
            && draft.all_or_none(|draft| {
                empty(draft, loads, objective, from)
                    && can_switch_off(&draft.state, loads.hosts[from])
                    && emptied.iter().all(|host| can_switch_off(&draft.state, *host))
            })
        {
            emptied.push(loads.hosts[from]);
        } else {
            loads.model = before;
        }
    }
    emptied
}

/// An empty host must stay on while it reserves N+1 capacity.
fn can_switch_off(state: &State, host: HostId) -> bool {
    !state.keeps_reserve() || state.failover_reserve.count_on(host) == 0
}

fn empty(
    draft: &mut DraftPlan<'_>,
    loads: &mut ClusterLoads,
    objective: &Objective,
    from: usize,
) -> bool {
    let ClusterLoads { model, hosts, vms } = loads;
    let gain = format!("empties {}", draft.state.host_name(Some(hosts[from])));
    model.hosts[from].accepts_vms = false;
    let mut leaving = model.hosts[from].movable.clone();
    leaving.sort_by(|a, b| model.vms[*b].transfer_gib.total_cmp(&model.vms[*a].transfer_gib));
    let destinations = model.destinations();
    leaving.into_iter().all(|vm| {
        let fits = |to: &usize| {
            let (host, vm) = (&model.hosts[*to], &model.vms[vm]);
            host.site == model.hosts[from].site
                && host.has_room_for(vm)
                && objective.penalty(host, vm.demand) <= 0.0
        };
        let mut fullest = destinations.iter().rev().copied().filter(fits).take(DESTINATIONS_MAX);
        let to =
            fullest.find(|to| draft.add(vms[vm], hosts[*to], MoveReason::Consolidation, &gain));
        to.inspect(|&to| model.relocate(Relocation { vm, to })).is_some()
    })
}

/// The power that the hosts in the consolidation moves of `draft` draw at `loads`, with the hosts
/// `off` switched off. `None` if one of them has no power model.
pub(super) fn watts(
    draft: &DraftPlan<'_>,
    hosts: &[HostId],
    loads: &[HostLoad],
    off: &[HostId],
) -> Option<i64> {
    let moves = draft.moves.iter().filter(|it| it.reason == MoveReason::Consolidation);
    let involved: BTreeSet<HostId> = moves.flat_map(|it| [it.from.id, it.to.id]).collect();
    let on = hosts.iter().zip(loads).filter(|(id, _)| involved.contains(id) && !off.contains(id));
    on.map(|(id, load)| {
        let power = draft.state.host_group_of(draft.state.host(*id)?)?.spec.power?;
        let permille = load.utilization([0.0; 3])[CPU_RECENT] * 1_000.0;
        Some(i64::from(power.watts(permille.round() as u32)))
    })
    .sum()
}
