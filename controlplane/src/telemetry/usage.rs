//! Reduces stored metrics to one value per VM and forecast step, on the member that stores them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bincode::{Decode, Encode};
use novacron_controlplane_core::forecast::{HostSample, UsageSample};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{SeriesKey, TimeSpan};
use novacron_protocol::{HostId, Millis, Timestamp, VmId};
use novacron_tsdb::{SeriesData, Store};

/// Selects the usage to read.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct UsageRequest {
    /// Both ends are multiples of `step`.
    pub(crate) span: TimeSpan,
    pub(crate) step: Millis,
    pub(crate) hosts: BTreeSet<HostId>,
    /// The VMs to look for on `hosts`. If there are none, the hosts' own usage is read.
    pub(crate) vms: BTreeSet<VmId>,
}

/// The usage found on some hosts.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct UsageResponse {
    /// By VM and end of the step.
    vms: BTreeMap<VmId, BTreeMap<Timestamp, StepUsage>>,
    pub(crate) hosts: Vec<(HostId, HostSample)>,
}

/// The measurements of one step.
#[derive(Debug, Clone, Copy, Default, Encode, Decode)]
struct StepUsage {
    cpu_ms: u32,
    /// The time over which `cpu_ms` was measured.
    observed_ms: u32,
    memory_mib: Option<u32>,
}

impl UsageResponse {
    /// Adds the usage found on other hosts.
    pub(crate) fn merge(&mut self, other: Self, step: Millis) {
        self.hosts.extend(other.hosts);
        for (vm, steps) in other.vms {
            let known = self.vms.entry(vm).or_default();
            for (at, new) in steps {
                let old = known.entry(at).or_default();
                // During a migration, both hosts can observe the VM at the same time.
                let both_ms = old.observed_ms.saturating_add(new.observed_ms).min(step.0 as u32);
                old.observed_ms = both_ms.max(old.observed_ms).max(new.observed_ms);
                old.cpu_ms = old.cpu_ms.saturating_add(new.cpu_ms);
                old.memory_mib = old.memory_mib.max(new.memory_mib);
            }
        }
    }

    /// The samples of `vm` in order, without steps of which less than a quarter was observed.
    pub(crate) fn samples(&self, vm: VmId, step: Millis) -> impl Iterator<Item = UsageSample> {
        self.vms.get(&vm).into_iter().flatten().filter_map(move |(&at, usage)| {
            let observed_ms = u64::from(usage.observed_ms);
            let cpu_milli = (u64::from(usage.cpu_ms) * 1_000).checked_div(observed_ms)?;
            let cpu_milli = u32::try_from(cpu_milli).unwrap_or(u32::MAX);
            let sample = UsageSample { at, cpu_milli, memory_mib: usage.memory_mib };
            (observed_ms * 4 >= step.0).then_some(sample)
        })
    }
}

impl UsageRequest {
    /// Reads raw samples from `store`. Blocks. History that cannot be read counts as missing.
    pub(crate) fn read(&self, store: &Store) -> UsageResponse {
        let mut all = UsageResponse::default();
        for &host in &self.hosts {
            match self.vms.is_empty() {
                true => all.hosts.extend(self.read_host(store, host).map(|it| (host, it))),
                false => all.merge(self.read_vms(store, host), self.step),
            }
        }
        all
    }

    fn read_vms(&self, store: &Store, host: HostId) -> UsageResponse {
        let mut found = UsageResponse::default();
        for (metric, is_run_time) in [
            ("novacron_vm_cpu_seconds_total", true),
            ("novacron_vm_cpu_steal_seconds_total", false),
        ] {
            self.scan(store, host, metric, |key, data| {
                let Some(vm) = key.vm else { return };
                let steps = found.vms.entry(vm).or_default();
                for (at, cpu_ms, elapsed_ms) in self.increases(key, data) {
                    let usage = steps.entry(self.step_end(at)).or_default();
                    usage.cpu_ms = usage.cpu_ms.saturating_add(cpu_ms);
                    if is_run_time {
                        usage.observed_ms = usage.observed_ms.saturating_add(elapsed_ms);
                    }
                }
            });
        }
        self.scan(store, host, "novacron_vm_memory_used_bytes", |key, data| {
            let Some(steps) = key.vm.and_then(|vm| found.vms.get_mut(&vm)) else { return };
            for (at, value) in data.times.iter().zip(data.values).filter(|it| *it.1 > 0) {
                if let Some(usage) = steps.get_mut(&self.step_end(*at)) {
                    let mib = (key.metric.to_f64(*value) / f64::from(1 << 20)).ceil() as u32;
                    usage.memory_mib = usage.memory_mib.max(Some(mib));
                }
            }
        });
        found
    }

    fn read_host(&self, store: &Store, host: HostId) -> Option<HostSample> {
        let (mut cpus, mut busy) = (None, None);
        self.scan(store, host, "novacron_host_cpus", |key, data| {
            cpus = data.values.last().map(|value| key.metric.to_f64(*value) as u32);
        });
        self.scan(store, host, "novacron_host_cpu_seconds_total", |key, data| {
            let is_idle = key.metric.labels.iter().any(|it| it.1 == "idle" || it.1 == "iowait");
            let (cpu_ms, elapsed_ms) = self
                .increases(key, data)
                .fold((0.0, 0.0), |sum, it| (sum.0 + f64::from(it.1), sum.1 + f64::from(it.2)));
            if !is_idle && elapsed_ms > 0.0 {
                *busy.get_or_insert(0.0) += cpu_ms / elapsed_ms;
            }
        });
        Some(HostSample { at: self.span.through, cpus: cpus?, cpu_milli: (busy? * 1e3) as u32 })
    }

    /// Visits the selected series, starting one step early for the previous value of counters.
    fn scan(
        &self,
        store: &Store,
        host: HostId,
        metric: &str,
        mut visit: impl FnMut(&SeriesKey, SeriesData<'_>),
    ) {
        let after = Timestamp(self.span.after.0.saturating_sub(self.step.0));
        let span = TimeSpan { after, ..self.span };
        let select =
            |key: &SeriesKey| key.vm.map_or(self.vms.is_empty(), |vm| self.vms.contains(&vm));
        let result = store.scan(Peer::Host(host), metric, span, &select, &mut |key, data| {
            visit(key, data);
            ControlFlow::Continue(())
        });
        if let Err(error) = result {
            tracing::warn!(%host, %error, "cannot read metric history for forecasts");
        }
    }

    /// Yields the end, the CPU milliseconds and the elapsed milliseconds of each interval between
    /// two samples of a counter. Skips counter resets and gaps.
    fn increases(
        &self,
        key: &SeriesKey,
        data: SeriesData<'_>,
    ) -> impl Iterator<Item = (Timestamp, u32, u32)> {
        data.times.windows(2).zip(data.values.windows(2)).filter_map(move |(times, values)| {
            let increase = values[1].checked_sub(values[0]).filter(|it| *it >= 0)?;
            let cpu_ms = (key.metric.to_f64(increase) * 1e3).round() as u32;
            let elapsed_ms = times[1].0 - times[0].0;
            let is_usable = self.span.contains(times[1]) && elapsed_ms / 2 <= self.step.0;
            is_usable.then_some((times[1], cpu_ms, elapsed_ms as u32))
        })
    }

    fn step_end(&self, at: Timestamp) -> Timestamp {
        Timestamp(at.0.next_multiple_of(self.step.0.max(1)))
    }
}
