//! Invariant checks on hosts. At most one host runs a VM or holds its lease. An agent never returns
//! to an older version of its desired state. No VM stops without a request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::{Generation, VmId};

use super::{Invariant, Violation};

#[derive(Debug, Default)]
pub struct HostChecks {
    generations: BTreeMap<usize, Generation>,
    /// The index of the host on which each VM is running.
    running: BTreeMap<VmId, usize>,
    /// Expiry time of each host's lease to run an HA VM, keyed by (VM, host index).
    leases: BTreeMap<(VmId, usize), Duration>,
    may_halt: BTreeSet<VmId>,
}

impl HostChecks {
    /// Checks that an agent has not returned to an older version of its desired state. `now` is the
    /// agent's current version.
    ///
    /// # Errors
    /// If `now` is lower than the version last seen on the host.
    pub fn observe_generation(&mut self, machine: usize, now: Generation) -> Result<(), Violation> {
        let before = self.generations.insert(machine, now).unwrap_or_default();
        if before <= now {
            return Ok(());
        }
        let detail = format!("host {} went from {before} to {now}", machine + 1);
        Err(Invariant::GenerationsGrow.violated(detail))
    }

    /// Records the VMs running on a host, and checks that none runs elsewhere.
    ///
    /// # Errors
    /// If one of `vms` also runs on another host.
    pub fn observe_running(
        &mut self,
        machine: usize,
        vms: impl Iterator<Item = VmId>,
    ) -> Result<(), Violation> {
        self.running.retain(|_, on| *on != machine);
        for vm in vms {
            if let Some(other) = self.running.insert(vm, machine) {
                let detail = format!("{vm} runs on hosts {} and {}", other + 1, machine + 1);
                return Err(Invariant::VmsRunOnce.violated(detail));
            }
        }
        Ok(())
    }

    /// Records a host's leases to run VMs, given as (VM, expiry time). Checks that two hosts never
    /// hold a lease for the same VM at once.
    ///
    /// # Errors
    /// If another host holds an unexpired lease for one of the VMs.
    pub fn observe_leases(
        &mut self,
        machine: usize,
        now: Duration,
        leases: impl Iterator<Item = (VmId, Duration)>,
    ) -> Result<(), Violation> {
        self.leases.retain(|(_, on), end| *on != machine && *end > now);
        for (vm, end) in leases.filter(|(_, end)| *end > now) {
            let others = self.leases.range((vm, 0)..=(vm, usize::MAX)).next();
            if let Some(((_, other), until)) = others {
                let (one, other) = (machine + 1, other + 1);
                let detail = format!(
                    "{vm} is leased to host {other} until {until:.1?} and to host {one} until \
                     {end:.1?}"
                );
                return Err(Invariant::LeasesDoNotOverlap.violated(detail));
            }
            self.leases.insert((vm, machine), end);
        }
        Ok(())
    }

    /// Checks that no VM of these hosts also runs on the hosts of `peer`.
    pub(super) fn check_disjoint(&self, peer: &Self) -> Result<(), Violation> {
        match self.running.keys().find(|vm| peer.running.contains_key(vm)) {
            Some(vm) => Err(Invariant::VmsRunOnce.violated(format!("{vm} runs in both clusters"))),
            None => Ok(()),
        }
    }

    /// Accepts the stop requests that the clients of `peer` have sent, for VMs that migrate here.
    pub fn allow_halts_of(&mut self, peer: &Self) {
        self.may_halt.extend(&peer.may_halt);
    }

    /// Records a client request that may stop a VM.
    pub fn allow_halt(&mut self, vm: VmId) {
        self.may_halt.insert(vm);
    }

    /// Checks that a host stops `vm` only after a client asked for it.
    ///
    /// # Errors
    /// If no client has sent a request that may stop `vm`.
    pub fn observe_halt(&self, machine: usize, vm: VmId) -> Result<(), Violation> {
        if self.may_halt.contains(&vm) {
            return Ok(());
        }
        let detail = format!("host {} stopped {vm} without a request", machine + 1);
        Err(Invariant::NoUnrequestedStop.violated(detail))
    }
}
