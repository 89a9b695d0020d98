//! A plan under construction. Every move passes the scheduler's filters in the state that the
//! earlier moves leave.

use novacron_protocol::api::host::HostRef;
use novacron_protocol::api::vm::VmRef;
use novacron_protocol::migration::MigrationProgress;
use novacron_protocol::scheduling::rebalance::{MoveCost, MoveReason, PLAN_MOVES_MAX, PlannedMove};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{Bitrate, ByteCount, HostId, Millis, Timestamp, VmId};

use super::execution::is_movable;
use crate::forecast::Forecasts;
use crate::resources::host::Host;
use crate::resources::scheduling::rebalance::MoveBudget;
use crate::resources::vm::Vm;
use crate::scheduler::filter::{can_restart, reasons_against_move_with};
use crate::scheduler::reserve;
use crate::scheduler::rules::{RuleSet, soft_taints};
use crate::state::State;

/// For this many cooldowns, a VM does not return to the host that it last left.
const RETURN_COOLDOWNS: u64 = 24;
/// The dirty rate assumed for each busy CPU. Agents measure the real one only for a migration.
const DIRTY_RATE_PER_CPU: Bitrate = Bitrate::mbit(32);

/// What the planner knows besides the cluster state.
#[derive(Clone, Copy)]
pub struct PlanInputs<'a> {
    pub at: Timestamp,
    pub forecasts: &'a Forecasts,
    /// The predicted bandwidth of a host's link, if there is a prediction.
    pub bandwidth: &'a dyn Fn(HostId) -> Option<Bitrate>,
}

impl std::fmt::Debug for PlanInputs<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PlanInputs").field("at", &self.at).finish_non_exhaustive()
    }
}

pub(super) struct DraftPlan<'a> {
    pub inputs: PlanInputs<'a>,
    /// The state after `moves`.
    pub state: State,
    pub budget: MoveBudget,
    pub moves: Vec<PlannedMove>,
}

impl<'a> DraftPlan<'a> {
    pub(super) fn new(state: &State, inputs: PlanInputs<'a>) -> Self {
        let mut budget = state.rebalancer.budget(inputs.at);
        budget.moves = budget.moves.min(PLAN_MOVES_MAX as u32);
        Self { inputs, state: state.clone(), budget, moves: Vec::new() }
    }

    /// Keeps the moves that `add` makes only if it returns `true`.
    pub(super) fn all_or_none(&mut self, add: impl FnOnce(&mut Self) -> bool) -> bool {
        let (state, budget, len) = (self.state.clone(), self.budget, self.moves.len());
        let is_complete = add(self);
        if !is_complete {
            (self.state, self.budget) = (state, budget);
            self.moves.truncate(len);
        }
        is_complete
    }

    /// Adds a move, and returns `true`, if all constraints and budgets allow it.
    pub(super) fn add(&mut self, id: VmId, to: HostId, reason: MoveReason, gain: &str) -> bool {
        let Some(planned) = self.check(id, to, reason, gain) else { return false };
        let Some(budget) = self.budget.after(planned.cost.bytes) else { return false };
        let usage = self.state.vm(id).map(Vm::usage).unwrap_or_default();
        self.state.release(planned.from.id, &usage);
        self.state.assume_placed(id, to);
        reserve::assume_moved(&mut self.state, id, to, can_restart);
        // The cooldown keeps the plan from moving the VM twice.
        let (index, at) = (self.state.applied, self.inputs.at);
        self.state.resources.vms.modify(id, index, |_, status| status.migrated_at = Some(at));
        self.budget = budget;
        self.moves.push(planned);
        true
    }

    /// Whether [`Self::add`] would add this move.
    pub(super) fn allows(&self, id: VmId, to: HostId, reason: MoveReason) -> bool {
        self.check(id, to, reason, "").is_some_and(|it| self.budget.after(it.cost.bytes).is_some())
    }

    fn check(&self, id: VmId, to: HostId, reason: MoveReason, gain: &str) -> Option<PlannedMove> {
        let (state, settings) = (&self.state, &self.state.rebalancer.settings);
        let vm = state.vm(id).filter(|vm| is_movable(state, vm, self.inputs.at))?;
        let (from, to) = (state.host_of(vm)?, state.host(to)?);
        if !settings.across_sites && from.site() != to.site() {
            return None;
        }
        let rules = RuleSet::new(state, vm);
        let return_delay = Millis(settings.cooldown.0 * RETURN_COOLDOWNS);
        let returns_early = vm.status.former_hosts.last() == Some(&to.meta.id)
            && vm.status.migrated_at.is_some_and(|last| self.inputs.at < last + return_delay);
        // A move to the host of the VM's replica would drop the replica.
        let has_drawback = returns_early
            || vm.status.replicas.on(to.meta.id).is_some()
            || rules.preference(to) < rules.preference(from)
            || soft_taints(vm, to) > soft_taints(vm, from);
        if (has_drawback && reason != MoveReason::BrokenRule)
            || !reasons_against_move_with(state, vm, to, &rules).is_empty()
            || state.vms_on(from.meta.id).any(|clone| clone.source() == Some(id))
        {
            return None;
        }
        Some(PlannedMove {
            cost: self.cost(vm, from, to).filter(|it| it.duration <= settings.duration_max)?,
            vm: VmRef { id, name: vm.meta.name.clone() },
            project: vm.meta.project.clone(),
            from: host_ref(from),
            to: host_ref(to),
            reason,
            gain: gain.to_owned(),
        })
    }

    /// Estimates a migration. Returns `None` if it would not converge.
    fn cost(&self, vm: &Vm, from: &Host, to: &Host) -> Option<MoveCost> {
        let assumed = self.state.rebalancer.settings.bandwidth;
        // Predictions are for the links to the control plane, which traffic in a site avoids.
        let is_local = from.site().is_some() && from.site() == to.site();
        let links = [from, to].into_iter().filter_map(|it| (self.inputs.bandwidth)(it.meta.id));
        let predicted = links.min().filter(|predicted| !is_local || *predicted > assumed);
        let bandwidth = predicted.unwrap_or(assumed);
        let forecast = self.inputs.forecasts.vm(vm.meta.id);
        let cpu_milli = forecast.map_or(vm.spec.cpus.0 * 1_000, |it| it.recent.cpu_milli);
        let (memory, disk) = transfer_sizes(vm);
        let progress = MigrationProgress {
            disk_left: disk,
            memory_total: memory,
            memory_left: memory,
            bandwidth,
            dirty_rate: Bitrate(DIRTY_RATE_PER_CPU.0 * u64::from(cpu_milli) / 1_000),
            ..MigrationProgress::default()
        };
        progress.forecast().map(|estimate| MoveCost {
            bytes: memory + disk,
            duration: estimate.left,
            downtime: estimate.downtime,
            bandwidth,
            is_predicted: predicted.is_some(),
        })
    }
}

/// Upper bounds of the memory and the disk data that a migration of `vm` copies.
pub(super) fn transfer_sizes(vm: &Vm) -> (ByteCount, ByteCount) {
    let is_off = vm.status.target == TargetState::Stopped;
    let disk = vm.root_disk() + vm.spec.disks.iter().map(|disk| disk.size).sum();
    (if is_off { ByteCount::ZERO } else { vm.spec.memory }, disk)
}

pub(super) fn host_ref(host: &Host) -> HostRef {
    HostRef { id: host.meta.id, name: host.meta.name.clone() }
}
