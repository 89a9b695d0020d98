//! Rates how well a VM fits the free capacity of a host, for each strategy.
//!
//! Packing is best fit plus a penalty for stranded resources: free CPUs, memory or devices that no
//! VM can use because another resource of the host has run out (Verma et al., "Large-scale cluster
//! management at Google with Borg", EuroSys 2015, section 3.2).

use novacron_protocol::HostId;
use novacron_protocol::scheduling::policy::Strategy;

use crate::resources::host::{Host, ResourceUsage};
use crate::state::State;

/// The fixed-point representation of 1, and the best rating.
pub(super) const ONE: i64 = 1 << 20;
/// `balanced` spreads VMs over hosts that keep at least this share free, and otherwise packs them.
const SPREAD_FREE_MIN: i64 = ONE * 3 / 4;
/// In clusters of up to this many hosts, `balanced` spreads over all hosts.
const SMALL_CLUSTER_HOSTS: usize = 4;
/// The packing costs that get the best and the worst rating.
const COST_MIN: i64 = -16 * ONE;
const COST_MAX: i64 = 32 * ONE;

/// Amounts of the resources that affect a score.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ResourceVector {
    pub(super) cpus: i64,
    memory_mib: i64,
    /// Space in the default disk directory.
    disk_mib: i64,
    devices: i64,
}

impl ResourceVector {
    pub(super) fn of(usage: &ResourceUsage) -> Self {
        // The bound keeps products with `ONE` in range, whatever a host reports.
        let mib = |bytes: u64| (bytes >> 20).min(1 << 40).cast_signed();
        Self {
            cpus: usage.cpus.0.into(),
            memory_mib: mib(usage.memory.0),
            disk_mib: mib(usage.disk.0),
            devices: usage.devices.into(),
        }
    }

    fn combine(self, other: Self, with: impl Fn(i64, i64) -> i64) -> Self {
        Self {
            cpus: with(self.cpus, other.cpus),
            memory_mib: with(self.memory_mib, other.memory_mib),
            disk_mib: with(self.disk_mib, other.disk_mib),
            devices: with(self.devices, other.devices),
        }
    }

    /// Returns the factors with which [`Self::shares`] divides by these amounts.
    fn reciprocals(self) -> Self {
        self.combine(self, |amount, _| (ONE << 40) / amount.max(1) + 1)
    }

    /// Expresses each amount as a share, from 0 to [`ONE`], of a total that is at least as large.
    fn shares(self, reciprocals: Self) -> Self {
        self.combine(reciprocals, |amount, factor| (amount * factor) >> 40)
    }
}

pub(super) fn capacity_of(host: &Host) -> ResourceVector {
    let capacity = host.capacity();
    ResourceVector::of(&ResourceUsage {
        cpus: capacity.cpus,
        memory: capacity.memory,
        disk: capacity.disk,
        devices: host.status.inventory.as_ref().map_or(0, |it| it.dedicated.device_count()),
        ..ResourceUsage::default()
    })
}

/// The properties of the whole cluster on which the rating of one host depends.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ClusterShape {
    /// Reciprocals of the largest capacity of each resource.
    per_largest: ResourceVector,
    is_small: bool,
}

impl ClusterShape {
    pub(super) fn of(state: &State) -> Self {
        let largest = state.own_hosts().map(capacity_of).reduce(|a, b| a.combine(b, i64::max));
        Self {
            per_largest: largest.unwrap_or_default().reciprocals(),
            is_small: state.own_hosts().nth(SMALL_CLUSTER_HOSTS).is_none(),
        }
    }

    /// The shape by which to rate `host`. A cloud host is rated alone, so that its limits do not
    /// affect the choice among the cluster's own hosts.
    pub(super) fn around(self, host: &Host) -> Self {
        match host.cloud() {
            Some(_) => Self { per_largest: capacity_of(host).reciprocals(), is_small: true },
            None => self,
        }
    }
}

/// The capacity of one host, prepared for rating many VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HostSpace {
    pub(super) capacity: ResourceVector,
    pub(super) free: ResourceVector,
    per_capacity: ResourceVector,
    /// Whether `balanced` spreads VMs over this host. The others stay empty for large VMs.
    is_for_spreading: bool,
}

impl HostSpace {
    /// `host` must belong to `cluster`.
    pub(super) fn new(cluster: &ClusterShape, host: &Host, used: &ResourceUsage) -> Self {
        let capacity = capacity_of(host);
        Self {
            capacity,
            free: capacity.combine(ResourceVector::of(used), |all, used| (all - used).max(0)),
            per_capacity: capacity.reciprocals(),
            is_for_spreading: capacity.devices == 0
                && (cluster.is_small || has_even_parity(host.meta.id)),
        }
    }

    /// Whether `wanted` is free. The filter may still exclude the host.
    pub(super) fn holds(&self, wanted: ResourceVector) -> bool {
        wanted.combine(self.free, i64::min) == wanted
    }

    fn left(&self, wanted: ResourceVector) -> ResourceVector {
        self.free.combine(wanted, |free, wanted| (free - wanted).max(0))
    }

    /// The percentages of CPUs and memory that stay free after allocating `wanted`.
    pub(super) fn free_percent(&self, wanted: ResourceVector) -> [u8; 2] {
        let left = self.left(wanted).shares(self.per_capacity);
        [left.cpus, left.memory_mib].map(|share| ((share * 100 + ONE / 2) / ONE) as u8)
    }

    /// Rates the allocation of `wanted` from 0 to [`ONE`]. Also returns whether the rating is one
    /// of packing instead of spreading.
    pub(super) fn rate(
        &self,
        cluster: &ClusterShape,
        strategy: Strategy,
        wanted: ResourceVector,
    ) -> (i64, bool) {
        let left = self.left(wanted);
        let share = left.shares(self.per_capacity);
        let disk = if wanted.disk_mib > 0 { share.disk_mib } else { ONE };
        let scarcest = share.cpus.min(share.memory_mib).min(disk);
        let spreads = match strategy {
            Strategy::Spread => true,
            Strategy::Balanced => self.is_for_spreading && scarcest >= SPREAD_FREE_MIN,
            Strategy::Pack => false,
        };
        if spreads {
            return (scarcest, false);
        }
        let size = self.capacity.shares(cluster.per_largest);
        let stranded = self.stranded(share);
        // Prefer full hosts, then small ones and those with few free devices.
        let cost = share.cpus
            + share.memory_mib
            + (size.cpus + size.memory_mib) * 3 / 2
            + left.shares(cluster.per_largest).devices * 4
            + (stranded - self.stranded(self.free.shares(self.per_capacity))) * 32
            // With a factor above 1, equal VMs of another shape than the hosts would spread.
            + stranded * 7 / 8;
        let below_max = COST_MAX - cost.clamp(COST_MIN, COST_MAX);
        (below_max * SPREAD_FREE_MIN / (COST_MAX - COST_MIN), true)
    }

    /// The share of the host that would remain after filling its `free` shares proportionally.
    fn stranded(&self, free: ResourceVector) -> i64 {
        match self.capacity.devices {
            0 => (free.cpus - free.memory_mib).abs(),
            // One device is a large share of a host, so it needs a smaller factor.
            _ => (free.devices - free.cpus.min(free.memory_mib)).max(0) / 4,
        }
    }
}

/// Selects about half of all hosts, independently of their size and of other hosts.
fn has_even_parity(host: HostId) -> bool {
    u128::from_be_bytes(*host.as_bytes()).count_ones().is_multiple_of(2)
}
