//! The record of the capacity that standby hosts keep free for the HA VMs of other hosts.
//!
//! Only one host is assumed to fail at a time. A standby host therefore reserves what its most
//! demanding source host needs, not the sum over all of them.

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use novacron_protocol::{HostId, VmId};
use serde::{Deserialize, Serialize};

use crate::resources::host::ResourceUsage;

/// All N+1 reservations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverReserve {
    vms: OrdMap<VmId, VmReservation>,
    hosts: OrdMap<HostId, HostReserve>,
    /// VMs that need a standby host and have none.
    pub(crate) unreserved: OrdSet<VmId>,
}

/// The resources that one VM needs on `standby` if its host `source` fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmReservation {
    pub(crate) source: HostId,
    pub(crate) standby: HostId,
    pub(crate) usage: ResourceUsage,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct HostReserve {
    vms: OrdSet<VmId>,
    by_source: OrdMap<HostId, ResourceUsage>,
    /// The maximum of each resource in `by_source`.
    peak: ResourceUsage,
}

impl FailoverReserve {
    /// Returns the host that keeps capacity free for `vm`.
    pub fn standby_of(&self, vm: VmId) -> Option<HostId> {
        self.vms.get(&vm).map(|reservation| reservation.standby)
    }

    /// Counts the VMs that have a standby host.
    pub fn reserved_count(&self) -> usize {
        self.vms.len()
    }

    /// Counts the VMs that need a standby host and have none.
    pub fn unreserved_count(&self) -> usize {
        self.unreserved.len()
    }

    /// Lists the standby hosts with the resources that they keep free.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = (HostId, &ResourceUsage)> + Clone {
        self.hosts.iter().map(|(id, host)| (*id, &host.peak))
    }

    /// Lists the VMs whose reservation differs from that in `earlier`.
    pub(crate) fn changes_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = VmId> {
        earlier.vms.diff(&self.vms).map(|item| match item {
            DiffItem::Add(vm, _)
            | DiffItem::Remove(vm, _)
            | DiffItem::Update { new: (vm, _), .. } => *vm,
        })
    }

    pub(crate) fn vms_on(&self, standby: HostId) -> impl Iterator<Item = VmId> {
        self.hosts.get(&standby).into_iter().flat_map(|host| host.vms.iter().copied())
    }

    pub(crate) fn count_on(&self, standby: HostId) -> usize {
        self.hosts.get(&standby).map_or(0, |host| host.vms.len())
    }

    /// Returns what `standby` keeps free for VMs other than `except`, if it is a standby host.
    pub(crate) fn peak(&self, standby: HostId, except: VmId) -> Option<ResourceUsage> {
        let host = self.hosts.get(&standby)?;
        if !host.vms.contains(&except) {
            return Some(host.peak.clone());
        }
        let demands = host.by_source.keys().map(|source| self.demand(standby, *source, except));
        Some(demands.fold(ResourceUsage::default(), |peak, demand| maximum(&peak, &demand)))
    }

    /// Sums what the VMs other than `except` need on `standby` if `source` fails.
    pub(crate) fn demand(&self, standby: HostId, source: HostId, except: VmId) -> ResourceUsage {
        let Some(sum) = self.hosts.get(&standby).and_then(|it| it.by_source.get(&source)) else {
            return ResourceUsage::default();
        };
        let own = self.vms.get(&except).filter(|it| (it.standby, it.source) == (standby, source));
        own.map_or_else(|| sum.clone(), |own| sum.minus(&own.usage))
    }

    /// Replaces the reservation of `vm`.
    pub(crate) fn set(&mut self, vm: VmId, new: VmReservation) {
        if self.vms.get(&vm) == Some(&new) {
            return;
        }
        self.remove(vm);
        let host = self.hosts.entry(new.standby).or_default();
        let sum = host.by_source.entry(new.source).or_default();
        *sum = sum.plus(&new.usage);
        host.peak = maximum(&host.peak, sum);
        host.vms.insert(vm);
        self.vms.insert(vm, new);
    }

    pub(crate) fn remove(&mut self, vm: VmId) {
        self.unreserved.remove(&vm);
        let Some(old) = self.vms.remove(&vm) else { return };
        let Some(host) = self.hosts.get_mut(&old.standby) else { return };
        host.vms.remove(&vm);
        let rest = host.by_source.remove(&old.source).unwrap_or_default().minus(&old.usage);
        if rest.vms > 0 {
            host.by_source.insert(old.source, rest);
        }
        let demands = host.by_source.values();
        host.peak = demands.fold(ResourceUsage::default(), |peak, demand| maximum(&peak, demand));
        if host.vms.is_empty() {
            self.hosts.remove(&old.standby);
        }
    }
}

/// Returns the larger amount of each resource. Relies on `minus` saturating at zero.
fn maximum(a: &ResourceUsage, b: &ResourceUsage) -> ResourceUsage {
    a.plus(&b.minus(a))
}
