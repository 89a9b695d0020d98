//! Handles stray domains: those of cluster VMs that the desired set does not assign to this host.
//!
//! | The host is the VM's standby host | Evidence | Result |
//! |---|---|---|
//! | yes | The VM's files have a later epoch | The takeover is recorded again |
//! | yes | The guest runs | It is forced off, and its disks are kept in the trash |
//! | no | The guest runs, and this host has owned it | An event; the guest may be the only copy |

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::wire::site::SiteEventKind;
use novacron_protocol::{Generation, VmId};

use super::{HostReconciler, takeover};
use crate::desired::contains_vm;
use crate::site::assigned_vm;
use crate::vm::transition::VmPhase;
use crate::vm::{DomainInfo, DomainState};

/// What a host knows of the domains that have no reconciler.
#[derive(Debug, Default)]
pub(super) struct StrayDomains {
    /// The epochs in the files of VMs that have not been assigned since the agent started.
    epochs: BTreeMap<VmId, u64>,
    /// The domains without a reconciler, as of the last poll.
    seen: BTreeMap<VmId, DomainState>,
    /// The guests that were left running, and have had their event.
    reported: BTreeSet<VmId>,
    /// Polls up to this sequence number may list the domain of a VM that has been removed since.
    pub(super) last_stale_poll: u64,
    /// The orders to set copies aside, until they are carried out.
    pub(super) removals: BTreeMap<VmId, DesiredVm>,
}

impl StrayDomains {
    /// Adds the removals to `set`, and drops those of VMs that it lists itself.
    pub(super) fn add_removals(&mut self, set: &mut DesiredSet) {
        self.removals.retain(|vm, _| !contains_vm(set, *vm));
        set.vms.extend(self.removals.values().cloned());
        set.vms.sort_unstable_by_key(|vm| vm.id);
    }

    /// Forgets `vm`, which has got a reconciler.
    pub(super) fn forget(&mut self, vm: VmId) {
        self.epochs.remove(&vm);
        self.seen.remove(&vm);
    }
}

impl HostReconciler {
    /// Handles the VMs whose files, at the agent's start, date from a time when this host owned
    /// them. Each comes with the epoch in which the host last defined it.
    pub fn handle_resident_epochs(&mut self, mut epochs: BTreeMap<VmId, u64>) {
        for (vm, entry) in &mut self.vms {
            // A migration destination clears such files before it accepts the VM.
            if epochs.remove(vm).is_some() {
                entry.reconciler.set_may_have_arrived(false);
            }
        }
        self.strays.epochs = epochs;
    }

    /// Notes those of the polled `domains` that have no reconciler.
    pub(super) fn note_strays(&mut self, domains: &[DomainInfo]) {
        if self.strays.last_stale_poll < self.poller.newest() {
            let others = domains.iter().filter(|domain| !self.vms.contains_key(&domain.id));
            self.strays.seen = others.map(|domain| (domain.id, domain.state)).collect();
        }
    }

    /// Acts on the stray domains, unless the desired set is missing or may be about to change.
    pub(super) fn review_strays(&mut self) {
        if self.generation() == Generation(0)
            || self.incoming.is_some()
            || self.hold_until.is_some()
        {
            return;
        }
        let (vms, before) = (&self.vms, self.strays.removals.len());
        self.strays.removals.retain(|vm, _| {
            vms.get(vm).is_some_and(|entry| entry.reconciler.state() != VmPhase::Removed)
        });
        let mut has_changed = self.strays.removals.len() != before;
        for (vm, state) in self.strays.seen.clone() {
            has_changed |= self.review_stray(vm, state == DomainState::On);
        }
        if has_changed {
            self.apply_desired(&BTreeMap::new(), &BTreeMap::new());
        }
    }

    /// Returns whether a removal was added.
    fn review_stray(&mut self, id: VmId, is_running: bool) -> bool {
        // The VM gets a reconciler once its takeover is in the journal.
        if self.site.taken_vms().any(|(taken, _)| taken == id) {
            return false;
        }
        let (now, epoch) = (self.poller.now(), self.strays.epochs.get(&id).copied().unwrap_or(0));
        match assigned_vm(&self.desired, id).cloned() {
            Some(vm) if vm.epoch < epoch => self.site.recover_takeover(now, &vm, epoch),
            Some(vm) if is_running => {
                self.record_double_run(&vm, "was running here although it belongs to another host");
                let copy = DesiredVm { epoch, migration_role: MigrationRole::Resident, ..vm };
                self.strays.removals.insert(id, takeover::set_aside(copy));
                return true;
            }
            None if is_running && self.strays.epochs.contains_key(&id) => {
                self.report_unknown_guest(id);
            }
            _ => {}
        }
        false
    }

    fn report_unknown_guest(&mut self, id: VmId) {
        if self.strays.reported.insert(id) {
            let message = format!(
                "VM {id} runs here although it is not assigned to this host, and may run on another \
                 host too; see `novacron host domains`"
            );
            self.site.record_event(self.poller.now(), SiteEventKind::RanTwice, Some(id), &message);
        }
    }
}
