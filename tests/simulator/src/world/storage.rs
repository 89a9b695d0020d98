//! A shared pool that fences as Ceph does: a start with a later epoch takes a VM's disks from the
//! guests of earlier epochs, and a start with an earlier one fails.
//!
//! Guests of the same epoch are not kept apart, so a missed epoch shows as two writers.

use std::collections::BTreeMap;

use novacron_protocol::VmId;

use super::World;
use crate::checks::{Invariant, Violation};

#[derive(Debug, Default)]
pub(super) struct SharedDisks {
    /// The latest epoch with which each VM's disks were claimed.
    epochs: BTreeMap<VmId, u64>,
    pub(super) fenced_guests: u64,
}

impl World {
    /// Checks that a host does not decide to open disks that a later host has claimed.
    pub(super) fn check_start(&self, machine: usize, vm: VmId) -> Result<(), Violation> {
        let own = self.machines[machine].hypervisor.epoch(vm);
        if own >= self.shared_disks.epochs.get(&vm).copied() {
            return Ok(());
        }
        let detail = format!("host {} starts {vm}, which has failed over", machine + 1);
        Err(Invariant::VmsRunOnce.violated(detail))
    }

    /// Claims the shared disks of `vm` for a guest that is starting on `machine`.
    pub(super) fn claim_disks(&mut self, machine: usize, vm: VmId) -> Result<(), Violation> {
        let Some(epoch) = self.machines[machine].hypervisor.epoch(vm) else { return Ok(()) };
        let latest = self.shared_disks.epochs.entry(vm).or_default();
        *latest = epoch.max(*latest);
        let latest = *latest;
        for other in 0..self.machines.len() {
            let has_fenced = self.machines[other].hypervisor.fence_before(vm, latest);
            self.shared_disks.fenced_guests += u64::from(has_fenced);
            self.observe_vms(other)?;
        }
        Ok(())
    }

    pub(super) fn check_fenced_guests_are_gone(&self) -> Result<(), Violation> {
        let Some(at) = self.machines.iter().position(|it| it.hypervisor.has_fenced_guest()) else {
            return Ok(());
        };
        Err(Invariant::Convergence.violated(format!("host {} still has a fenced guest", at + 1)))
    }
}
