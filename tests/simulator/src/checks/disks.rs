//! Checks that a host deletes the only copy of a VM's disks only on request.
//!
//! This scenario has no replicas, so every disk that a guest has booted from or migrated to holds
//! data that exists nowhere else. Deleting a VM permits deleting its disks on its current host, but
//! not the disks that an earlier failover left on another host.

use std::collections::BTreeSet;

use novacron_controlplane_core::State;
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, LogIndex, VmId};

use super::{Invariant, Violation};

#[derive(Debug, Default)]
pub struct DiskChecks {
    applied: Option<LogIndex>,
    /// VMs that were deleted without keeping their disks, each with its host at that time.
    deleted: BTreeSet<(VmId, HostId)>,
}

impl DiskChecks {
    pub(super) fn observe_state(&mut self, state: &State) {
        if Some(state.applied()) <= self.applied {
            return;
        }
        self.applied = Some(state.applied());
        let deleted = state
            .vms()
            .filter(|vm| vm.status.target == TargetState::Absent && !vm.status.keeps_disks);
        self.deleted.extend(deleted.filter_map(|vm| Some((vm.meta.id, vm.status.host?))));
    }

    /// Checks that `host` was allowed to delete disks to which the guest of `vm` had written.
    ///
    /// # Errors
    /// Unless the VM was deleted, without keeping its disks, while it was assigned to `host`.
    pub fn observe_erased(&self, host: HostId, vm: VmId) -> Result<(), Violation> {
        if self.deleted.contains(&(vm, host)) {
            return Ok(());
        }
        Err(Invariant::LastCopyIsKept.violated(format!("host {host} deleted the disks of {vm}")))
    }
}
