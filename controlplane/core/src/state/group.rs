//! Decides which instances a group must create and remove next.
//!
//! The plan is computed again when a command is applied. A repeated or outdated command therefore
//! cannot take a group beyond its limits.

use std::collections::BTreeMap;

use novacron_protocol::group::InstanceHealth;
use novacron_protocol::host::Connectivity;
use novacron_protocol::scheduling::rules::FailureDomain;
use novacron_protocol::vm::{TargetState, VmStatus};
use novacron_protocol::{ObjectId, VmId};

use super::State;
use crate::resources::host::Host;
use crate::resources::scheduling::group::InstanceGroup;
use crate::resources::vm::{Vm, VmKey};

/// Most instances that one Raft log entry creates, and most that it stops.
const BATCH_MAX: usize = 32;

/// A VM of an instance group.
#[derive(Debug, Clone, Copy)]
pub struct GroupInstance<'a> {
    pub vm: &'a Vm,
    pub host: Option<&'a Host>,
    pub status: VmStatus,
    pub health: InstanceHealth,
    /// Whether requests wait for the VM, such as an earlier deletion by its group.
    has_queue: bool,
    /// Position in the order of creation.
    pub number: u64,
    /// Whether the VM was created from the group's current template.
    pub is_updated: bool,
}

impl GroupInstance<'_> {
    /// Whether the instance is healthy, runs and will keep running.
    pub fn is_available(&self) -> bool {
        self.health == InstanceHealth::Healthy
            && self.status == VmStatus::Running
            && self.vm.status.target == TargetState::Running
    }

    /// Whether the instance needs no replacement, and so counts towards the group's size.
    fn is_current(&self) -> bool {
        matches!(self.health, InstanceHealth::Starting | InstanceHealth::Healthy)
            && (self.is_updated || self.vm.spec.delete_protection)
    }

    /// A VM on a disconnected host may be in use, so it stays until its health is known again.
    fn is_removable(&self) -> bool {
        !self.vm.spec.delete_protection
            && self.status != VmStatus::Unknown
            && self.health != InstanceHealth::Unreachable
    }

    /// Whether only the record is left: the VM is deleted, and its host is confirmed to be off.
    fn is_gone(&self) -> bool {
        self.vm.status.target == TargetState::Absent
            && self.host.is_some_and(|host| host.status.connectivity == Connectivity::Down)
    }

    /// Whether the instance was asked to shut down, and no longer has to be waited for.
    fn has_terminated(&self) -> bool {
        let is_up = matches!(self.status, VmStatus::Running | VmStatus::Stopping);
        let must_wait = self.has_queue
            || matches!(self.status, VmStatus::Unknown | VmStatus::Deleting)
            || (is_up && self.vm.status.target == TargetState::Stopped);
        self.health == InstanceHealth::Terminating && !must_wait
    }
}

/// The next changes to a group's instances.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct GroupPlan {
    pub(crate) create: usize,
    pub(crate) stop: Vec<VmId>,
    pub(crate) delete: Vec<VmId>,
}

impl State {
    /// Returns the VMs of a group, including those that are being deleted.
    pub fn instances(&self, group: ObjectId) -> impl Iterator<Item = &Vm> {
        self.resources.vms.with_key(&VmKey::Group(group))
    }

    /// Returns the VMs of `group` with their condition, oldest first.
    pub fn group_instances(&self, group: &InstanceGroup) -> Vec<GroupInstance<'_>> {
        let all = self.instances(group.meta.id).filter_map(|vm| {
            let (membership, host) = (vm.status.group.as_deref()?, self.host_of(vm));
            let is_deleted = vm.status.target == TargetState::Absent;
            // Until its host has resynced, a restored record can lack a protection or a disk.
            let status = match host.is_some_and(|it| it.is_connected() && !it.is_reconciled()) {
                true => VmStatus::Unknown,
                false => vm.display_status(&vm.observed(host)),
            };
            Some(GroupInstance {
                vm,
                has_queue: self.queued_for(vm.meta.id).next().is_some(),
                host,
                status,
                health: if is_deleted { InstanceHealth::Terminating } else { membership.health },
                number: membership.number,
                is_updated: membership.revision == group.status.revision,
            })
        });
        let mut all: Vec<_> = all.collect();
        all.sort_by_key(|instance| instance.number);
        all
    }
}

impl GroupPlan {
    /// Plans one step for `group`, which has `instances`.
    pub(crate) fn new(group: &InstanceGroup, instances: &[GroupInstance<'_>]) -> Self {
        let size = group.desired_size() as usize;
        let existing = instances.iter().filter(|it| !it.is_gone()).count();
        let room = (size + group.spec.update.max_surge as usize).saturating_sub(existing);
        let missing = size.saturating_sub(instances.iter().filter(|it| it.is_current()).count());

        let mut active = instances.to_vec();
        active.retain(|it| it.health != InstanceHealth::Terminating);
        let mut stop = Vec::new();
        while stop.len() < BATCH_MAX
            && let Some(id) = next_to_stop(group, &active)
        {
            active.retain(|it| it.vm.meta.id != id);
            stop.push(id);
        }
        let delete = instances.iter().filter(|it| it.has_terminated()).map(|it| it.vm.meta.id);
        Self { create: missing.min(room).min(BATCH_MAX), stop, delete: delete.collect() }
    }
}

/// Chooses an instance that the group can do without: preferably one that is unavailable, then
/// outdated, then in the fullest failure domain, then the newest.
fn next_to_stop(group: &InstanceGroup, active: &[GroupInstance<'_>]) -> Option<VmId> {
    let size = group.desired_size() as usize;
    let max_unavailable = group.spec.update.max_unavailable as usize;
    let current = active.iter().filter(|it| it.is_current());
    let starting = current.clone().filter(|it| it.health == InstanceHealth::Starting).count();
    let (current, available) =
        (current.count(), active.iter().filter(|it| it.is_available()).count());
    let may_stop = |it: &GroupInstance<'_>| match (it.is_current(), it.is_available()) {
        (true, true) => current > size && available > size,
        (true, false) => current > size,
        (false, true) => available + max_unavailable > size,
        // If all instances fail, the cause is probably elsewhere. Remove more of them only as
        // their replacements become healthy.
        (false, false) => active.len() - starting + max_unavailable.max(1) > size,
    };
    let topology = group.spec.spread.map_or(FailureDomain::Host, |spread| spread.topology);
    let domain = |it: &GroupInstance<'_>| it.host.and_then(|host| host.domain(topology));
    let mut counts = BTreeMap::new();
    for instance in active {
        *counts.entry(domain(instance)).or_insert(0_usize) += 1;
    }
    let chosen = active.iter().filter(|it| it.is_removable() && may_stop(it)).max_by_key(|it| {
        // Among failing instances, the replacements go first and the originals stay.
        let neighbours = if it.is_available() { counts[&domain(it)] } else { 0 };
        (!it.is_available(), !it.is_current(), it.host.is_none(), neighbours, it.number)
    });
    chosen.map(|it| it.vm.meta.id)
}
