//! The VMs of a usage trace, placed on equal hosts.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::telemetry::trace::UsageTrace;

const DAYS: usize = 14;
/// A larger VM would need a host of its own, and is left out.
const VM_MEMORY_MIB_MAX: u32 = 128 << 10;
/// The share of the cluster's memory that the VMs reserve, unless a VM needs larger hosts.
const MEMORY_RESERVED: f64 = 0.75;

#[derive(Debug, Clone)]
pub(super) struct TraceVm {
    pub cpus: u32,
    pub memory_mib: u32,
    /// The demand in each step, in thousandths of a core.
    pub cpu_milli: Vec<u32>,
}

impl TraceVm {
    /// Reads a trace. A VM has its largest size throughout, and no load where samples are missing.
    pub(super) fn load(data: &Path) -> Result<Vec<Self>> {
        let trace = UsageTrace::load(data, DAYS)?;
        let number = |value: &i64| u32::try_from(*value).unwrap_or(0);
        let largest = |values: &[i64]| values.iter().map(number).max().unwrap_or(0);
        let sizes = trace.column("cpus")?.zip(trace.column("memory_total_kib")?);
        let vms = sizes.zip(trace.column("cpu_milli")?).map(|((cpus, kib), loads)| {
            let cpus = largest(cpus).max(1);
            let cpu_milli = loads.iter().map(|it| number(it).min(cpus * 1_000)).collect();
            Self {
                cpus,
                memory_mib: (largest(kib) / 1_024).max(128).next_multiple_of(2),
                cpu_milli,
            }
        });
        Ok(vms.filter(|vm| vm.memory_mib <= VM_MEMORY_MIB_MAX).collect())
    }

    /// The demand of all `vms` in `step`, in thousandths of a core.
    pub(super) fn total(vms: &[Self], step: usize) -> u64 {
        vms.iter().map(|vm| u64::from(vm.cpu_milli[step])).sum()
    }

    /// The same VM with its mean load, divided by `divisor`, in each of `steps`.
    pub(super) fn constant(&self, divisor: u64, steps: usize) -> Self {
        let sum: u64 = self.cpu_milli.iter().copied().map(u64::from).sum();
        let load = sum / self.cpu_milli.len() as u64 / divisor;
        Self { cpu_milli: vec![load as u32; steps], ..*self }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Scenario<'a> {
    pub vms: &'a [TraceVm],
    pub hosts: usize,
    pub cores: u32,
    pub memory_mib: u32,
    /// The host of each VM.
    pub placement: Vec<usize>,
}

impl<'a> Scenario<'a> {
    /// Sizes a cluster to `headroom` times the highest total demand. The VMs arrive in random
    /// order, and each goes to the host with the most free memory.
    pub(super) fn new(vms: &'a [TraceVm], cores: u32, headroom: f64, seed: u32) -> Result<Self> {
        let placement = vec![0; vms.len()];
        let mut new = Self { vms, hosts: 0, cores, memory_mib: 0, placement };
        ensure!(new.steps() >= 8, "the trace is too short");
        let peak = (0..new.steps()).map(|step| TraceVm::total(vms, step)).max().unwrap_or(0);
        new.hosts = ((peak as f64 / 1e3 * headroom / f64::from(cores)).round() as usize).max(2);
        let mut order: Vec<usize> = (0..vms.len()).collect();
        order.sort_by_cached_key(|vm| *blake3::hash(format!("{seed} {vm}").as_bytes()).as_bytes());
        let mut reserved = vec![0_u32; new.hosts];
        for vm in order {
            let host = (0..new.hosts).min_by_key(|host| reserved[*host]).context("no hosts")?;
            reserved[host] += vms[vm].memory_mib;
            new.placement[vm] = host;
        }
        let mean = f64::from(reserved.iter().sum::<u32>()) / new.hosts as f64;
        new.memory_mib = reserved.into_iter().fold((mean / MEMORY_RESERVED) as u32, u32::max);
        Ok(new)
    }

    pub(super) fn steps(&self) -> usize {
        self.vms.first().map_or(0, |vm| vm.cpu_milli.len())
    }

    /// The demand of a VM in `step`, as a fraction of a host.
    pub(super) fn cpu(&self, vm: usize, step: usize) -> f64 {
        f64::from(self.vms[vm].cpu_milli[step]) / f64::from(self.cores * 1_000)
    }

    /// The memory of a VM, as a fraction of a host.
    pub(super) fn memory(&self, vm: usize) -> f64 {
        f64::from(self.vms[vm].memory_mib) / f64::from(self.memory_mib)
    }

    pub(super) fn cpu_loads(&self, step: usize) -> Vec<f64> {
        self.sum_by_host(|vm| self.cpu(vm, step))
    }

    pub(super) fn memory_loads(&self) -> Vec<f64> {
        self.sum_by_host(|vm| self.memory(vm))
    }

    pub(super) fn sum_by_host(&self, value: impl Fn(usize) -> f64) -> Vec<f64> {
        let mut sums = vec![0.0; self.hosts];
        for (vm, host) in self.placement.iter().enumerate() {
            sums[*host] += value(vm);
        }
        sums
    }

    pub(super) fn moved_since(&self, before: &Self) -> impl Iterator<Item = &TraceVm> {
        let hosts = self.placement.iter().zip(&before.placement);
        self.vms.iter().zip(hosts).filter(|(_, (now, before))| now != before).map(|(vm, _)| vm)
    }
}

/// The population standard deviation.
pub(super) fn deviation(values: &[f64]) -> f64 {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    (values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / count).sqrt()
}
