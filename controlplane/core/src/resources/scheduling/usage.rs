//! Daily totals of the resources that each project reserved, and of their cost.
//!
//! Reservations and prices change only through commands. The totals are therefore integrated
//! from the commands' timestamps, and need neither samples nor log entries of their own.

use std::array;
use std::ops::Range;

use imbl::OrdMap;
use novacron_protocol::scheduling::cost::{Money, ProjectUsageTotals, USAGE_DAYS_MAX};
use novacron_protocol::{ByteCount, ObjectId, Timestamp, VcpuCount, VmId};
use serde::{Deserialize, Serialize};

use crate::resources::identity::project::Project;

/// Length of a UTC day in seconds.
pub const DAY_S: u64 = 86_400;
const HOUR_S: u64 = 3_600;

/// VMs, vCPUs, MiB of memory, MiB of disk, devices, and the hourly price in millionths.
type Amounts = [u64; 6];

/// The usage history of all projects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageLedger {
    vms: OrdMap<VmId, VmCharge>,
    projects: OrdMap<ObjectId, ProjectMeter>,
}

/// A VM's project and current amounts. It has no field names, to keep snapshots small.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmCharge(ObjectId, Amounts);

impl VmCharge {
    pub(crate) fn new(project: ObjectId, size: ChargedResources, hourly: Money) -> Self {
        let ChargedResources { cpus, memory, disk, devices } = size;
        let (memory_mib, disk_mib) = (memory.0 >> 20, disk.0 >> 20);
        Self(project, [1, cpus.0.into(), memory_mib, disk_mib, devices.into(), hourly.micros()])
    }
}

/// The resources for which a VM is charged.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ChargedResources {
    pub(crate) cpus: VcpuCount,
    pub(crate) memory: ByteCount,
    pub(crate) disk: ByteCount,
    pub(crate) devices: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ProjectMeter {
    /// The sum over the project's VMs.
    current: Amounts,
    /// The Unix time up to which `days` is complete.
    until_s: u64,
    /// Amounts multiplied by seconds, by day since 1970.
    days: OrdMap<u64, Amounts>,
}

impl ProjectMeter {
    fn advance(&mut self, now: Timestamp) {
        let now_s = now.0 / 1000;
        let first_day = (now_s / DAY_S).saturating_sub(USAGE_DAYS_MAX - 1);
        let mut at_s = self.until_s.max(first_day * DAY_S);
        while at_s < now_s && self.current != Amounts::default() {
            let seconds = (DAY_S - at_s % DAY_S).min(now_s - at_s);
            let totals = self.days.entry(at_s / DAY_S).or_default();
            for (total, amount) in totals.iter_mut().zip(self.current) {
                *total = total.saturating_add(amount.saturating_mul(seconds));
            }
            at_s += seconds;
        }
        self.until_s = self.until_s.max(now_s);
        while let Some(day) = self.days.get_min().map(|it| it.0).filter(|day| *day < first_day) {
            self.days.remove(&day);
        }
    }
}

impl UsageLedger {
    /// Sets what `vm` is charged from `now` on.
    pub(crate) fn set(&mut self, now: Timestamp, vm: VmId, charge: Option<VmCharge>) {
        if self.vms.get(&vm) == charge.as_ref() {
            return;
        }
        let old = match charge {
            Some(charge) => self.vms.insert(vm, charge),
            None => self.vms.remove(&vm),
        };
        // With wrapping arithmetic, the sums recover once an absurd price is corrected.
        self.change(now, old, u64::wrapping_sub);
        self.change(now, charge, u64::wrapping_add);
    }

    fn change(&mut self, now: Timestamp, charge: Option<VmCharge>, combine: fn(u64, u64) -> u64) {
        let Some(VmCharge(project, amounts)) = charge else { return };
        let meter = self.projects.entry(project).or_default();
        meter.advance(now);
        meter.current = array::from_fn(|at| combine(meter.current[at], amounts[at]));
    }

    pub(crate) fn remove_project(&mut self, project: ObjectId) {
        self.projects.remove(&project);
    }

    /// Returns the hourly price of all VMs in the cluster.
    pub fn hourly_cost(&self) -> Money {
        let prices = self.projects.values().map(|meter| meter.current);
        Money::from_micros(prices.map(|[.., price]| u128::from(price)).sum())
    }

    /// Sums the usage of `project` on `days`, which count from 1970, up to `now`.
    pub fn totals(
        &self,
        project: &Project,
        days: Range<u64>,
        now: Timestamp,
    ) -> ProjectUsageTotals {
        let mut meter = self.projects.get(&project.meta.id).cloned().unwrap_or_default();
        meter.advance(now);
        let selected = meter.days.iter().filter(|(day, _)| days.contains(day));
        let [vms, vcpus, memory, disk, devices, cost] = selected
            .fold([0; 6], |sum, (_, day)| array::from_fn(|at| sum[at] + u128::from(day[at])));
        let hours = |seconds: u128| seconds as f64 / HOUR_S as f64;
        let [.., price] = meter.current;
        ProjectUsageTotals {
            project: project.meta.name.clone(),
            vm_hours: hours(vms),
            vcpu_hours: hours(vcpus),
            memory_gib_hours: hours(memory) / 1024.0,
            disk_gib_hours: hours(disk) / 1024.0,
            device_hours: hours(devices),
            cost: Money::from_micros(cost / u128::from(HOUR_S)),
            current: Money::from_micros(price.into()).into(),
        }
    }
}
