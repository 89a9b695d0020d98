//! Keeps instance groups at their size, checks the health of their instances and scales them.
//!
//! Timers are not replicated. A new leader starts them again, which delays a replacement or a
//! change of size but never causes one.

mod autoscale;
mod health;

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_protocol::group::{InstanceGroupSpec, ScalingMetric};
use novacron_protocol::{HostId, Name, ObjectId, VmId};

use self::autoscale::Autoscaler;
use self::health::HealthTracker;
use crate::command::{Command, GroupCommand};
use crate::resources::scheduling::group::InstanceGroup;
use crate::resources::vm::Vm;
use crate::state::State;
use crate::state::group::{GroupInstance, GroupPlan};

pub use self::health::ProbeResult;

/// Time until a group tries a step again that failed, for example at a quota.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// A health check command to run in a guest. Pass its result to [`GroupController::handle_probe`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthProbe {
    pub group: ObjectId,
    pub project: Name,
    pub vm: VmId,
    pub host: HostId,
    /// The program and its arguments.
    pub command: Vec<String>,
}

/// The controller of all instance groups for one Raft term. Times are monotonic.
#[derive(Debug, Default)]
pub struct GroupController {
    groups: BTreeMap<ObjectId, GroupTracker>,
    /// The state of the previous pass.
    seen: State,
    probes: Vec<HealthProbe>,
}

#[derive(Debug, Default)]
struct GroupTracker {
    instances: BTreeMap<VmId, HealthTracker>,
    autoscaler: Autoscaler,
    /// The plan that was last proposed, and when.
    attempt: (GroupPlan, Duration),
    /// Whether the group needs no attention until it, an instance or a host changes.
    is_idle: bool,
}

impl GroupController {
    /// Returns the commands that bring each group closer to its spec. Call it about once a second.
    pub fn reconcile(&mut self, now: Duration, state: &State) -> Vec<Command> {
        let groups = state.store::<InstanceGroupSpec>();
        if groups.is_empty() {
            *self = Self::default();
            return Vec::new();
        }
        self.groups.retain(|id, _| groups.get(*id).is_some());
        self.wake_changed(state);
        let mut commands = Vec::new();
        for group in groups.iter() {
            let tracker = self.groups.entry(group.meta.id).or_default();
            if !tracker.is_idle {
                commands.extend(tracker.reconcile(now, state, group, &mut self.probes));
            }
        }
        commands.into_iter().map(Command::Group).collect()
    }

    /// Takes the probes that [`Self::reconcile`] found due. An instance has one at a time.
    pub fn take_probes(&mut self) -> Vec<HealthProbe> {
        std::mem::take(&mut self.probes)
    }

    /// Records the result of a probe.
    pub fn handle_probe(&mut self, now: Duration, probe: &HealthProbe, result: ProbeResult) {
        let group = self.groups.get_mut(&probe.group);
        if let Some(instance) = group.and_then(|group| group.instances.get_mut(&probe.vm)) {
            instance.handle_probe(now, result);
        }
    }

    /// Returns the changes of size that the load calls for. Call it every few seconds, also when
    /// metrics are missing.
    ///
    /// `load` gives a VM's recent mean: CPUs in use, bytes of memory in use, or bytes per second.
    pub fn autoscale(
        &mut self,
        now: Duration,
        state: &State,
        load: impl Fn(ScalingMetric, &Vm) -> Option<f64>,
    ) -> Vec<Command> {
        let groups = state.store::<InstanceGroupSpec>().iter();
        let commands = groups.filter_map(|group| {
            let tracker = self.groups.entry(group.meta.id).or_default();
            tracker.autoscaler.evaluate(now, state, group, &load)
        });
        commands.map(Command::Group).collect()
    }

    fn wake_changed(&mut self, state: &State) {
        let seen = std::mem::replace(&mut self.seen, state.clone());
        let (old, new) = (&seen.resources, &state.resources);
        let hosts = new.hosts.changes_since(&old.hosts).filter(|change| {
            let [old, new] = [change.old, change.new].map(|it| Some(it?.status.connectivity));
            old != new
        });
        let vms = new.vms.changes_since(&old.vms).filter_map(|change| change.old.or(change.new));
        let vms = vms.chain(hosts.flat_map(|change| state.vms_on(change.id)));
        let edited = new.instance_groups.changes_since(&old.instance_groups).map(|it| it.id);
        for id in vms.filter_map(|vm| Some(vm.status.group.as_ref()?.group)).chain(edited) {
            self.groups.entry(id).and_modify(|tracker| tracker.is_idle = false);
        }
    }
}

impl GroupTracker {
    fn reconcile(
        &mut self,
        now: Duration,
        state: &State,
        group: &InstanceGroup,
        probes: &mut Vec<HealthProbe>,
    ) -> Vec<GroupCommand> {
        let (instances, command) = (state.group_instances(group), &group.spec.health.command);
        self.instances.retain(|id, _| state.vm(*id).is_some());
        let mut commands = Vec::new();
        for instance in &instances {
            let vm = instance.vm.meta.id;
            let tracker = self.instances.entry(vm).or_default();
            commands.extend(tracker.evaluate(now, group, instance));
            if let Some(host) = instance.vm.status.host
                && !command.is_empty()
                && tracker.start_probe(now, instance)
            {
                probes.push(HealthProbe {
                    group: group.meta.id,
                    project: group.meta.project.clone(),
                    vm,
                    host,
                    command: command.clone(),
                });
            }
        }
        let (plan, is_blocked) =
            (GroupPlan::new(group, &instances), group.status.problem.is_some());
        let has_work = is_blocked || plan != GroupPlan::default();
        let waits = is_blocked && plan == self.attempt.0 && now < self.attempt.1 + RETRY_INTERVAL;
        if has_work && !waits {
            self.attempt = (plan, now);
            commands.push(GroupCommand::Reconcile { group: group.meta.id });
        }
        self.is_idle =
            !has_work && command.is_empty() && instances.iter().all(GroupInstance::is_available);
        commands
    }
}
