//! Validates desired sets, and defines the journal in which the agent saves them before acting on
//! them.
//!
//! A desired set lists all VMs assigned to one host, each with its desired state. The control plane
//! always sends the complete set, with a version number called the generation. The agent rejects a
//! set that is older than its current one. Such a set comes from a delayed message or a lagging
//! control-plane member.

use std::cmp::Ordering::{Equal, Greater, Less};
use std::collections::BTreeMap;
use std::sync::Arc;

use bincode::{Decode, Encode};
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::vm::rebuild::RebuildProgress;
use novacron_protocol::vm::{LocalOverride, OneShotAction, OneShotKind};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::{Generation, VmId};

use crate::site::{SiteState, assigned_vm};

/// Result of validating a [`DesiredSet`], the list of VMs that the control plane assigns to this
/// host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acceptance {
    /// The received VM assignments are newer than the current ones. They take effect after the
    /// agent has written them to its journal.
    Accepted,
    /// The received VM assignments are identical to the current ones.
    Unchanged,
}

/// Why the agent rejected a list of VM assignments from the control plane. The agent keeps its
/// current list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DesiredRejection {
    #[error("VM assignments of generation {offered} are older than current generation {current}")]
    Stale { offered: Generation, current: Generation },
    #[error("received two different lists of VM assignments with the same generation {0}")]
    Conflict(Generation),
    #[error("VM assignments of generation {0} are not sorted by id or list an id twice")]
    Unsorted(Generation),
    #[error("the control plane does not know yet that this host has taken over VM {0}")]
    UnawareOfTakeover(VmId),
}

/// The agent state that must survive a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalState {
    pub desired: DesiredSet,
    pub counts: BTreeMap<VmId, VmProgress>,
    /// Final outcome of each VM's last migration from this host.
    pub outcomes: BTreeMap<VmId, MigrationOutcome>,
    /// Active local overrides: power states requested on this host instead of through the control
    /// plane.
    pub overrides: BTreeMap<VmId, LocalOverride>,
    /// The rebuilds that have been ordered, and are no longer pending.
    pub rebuilds: BTreeMap<VmId, RebuildProgress>,
    pub site: Arc<SiteState>,
}

/// Records which requested restarts and one-time actions (such as a reset or snapshot) a VM has
/// already had. The record is saved in the journal, so that the agent does not repeat them after a
/// crash.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct VmProgress {
    /// Number of requested restarts already carried out. A restart is pending while
    /// [`DesiredVm::restarts`] is higher.
    pub restarts: u32,
    /// Sequence number of the last one-time action (such as a reset or snapshot) that was started.
    pub actions_started: u32,
    /// Sequence number of the last one-time action (such as a reset or snapshot) that has finished.
    pub actions_finished: u32,
    /// The revision of the VM's desired state from which its libvirt domain was last defined.
    pub defined: Generation,
}

impl VmProgress {
    /// Returns counters that mark all restarts and one-time actions requested for `vm` as done.
    /// Used for a VM that is new on this host, so that old requests do not run again.
    pub fn settled(vm: &DesiredVm) -> Self {
        let actions = vm.action.as_ref().map_or(0, |action| action.number);
        // A reinstalled host must not confirm a snapshot that it never took. A migration brings only
        // actions that have ended.
        let changes_snapshots = |it: &OneShotAction| {
            matches!(
                it.kind,
                OneShotKind::TakeSnapshot(_)
                    | OneShotKind::Revert(_)
                    | OneShotKind::DeleteSnapshot(_)
            )
        };
        let is_unknown =
            !crate::disks::is_incoming(vm) && vm.action.as_ref().is_some_and(changes_snapshots);
        Self {
            restarts: vm.restarts,
            actions_started: actions,
            actions_finished: actions.saturating_sub(is_unknown.into()),
            defined: Generation(0),
        }
    }
}

/// An update to the [`JournalState`] that must be written atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalUpdate {
    /// The new list of VMs assigned to this host, if it changed. Journal records of VMs outside
    /// this list are deleted.
    pub desired: Option<Arc<DesiredSet>>,
    pub counts: BTreeMap<VmId, VmProgress>,
    pub outcomes: BTreeMap<VmId, MigrationOutcome>,
    pub overrides: BTreeMap<VmId, LocalOverride>,
    pub rebuilds: BTreeMap<VmId, RebuildProgress>,
    /// The new state of the site, if it changed.
    pub site: Option<Arc<SiteState>>,
}

impl JournalState {
    /// Applies `change`. Every journal implementation must behave like this function.
    pub fn apply(&mut self, change: &JournalUpdate) {
        self.counts.extend(&change.counts);
        self.outcomes.extend(change.outcomes.clone());
        self.overrides.extend(&change.overrides);
        self.rebuilds.extend(change.rebuilds.clone());
        if let Some(site) = &change.site {
            self.site = Arc::clone(site);
        }
        if let Some(desired) = &change.desired {
            self.desired = (**desired).clone();
            self.counts.retain(|vm, _| assigned_vm(desired, *vm).is_some());
            self.outcomes.retain(|vm, _| contains_vm(desired, *vm));
        }
        let desired = &self.desired;
        self.overrides.retain(|vm, local_override| override_applies(desired, *vm, local_override));
        self.rebuilds.retain(|vm, progress| is_ordered(desired, *vm, progress));
    }
}

impl JournalUpdate {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Decides whether the VM assignments just received from the control plane (`offered`) replace the
/// agent's `current` ones.
///
/// # Errors
/// If `offered` has a lower generation (version number), has the same generation but different
/// content, or is not sorted by VM id.
pub fn validate_set(
    current: &DesiredSet,
    offered: &DesiredSet,
) -> Result<Acceptance, DesiredRejection> {
    let generation = offered.generation;
    #[cfg(feature = "planted")]
    if novacron_protocol::planted::is_injected(
        novacron_protocol::planted::InjectedBug::AcceptLowerGeneration,
    ) && generation < current.generation
    {
        return Ok(Acceptance::Accepted);
    }
    let is_sorted = offered.vms.is_sorted_by(|a, b| a.id < b.id)
        && offered.standby.is_sorted_by(|a, b| a.id < b.id)
        && offered.replicas.is_sorted_by(|a, b| a.vm < b.vm);
    match generation.cmp(&current.generation) {
        Less => Err(DesiredRejection::Stale { offered: generation, current: current.generation }),
        Equal if offered == current => Ok(Acceptance::Unchanged),
        Equal => Err(DesiredRejection::Conflict(generation)),
        Greater if is_sorted => Ok(Acceptance::Accepted),
        Greater => Err(DesiredRejection::Unsorted(generation)),
    }
}

/// Returns whether `local_override`, a power state requested directly on this host, still applies.
/// It expires when the control plane sends a new revision of the VM's desired state.
pub(crate) fn override_applies(set: &DesiredSet, vm: VmId, local_override: &LocalOverride) -> bool {
    assigned_vm(set, vm).is_some_and(|vm| vm.revision == local_override.revision)
}

/// Returns whether `set` still has the order for the rebuild of `vm` that `progress` is about.
pub(crate) fn is_ordered(set: &DesiredSet, vm: VmId, progress: &RebuildProgress) -> bool {
    assigned_vm(set, vm).and_then(|vm| vm.rebuild.as_ref()).is_some_and(|it| it.id == progress.id)
}

/// Returns whether the sorted `set` contains `vm`.
pub(crate) fn contains_vm(set: &DesiredSet, vm: VmId) -> bool {
    set.vms.binary_search_by_key(&vm, |entry| entry.id).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::testing::desired_vm;

    fn set(generation: u64, vms: &[u128]) -> DesiredSet {
        let vms = vms.iter().map(|id| desired_vm(*id)).collect();
        DesiredSet { generation: Generation(generation), vms, ..DesiredSet::default() }
    }

    #[test]
    fn only_a_higher_generation_replaces_a_desired_set() {
        let current = set(5, &[1, 2]);
        assert_eq!(validate_set(&current, &set(6, &[1])), Ok(Acceptance::Accepted));
        assert_eq!(validate_set(&current, &current), Ok(Acceptance::Unchanged));
        assert_eq!(
            validate_set(&current, &set(4, &[1, 2])),
            Err(DesiredRejection::Stale { offered: Generation(4), current: Generation(5) })
        );
        assert_eq!(
            validate_set(&current, &set(5, &[1])),
            Err(DesiredRejection::Conflict(Generation(5)))
        );
    }

    #[test]
    fn duplicate_or_unsorted_vms_are_rejected() {
        for ids in [&[1, 1][..], &[2, 1]] {
            let rejection = validate_set(&set(1, &[]), &set(2, ids));
            assert_eq!(rejection, Err(DesiredRejection::Unsorted(Generation(2))), "{ids:?}");
        }
    }

    #[test]
    fn new_set_drops_the_records_of_removed_vms() {
        let mut journal = JournalState { desired: set(1, &[1, 2]), ..JournalState::default() };
        let (one, two) = (journal.desired.vms[0].id, journal.desired.vms[1].id);
        let restarted = |restarts| VmProgress { restarts, ..VmProgress::default() };
        let counts = BTreeMap::from([(one, restarted(3)), (two, restarted(4))]);
        let completed = MigrationOutcome::Completed { attempt: 1 };
        let outcomes = BTreeMap::from([(one, completed.clone()), (two, completed.clone())]);
        journal.apply(&JournalUpdate { counts, outcomes, ..JournalUpdate::default() });
        let desired = Some(Arc::new(set(2, &[2])));
        journal.apply(&JournalUpdate { desired, ..JournalUpdate::default() });
        let retained = (journal.counts, journal.outcomes);
        assert_eq!(retained, ([(two, restarted(4))].into(), [(two, completed)].into()));
        assert_eq!(journal.desired.generation, Generation(2));
    }
}
