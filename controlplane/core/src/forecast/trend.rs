//! The cluster's total use of each resource, and the days until it is full.

use novacron_protocol::host::Connectivity;
use novacron_protocol::scheduling::forecast::{ClusterResource, ResourceTrend};

use super::Forecasts;
use crate::state::State;

/// A trend needs this many days, so that one unusual day cannot decide it.
const DAYS_MIN: usize = 5;
const HORIZON_DAYS: f64 = 3_650.0;

/// The use of a resource by all hosts, in the unit of [`ClusterResource`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ClusterUsage {
    pub resource: ClusterResource,
    pub used: f64,
    /// Excludes the free capacity of hosts that are cordoned or down.
    pub capacity: f64,
}

/// Sums each resource over all hosts. Omits resources without a known capacity.
pub fn cluster_usage(state: &State, forecasts: &Forecasts) -> Vec<ClusterUsage> {
    use ClusterResource::{CpuLoad, Disk, Memory, Vcpus};
    let empty = |resource| ClusterUsage { resource, used: 0.0, capacity: 0.0 };
    let mut totals = [Vcpus, Memory, Disk, CpuLoad].map(empty);
    for host in state.hosts().filter(|host| !host.is_witness()) {
        let (capacity, allocated) = (host.capacity(), &host.status.allocated);
        let disk = capacity.disk.saturating_sub(host.free_disk(None, allocated, None));
        let load = forecasts.host_sample(host.meta.id);
        let amounts = [
            (f64::from(allocated.cpus.0), f64::from(capacity.cpus.0)),
            (allocated.memory.0 as f64, capacity.memory.0 as f64),
            (disk.0 as f64, capacity.disk.0 as f64),
            load.map_or((0.0, 0.0), |it| (f64::from(it.cpu_milli) / 1e3, f64::from(it.cpus))),
        ];
        let is_open = host.spec.cordon.is_none() && host.status.connectivity != Connectivity::Down;
        for (total, (used, capacity)) in totals.iter_mut().zip(amounts) {
            total.used += used;
            total.capacity += if is_open { capacity } else { used };
        }
    }
    totals.into_iter().filter(|total| total.capacity > 0.0).collect()
}

impl ClusterUsage {
    /// Extrapolates `daily_peaks`, which has one entry per day and ends with the last 24 hours.
    ///
    /// The growth is the median slope between all pairs of days, which ignores outliers: Sen,
    /// "Estimates of the Regression Coefficient Based on Kendall's Tau" (1968).
    pub fn trend(&self, daily_peaks: &[Option<f64>]) -> ResourceTrend {
        let days = daily_peaks.iter().zip(0_u32..);
        let days: Vec<_> = days.filter_map(|(peak, day)| Some((day, (*peak)?))).collect();
        let mut slopes = Vec::new();
        for (at, (day, peak)) in days.iter().enumerate() {
            slopes.extend(days[..at].iter().map(|old| (peak - old.1) / f64::from(day - old.0)));
        }
        slopes.sort_by(f64::total_cmp);
        let growth_per_day = (days.len() >= DAYS_MIN).then(|| slopes[slopes.len() / 2]);
        let used = match (self.resource, daily_peaks.last()) {
            (ClusterResource::CpuLoad, Some(Some(peak))) => peak.max(self.used),
            _ => self.used,
        };
        let days_left = match self.capacity - used {
            ..=0.0 => Some(0.0),
            free => growth_per_day.filter(|growth| *growth > 0.0).map(|growth| free / growth),
        };
        ResourceTrend {
            resource: self.resource,
            used,
            capacity: self.capacity,
            history_days: days.len() as u32,
            growth_per_day,
            days_until_full: days_left.filter(|days| *days <= HORIZON_DAYS).map(|it| it as u32),
        }
    }
}
