//! An in-memory hypervisor that tracks domain states and which disks hold guest data.

use std::collections::{BTreeMap, BTreeSet};

use novacron_agent_core::{DomainInfo, DomainState, TaskOutcome, VmTask};
use novacron_protocol::VmId;
use novacron_protocol::vm::{DiskRetention, OneShotKind};

#[derive(Debug, Default)]
pub struct Hypervisor {
    domains: BTreeMap<VmId, DomainState>,
    /// Number of starts of each domain.
    boots: BTreeMap<VmId, u64>,
    /// VMs whose disks on this host hold guest writes.
    written: BTreeSet<VmId>,
    /// VMs that migrated away and whose files have not been removed yet.
    migrated: BTreeSet<VmId>,
    /// The domains that arrived by cold migration and have been paused ever since.
    cold_arrivals: BTreeSet<VmId>,
    erased: Vec<VmId>,
    /// The epoch with which each domain with shared disks was defined.
    epochs: BTreeMap<VmId, u64>,
    /// Domains whose shared disks a later epoch has claimed.
    fenced: BTreeSet<VmId>,
    is_unreachable: bool,
}

impl Hypervisor {
    /// All domains, or `None` while the hypervisor is unreachable.
    pub fn domains(&self) -> Option<Vec<DomainInfo>> {
        let domain = |(id, state): (&VmId, &DomainState)| DomainInfo::new(*id, *state);
        (!self.is_unreachable).then(|| self.domains.iter().map(domain).collect())
    }

    /// Returns the domains that can write. Unlike [`Self::domains`], this also works during a
    /// simulated hypervisor outage.
    pub fn running(&self) -> impl Iterator<Item = VmId> {
        self.domains.keys().copied().filter(|vm| self.is_on(*vm) && !self.fenced.contains(vm))
    }

    /// Returns the epoch of the domain, if its disks are shared.
    pub fn epoch(&self, vm: VmId) -> Option<u64> {
        self.epochs.get(&vm).copied()
    }

    /// Takes the shared disks from a domain older than `epoch`. Returns whether it was writing.
    pub fn fence_before(&mut self, vm: VmId, epoch: u64) -> bool {
        self.epoch(vm).is_some_and(|own| own < epoch) && self.fenced.insert(vm) && self.is_on(vm)
    }

    pub fn has_fenced_guest(&self) -> bool {
        self.fenced.iter().any(|vm| self.is_on(*vm))
    }

    /// Returns the VMs whose disks held guest writes and were deleted since the last call.
    pub fn take_erased(&mut self) -> Vec<VmId> {
        std::mem::take(&mut self.erased)
    }

    pub fn set_unreachable(&mut self, is_unreachable: bool) {
        self.is_unreachable = is_unreachable;
    }

    /// Turns all domains off, as a power failure of the host does.
    pub fn power_off_all(&mut self) {
        self.domains.values_mut().for_each(|state| *state = DomainState::Off);
    }

    /// Returns the number of times that `vm` has been started.
    pub fn boot(&self, vm: VmId) -> u64 {
        self.boots.get(&vm).copied().unwrap_or(0)
    }

    /// Powers a guest off, unless it has restarted since the shutdown was requested. `boot` is the
    /// guest's start count at the time of the request.
    pub fn power_off(&mut self, vm: VmId, boot: u64) {
        if self.boot(vm) == boot
            && let Some(state) = self.domains.get_mut(&vm)
        {
            *state = DomainState::Off;
        }
    }

    pub fn execute(&mut self, vm: VmId, task: &VmTask) -> TaskOutcome {
        if self.is_unreachable {
            return TaskOutcome::Unreachable;
        }
        match task {
            VmTask::Prepare(_) | VmTask::CommitRebuild(_) => TaskOutcome::Done,
            VmTask::Define(desired) => {
                if desired.spec.disks.iter().any(|disk| disk.pool.is_some()) {
                    self.epochs.insert(vm, desired.epoch);
                }
                self.domains.entry(vm).or_insert(DomainState::Off);
                TaskOutcome::Done
            }
            VmTask::Start if self.fenced.contains(&vm) => {
                TaskOutcome::Rejected("another host has taken over".to_owned())
            }
            VmTask::Start => {
                self.written.insert(vm);
                self.migrated.remove(&vm);
                *self.boots.entry(vm).or_default() += 1;
                self.switch(vm, DomainState::On)
            }
            VmTask::Resume | VmTask::Pause | VmTask::Action(..) if !self.is_on(vm) => {
                TaskOutcome::Rejected("the domain is off".to_owned())
            }
            VmTask::Resume | VmTask::Action(OneShotKind::Resume, _) => {
                self.switch(vm, DomainState::On)
            }
            VmTask::Pause => self.switch(vm, DomainState::Paused),
            VmTask::Action(..) => TaskOutcome::Done,
            VmTask::Migrate(_) | VmTask::Confirm(_) | VmTask::MoveDisk(_) => {
                TaskOutcome::Rejected("the VM is not migrating".to_owned())
            }
            VmTask::Shutdown if self.domains.contains_key(&vm) => TaskOutcome::Done,
            VmTask::Shutdown => TaskOutcome::NotFound,
            VmTask::Destroy | VmTask::Save(_) => self.switch(vm, DomainState::Off),
            VmTask::Remove(_) if self.is_on(vm) => {
                TaskOutcome::Rejected("the domain is on".to_owned())
            }
            VmTask::Remove(desired) => {
                if self.written.remove(&vm) && desired.retention != DiskRetention::All {
                    self.erased.push(vm);
                }
                self.domains.remove(&vm);
                self.migrated.remove(&vm);
                self.epochs.remove(&vm);
                self.fenced.remove(&vm);
                TaskOutcome::Done
            }
        }
    }

    /// Moves a guest, which is off only if the migration `is_cold`, to `destination`, where it
    /// arrives paused. Returns whether the transfer succeeded.
    pub(super) fn transfer(&mut self, vm: VmId, is_cold: bool, destination: &mut Self) -> bool {
        if destination.is_unreachable || self.state(vm).is_none() || self.is_on(vm) == is_cold {
            return false;
        }
        self.domains.remove(&vm);
        self.written.remove(&vm);
        self.migrated.insert(vm);
        destination.domains.insert(vm, DomainState::Paused);
        destination.written.insert(vm);
        if is_cold {
            destination.cold_arrivals.insert(vm);
        }
        destination.epochs.extend(self.epochs.remove_entry(&vm));
        true
    }

    pub fn state(&self, vm: VmId) -> Option<DomainState> {
        self.domains.get(&vm).copied()
    }

    pub(super) fn is_cold_arrival(&self, vm: VmId) -> bool {
        self.cold_arrivals.contains(&vm)
    }

    pub fn has_migrated(&self, vm: VmId) -> bool {
        self.migrated.contains(&vm)
    }

    pub fn is_on(&self, vm: VmId) -> bool {
        self.domains.get(&vm).is_some_and(|state| *state != DomainState::Off)
    }

    fn switch(&mut self, vm: VmId, to: DomainState) -> TaskOutcome {
        self.cold_arrivals.remove(&vm);
        match self.domains.get_mut(&vm) {
            Some(state) => {
                *state = to;
                TaskOutcome::Done
            }
            None => TaskOutcome::NotFound,
        }
    }
}
