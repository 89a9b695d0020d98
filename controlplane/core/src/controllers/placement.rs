//! Chooses hosts for the VMs that have none.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use novacron_protocol::scheduling::policy::SchedulingPolicySpec;
use novacron_protocol::vm::{CloudInit, DiskOrigin, VmSpec};
use novacron_protocol::{HostId, Name, VmId};

use crate::command::{Command, VmCommand};
use crate::controllers::locked_keys::LockedKeys;
use crate::forecast::Forecasts;
use crate::resources::host::{Host, HostKey, HostStatus, ResourceUsage};
use crate::resources::vm::{Vm, VmKey};
use crate::scheduler::HostIndex;
use crate::state::State;

/// Maximum number of VMs placed per round, so that a burst of new VMs does not delay the handling
/// of host reports.
const PLACEMENTS_PER_ROUND: usize = 256;
/// A search that finds no host may visit all hosts. This limit on such visits per round keeps VMs
/// that fit nowhere from delaying reports.
const FAILED_VISITS_PER_ROUND: usize = 250_000;
/// Number of refused requests that a round remembers, in order to skip equal ones.
const REFUSALS_REMEMBERED: usize = 32;
/// Interval at which refused VMs are tried again although [`may_unblock`] saw no reason.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The leader's placement controller.
#[derive(Debug, Default)]
pub(super) struct VmPlacer {
    index: HostIndex,
    /// The VMs that fit on no host, and for which nothing has improved since.
    refused: BTreeSet<VmId>,
    retry_at: Duration,
    /// Hosts visited by the failed searches of the latest round.
    failed_visits: usize,
    /// The hosts that were excluded in the last round.
    withheld: BTreeSet<HostId>,
}

impl VmPlacer {
    pub(super) fn set_forecasts(&mut self, forecasts: Forecasts) {
        self.index.set_forecasts(forecasts);
    }

    /// Places VMs by descending priority, then oldest first, but not on the `withheld` hosts.
    /// Reserves their capacity in `plan`, a scratch copy of the cluster state.
    pub(super) fn placements(
        &mut self,
        now: Duration,
        plan: &mut State,
        locked_keys: &LockedKeys,
        withheld: &BTreeSet<HostId>,
    ) -> Vec<Command> {
        if self.refused.is_empty()
            || *withheld != self.withheld
            || may_unblock(self.index.state(), plan, &self.refused)
        {
            self.retry_at = now;
            self.withheld.clone_from(withheld);
        }
        // After a round that was cut short, the VMs that it did not reach come before any retry.
        let was_cut_short = std::mem::take(&mut self.failed_visits) >= FAILED_VISITS_PER_ROUND;
        if now >= self.retry_at && !was_cut_short {
            self.refused.clear();
            self.retry_at = now + RETRY_INTERVAL;
        }
        self.index.sync(plan);
        let unplaced = plan.resources.vms.ids_with_key(&VmKey::Unplaced);
        let mut waiting: Vec<&Vm> = unplaced
            .iter()
            .filter(|id| !self.refused.contains(id))
            .filter_map(|id| plan.vm(*id))
            // A VM that needs a locked key would block all changes to its new host.
            .filter(|vm| !locked_keys.are_needed_by(&vm.spec))
            .collect();
        waiting.sort_by_key(|vm| Reverse(vm.spec.priority));
        let mut refusals = VecDeque::new();
        let placed = waiting.into_iter().filter_map(|vm| self.place(vm, &mut refusals));
        let commands: Vec<Command> = placed.take(PLACEMENTS_PER_ROUND).collect();
        if !commands.is_empty() {
            // Only a spread rule can be met by placing other VMs.
            let has_no_spread = |vm: &Vm| vm.spec.placement.spread.is_empty();
            self.refused.retain(|id| plan.vm(*id).is_some_and(has_no_spread));
            plan.clone_from(self.index.state());
        }
        commands
    }

    fn place(&mut self, vm: &Vm, refusals: &mut VecDeque<PlacementRequest>) -> Option<Command> {
        if self.failed_visits >= FAILED_VISITS_PER_ROUND {
            return None;
        }
        let is_repeated = !refusals.is_empty()
            && PlacementRequest::of(self.index.state(), vm)
                .is_some_and(|it| refusals.contains(&it));
        if !is_repeated {
            if let Some(host) = self.index.choose(vm, &self.withheld) {
                self.index.assume_placed(vm.meta.id, host);
                return Some(VmCommand::Place { vm: vm.meta.id, host }.into());
            }
            self.failed_visits += self.index.state().resources.hosts.len();
            if let Some(request) = PlacementRequest::of(self.index.state(), vm) {
                refusals.push_front(request);
                refusals.truncate(REFUSALS_REMEMBERED);
            }
        }
        self.refused.insert(vm.meta.id);
        None
    }
}

/// What a VM asks of a host. If one VM fits nowhere, neither does another with an equal request.
#[derive(Debug, PartialEq, Eq)]
struct PlacementRequest {
    usage: ResourceUsage,
    project: Name,
    spec: VmSpec,
}

impl PlacementRequest {
    /// Returns `None` if the history of `vm` also determines where it can go.
    fn of(state: &State, vm: &Vm) -> Option<Self> {
        let has_history = state.may_run_already(vm)
            || vm.status.origin != DiskOrigin::Image
            || vm.status.former_site.is_some()
            || vm.status.replicas.iter().next().is_some()
            || state.hosts_with(&HostKey::Leftover(vm.meta.id)).next().is_some();
        (!has_history).then(|| Self {
            usage: vm.usage(),
            project: vm.meta.project.clone(),
            spec: VmSpec { cloud_init: CloudInit::default(), ..vm.spec.clone() },
        })
    }
}

/// Whether one of the `refused` VMs may fit in the state `new`, although it did not in `old`.
fn may_unblock(old: &State, new: &State, refused: &BTreeSet<VmId>) -> bool {
    let mut hosts = new.resources.hosts.changes_since(&old.resources.hosts);
    let mut vms = new.resources.vms.changes_since(&old.resources.vms);
    new.store::<SchedulingPolicySpec>().changes_since(old.store()).next().is_some()
        || hosts.any(|it| it.old.zip(it.new).is_none_or(|(old, new)| !offers_the_same(old, new)))
        || vms.any(|change| match (change.old, change.new) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some(old), Some(new)) => refused.contains(&change.id) || !occupies_the_same(old, new),
        })
}

fn offers_the_same(old: &Host, new: &Host) -> bool {
    let HostStatus { generation, accepted, .. } = new.status;
    old.spec == new.spec && HostStatus { generation, accepted, ..old.status.clone() } == new.status
}

fn occupies_the_same(old: &Vm, new: &Vm) -> bool {
    old.spec == new.spec
        && (old.status.host, old.status.target) == (new.status.host, new.status.target)
        && old.status.migration == new.status.migration
        && old.status.dedicated == new.status.dedicated
}
