//! A plan under construction. Every move passes the scheduler's filters in the state that the
//! earlier moves leave.

use std::collections::BTreeMap;

use novacron_protocol::migration::MigrationProgress;
use novacron_protocol::scheduling::rebalance::{MoveCost, MoveReason, PLAN_MOVES_MAX, PlannedMove};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{Bitrate, ByteCount, HostId, HostRef, Millis, Timestamp, VmId, VmRef};

use crate::constraints::filter::{FilterReason, can_restart, reasons_against_destination};
use crate::constraints::rebalance::is_movable;
use crate::constraints::reserve;
use crate::constraints::rules::{RuleSet, soft_taints};
use crate::forecast::Forecasts;
use crate::resources::host::Host;
use crate::resources::scheduling::rebalance::MoveBudget;
use crate::resources::vm::Vm;
use crate::state::State;

/// For this many cooldowns, a VM does not return to the host that it last left.
const RETURN_COOLDOWNS: u64 = 24;
/// The dirty rate assumed for each busy CPU. Agents measure the real one only for a migration.
const DIRTY_RATE_PER_CPU: Bitrate = Bitrate::mbit(32);

/// The inputs of the planner other than the cluster state.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("PlanInputs {{ at: {at:?}, .. }}")]
pub struct PlanInputs<'a> {
    pub at: Timestamp,
    pub forecasts: &'a Forecasts,
    /// The predicted bandwidth of a host's link, if there is a prediction.
    pub bandwidth: &'a dyn Fn(HostId) -> Option<Bitrate>,
}

/// Why a plan cannot include a move.
#[derive(Debug, thiserror::Error)]
enum MoveRefusal {
    #[error("the host is in another site")]
    OtherSite,
    #[error("the VM is busy or in its cooldown")]
    Busy,
    #[error("{0}")]
    Filter(Box<FilterReason>),
    #[error("the VM left that host recently")]
    Return,
    #[error("the move would drop the VM's replica on that host")]
    Replica,
    #[error("the host suits the VM's soft rules less")]
    SoftRule,
    #[error("the migration would take longer than {limit} at {bandwidth}")]
    TooSlow { limit: Millis, bandwidth: Bitrate },
    #[error("the hourly budget is too small")]
    Budget,
}

pub(super) struct DraftPlan<'a> {
    pub inputs: PlanInputs<'a>,
    /// The state after `moves`.
    pub state: State,
    pub budget: MoveBudget,
    pub moves: Vec<PlannedMove>,
    /// For each host, why the first move away from it that was tried is not allowed.
    pub refusals: BTreeMap<HostId, String>,
}

impl<'a> DraftPlan<'a> {
    pub(super) fn new(state: &State, inputs: PlanInputs<'a>) -> Self {
        let mut budget = state.rebalancer.budget(inputs.at);
        budget.moves = budget.moves.min(PLAN_MOVES_MAX as u32);
        Self { inputs, state: state.clone(), budget, moves: Vec::new(), refusals: BTreeMap::new() }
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
        let Some((vm, from, host)) = resolve(&self.state, id, to) else { return false };
        let (cost, budget) = match self.check(vm, from, host, reason) {
            Ok(checked) => checked,
            Err(cause) => {
                let refusal = || format!("{vm} cannot move to {host}: {cause}");
                self.refusals.entry(from.meta.id).or_insert_with(refusal);
                return false;
            }
        };
        let planned = PlannedMove {
            vm: VmRef { id, name: vm.meta.name.clone() },
            project: vm.meta.project.clone(),
            from: host_ref(from),
            to: host_ref(host),
            reason,
            gain: gain.to_owned(),
            cost,
        };
        let usage = vm.usage();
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
        resolve(&self.state, id, to)
            .is_some_and(|(vm, from, to)| self.check(vm, from, to, reason).is_ok())
    }

    /// Returns the cost of a move, and the budget that it leaves.
    fn check(
        &self,
        vm: &Vm,
        from: &Host,
        to: &Host,
        reason: MoveReason,
    ) -> Result<(MoveCost, MoveBudget), MoveRefusal> {
        let (state, settings) = (&self.state, &self.state.rebalancer.settings);
        if !settings.across_sites && from.site_name() != to.site_name() {
            return Err(MoveRefusal::OtherSite);
        }
        if !is_movable(state, vm, self.inputs.at) {
            return Err(MoveRefusal::Busy);
        }
        let rules = RuleSet::new(state, vm);
        if let Some(cause) = reasons_against_destination(state, vm, to, &rules).into_iter().next() {
            return Err(MoveRefusal::Filter(Box::new(cause)));
        }
        if reason != MoveReason::BrokenRule {
            let return_delay = Millis(settings.cooldown.0 * RETURN_COOLDOWNS);
            if vm.status.former_hosts.last() == Some(&to.meta.id)
                && vm.status.migrated_at.is_some_and(|last| self.inputs.at < last + return_delay)
            {
                return Err(MoveRefusal::Return);
            }
            if vm.status.replicas.on(to.meta.id).is_some() {
                return Err(MoveRefusal::Replica);
            }
            if rules.preference(to) < rules.preference(from)
                || soft_taints(vm, to) > soft_taints(vm, from)
            {
                return Err(MoveRefusal::SoftRule);
            }
        }
        let cost = self.cost(vm, from, to)?;
        Ok((cost, self.budget.after(cost.bytes).ok_or(MoveRefusal::Budget)?))
    }

    /// Estimates a migration, which must converge within the longest allowed duration.
    fn cost(&self, vm: &Vm, from: &Host, to: &Host) -> Result<MoveCost, MoveRefusal> {
        let assumed = self.state.rebalancer.settings.bandwidth;
        // Predictions are for the links to the control plane, which traffic in a site avoids.
        let is_local = from.site() == to.site();
        let links = [from, to].into_iter().filter_map(|it| (self.inputs.bandwidth)(it.meta.id));
        let predicted = links.min().filter(|predicted| !is_local || *predicted > assumed);
        let bandwidth = predicted.unwrap_or(assumed);
        let forecast = self.inputs.forecasts.vm(vm.meta.id);
        let cpu_milli = forecast.map_or(vm.spec.cpus.0 * 1_000, |it| it.recent.cpu_milli);
        let (memory, disk) = transfer_sizes(&self.state, vm);
        let progress = MigrationProgress {
            disk_left: disk,
            memory_total: memory,
            memory_left: memory,
            bandwidth,
            dirty_rate: Bitrate(DIRTY_RATE_PER_CPU.0 * u64::from(cpu_milli) / 1_000),
            ..MigrationProgress::default()
        };
        let limit = self.state.rebalancer.settings.duration_max;
        let estimate = progress.forecast().filter(|it| it.left <= limit);
        let estimate = estimate.ok_or(MoveRefusal::TooSlow { limit, bandwidth })?;
        Ok(MoveCost {
            bytes: memory + disk,
            duration: estimate.left,
            downtime: estimate.downtime,
            bandwidth,
            is_predicted: predicted.is_some(),
        })
    }
}

/// Looks up the VM, the source and the destination of a move.
fn resolve(state: &State, id: VmId, to: HostId) -> Option<(&Vm, &Host, &Host)> {
    let vm = state.vm(id)?;
    Some((vm, state.host_of(vm)?, state.host(to)?))
}

/// Upper bounds of the memory and the disk data that a migration of `vm` copies.
pub(super) fn transfer_sizes(state: &State, vm: &Vm) -> (ByteCount, ByteCount) {
    let is_off = vm.status.target == TargetState::Stopped;
    let disk = state.local_disk_size(vm);
    (if is_off { ByteCount::ZERO } else { vm.spec.memory }, disk)
}

pub(super) fn host_ref(host: &Host) -> HostRef {
    HostRef { id: host.meta.id, name: host.meta.name.clone() }
}
