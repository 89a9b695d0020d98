//! Chooses a group's size from the load of its instances.
//!
//! The size is `ceil(total load / target)`, with a tolerance and stabilisation windows, as in the
//! Kubernetes Horizontal Pod Autoscaler.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_protocol::VmId;
use novacron_protocol::group::{AutoscalePolicy, InstanceHealth, ScalingMetric};
use novacron_protocol::vm::TargetState;

use crate::command::GroupCommand;
use crate::resources::scheduling::group::InstanceGroup;
use crate::resources::vm::Vm;
use crate::state::State;

/// Relative deviation from the target that causes no change.
const TOLERANCE: f64 = 0.1;
/// A value above this multiple of the possible maximum is wrong, not just imprecise.
const PLAUSIBLE_RATIO_MAX: f64 = 1.5;
/// One step at most doubles a group, or adds this many instances if that is more.
const STEP_MIN: u32 = 4;

/// The recent load of one group.
#[derive(Debug, Default)]
pub(super) struct Autoscaler {
    available_since: BTreeMap<VmId, Duration>,
    pending: Option<PendingScaling>,
}

/// A change that every evaluation since `since` has called for.
#[derive(Debug, Clone, Copy)]
struct PendingScaling {
    since: Duration,
    policy: AutoscalePolicy,
    from: u32,
    /// The recommendation that was closest to `from`.
    to: u32,
}

impl Autoscaler {
    pub(super) fn evaluate(
        &mut self,
        now: Duration,
        state: &State,
        group: &InstanceGroup,
        load: &impl Fn(ScalingMetric, &Vm) -> Option<f64>,
    ) -> Option<GroupCommand> {
        let Self { available_since, pending } = std::mem::take(self);
        let (policy, from) = (group.spec.autoscale?, group.desired_size());
        let (mut total, mut measured, mut expected) = (0.0, 0_u32, 0_u32);
        for instance in state.group_instances(group) {
            let vm = instance.vm;
            expected += u32::from(
                instance.host.is_some()
                    && instance.health != InstanceHealth::Terminating
                    && vm.status.target == TargetState::Running,
            );
            if !instance.is_available() {
                continue;
            }
            let since = available_since.get(&vm.meta.id).copied().unwrap_or(now);
            self.available_since.insert(vm.meta.id, since);
            let raw = load(policy.metric, vm).filter(|_| now >= since + seconds(policy.warmup_s));
            if let Some(value) = raw.and_then(|raw| in_target_unit(policy.metric, vm, raw)) {
                (total, measured) = (total + value, measured + 1);
            }
        }
        let to = recommend(&policy, from, total);
        // The measured instances can prove that more are needed, but not that the others are idle.
        if to == from || measured == 0 || (to < from && measured < expected) {
            return None;
        }
        let grows = to > from;
        let continued =
            pending.filter(|it| it.policy == policy && it.from == from && (it.to > from) == grows);
        let (since, to) = continued
            .map_or((now, to), |it| (it.since, if grows { to.min(it.to) } else { to.max(it.to) }));
        self.pending = Some(PendingScaling { since, policy, from, to });
        let window_s = if grows { policy.scale_out_after_s } else { policy.scale_in_after_s };
        (now >= since + seconds(window_s)).then(|| {
            let AutoscalePolicy { metric, target, .. } = policy;
            let (mean, unit) = (total / f64::from(measured), metric.unit());
            let reason = format!("{metric} is at {mean:.0} {unit}; the target is {target} {unit}");
            GroupCommand::Scale {
                group: group.meta.id,
                to,
                reason,
                expected: group.meta.generation,
            }
        })
    }
}

/// Returns the size that suits a `total` load, in the unit of the target.
fn recommend(policy: &AutoscalePolicy, size: u32, total: f64) -> u32 {
    let needed = total / f64::from(policy.target);
    if (needed / f64::from(size) - 1.0).abs() <= TOLERANCE {
        return size;
    }
    (needed.ceil() as u32).min(size + size.max(STEP_MIN)).clamp(policy.min, policy.max)
}

/// Converts a VM's load to [`ScalingMetric::unit`]. Returns `None` if the value is implausible.
fn in_target_unit(metric: ScalingMetric, vm: &Vm, raw: f64) -> Option<f64> {
    let value = match metric {
        ScalingMetric::Cpu => 100.0 * raw / f64::from(vm.spec.cpus.0),
        ScalingMetric::Memory => 100.0 * raw / vm.spec.memory.0 as f64,
        ScalingMetric::NetworkReceive | ScalingMetric::NetworkTransmit => raw * 8.0 / 1e6,
    };
    let max = f64::from(metric.full_scale());
    (0.0..=max * PLAUSIBLE_RATIO_MAX).contains(&value).then(|| value.min(max))
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}
