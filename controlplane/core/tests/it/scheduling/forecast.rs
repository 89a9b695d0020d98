//! Tests of forecasts, right-sizing advice and capacity trends.

use std::ops::RangeInclusive;

use novacron_controlplane_core::forecast::advice::advise;
use novacron_controlplane_core::forecast::trend::ClusterUsage;
use novacron_controlplane_core::forecast::{
    Forecaster, Forecasts, HostSample, Load, STEP_DEFAULT, UsageSample, VmForecast,
};
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::scheduling::forecast::ClusterResource;
use novacron_protocol::vm::CpuTopology;
use novacron_protocol::{ByteCount, Timestamp, VcpuCount};

use crate::fixture::{Fixture, host, vm};

const DAY: u64 = 288;

fn at(step: u64) -> Timestamp {
    Timestamp(step * STEP_DEFAULT.0)
}

/// A host with two VMs of 2 vCPUs and 1 GiB. Only `vm` has metrics.
struct Learner {
    fixture: Fixture,
    vm: Vm,
    forecaster: Forecaster,
    forecasts: Forecasts,
}

impl Learner {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        fixture.add_host(1, 8, 16);
        fixture.run_vm(1, "web", 1);
        fixture.run_vm(2, "db", 1);
        let vm = fixture.state.vm(vm(1)).unwrap().clone();
        let forecaster = Forecaster::new(STEP_DEFAULT);
        Self { fixture, vm, forecaster, forecasts: Forecasts::default() }
    }

    fn learn(
        &mut self,
        steps: RangeInclusive<u64>,
        memory_mib: Option<u32>,
        cpu_milli: impl Fn(u64) -> u32,
    ) -> Option<VmForecast> {
        for step in steps.clone() {
            let sample = UsageSample { at: at(step), cpu_milli: cpu_milli(step), memory_mib };
            self.forecaster.observe(&self.vm, sample);
        }
        self.forecasts = self.forecaster.forecasts(at(*steps.end()));
        self.forecasts.vm(vm(1)).copied()
    }
}

#[test]
fn nightly_job_sets_the_peak_and_its_hour_also_after_a_resize() {
    let mut learner = Learner::new();
    let load = |step: u64| if (step - 1) % DAY / 12 == 3 { 1_500 } else { 100 };
    learner.learn(1..=3 * DAY, None, load);
    learner.vm.spec.cpus = VcpuCount(4);
    let forecast = learner.learn(3 * DAY..=3 * DAY + 1, None, load).unwrap();
    assert!((1_500..1_650).contains(&forecast.peak.cpu_milli), "{forecast:?}");
    assert_eq!((forecast.recent.cpu_milli, forecast.mean.cpu_milli), (100, 158));
    assert_eq!([2, 3, 4].map(|hour| forecast.daily.mean_milli(hour)), [100, 1_500, 100]);
}

#[test]
fn demand_moves_from_the_reservation_to_the_peak_within_a_day() {
    let mut learner = Learner::new();
    assert_eq!(learner.forecasts.demand(&learner.vm), Load { cpu_milli: 2_000, memory_mib: 1_024 });
    learner.learn(1..=DAY / 2, Some(256), |_| 500);
    assert_eq!(learner.forecasts.demand(&learner.vm), Load { cpu_milli: 1_250, memory_mib: 640 });
    learner.learn(1..=DAY, Some(256), |_| 500);
    let sum = learner.forecasts.host(&learner.fixture.state, host(1));
    assert_eq!(sum.demand, Load { cpu_milli: 500 + 2_000, memory_mib: 256 + 1_024 });
    assert_eq!((sum.vms, sum.forecast_vms, sum.confidence_permille), (2, 1, 500));
}

#[test]
fn unexpected_load_lowers_the_confidence_and_raises_the_demand() {
    let mut learner = Learner::new();
    assert_eq!(learner.learn(1..=7 * DAY, None, |_| 100).unwrap().confidence_permille, 1_000);
    let spike = learner.learn(7 * DAY..=7 * DAY + 1, None, |_| 1_800).unwrap();
    assert_eq!(spike.sustained_cpu_milli, 100);
    let changed = learner.learn(7 * DAY..=7 * DAY + 15, None, |_| 1_800).unwrap();
    assert!(changed.confidence_permille < 800, "{changed:?}");
    assert!(learner.forecasts.demand(&learner.vm).cpu_milli >= 1_800);
}

#[test]
fn missing_stale_or_implausible_metrics_give_no_forecast() {
    let mut learner = Learner::new();
    assert_eq!(learner.learn(10..=11, None, |_| 500), None);
    assert!(learner.learn(12..=12, None, |_| 500).is_some());
    assert!([8, 16].iter().all(|step| learner.forecaster.forecasts(at(*step)).is_empty()));
    assert_eq!(learner.learn(13..=13, None, |_| u32::MAX), None);
    assert_eq!(learner.learn(14..=15, None, |_| 500), None);
    let recovered = learner.learn(16..=16, Some(u32::MAX), |_| 500).unwrap();
    assert_eq!((recovered.peak.cpu_milli, recovered.memory_max_mib), (500, None));
    assert_eq!(learner.learn(30..=30, None, |_| 500), None, "after a gap");

    for (step, cpu_milli, is_usable) in [(30, 8_000, true), (30, 80_000, false), (20, 1, false)] {
        learner.forecaster.observe_host(host(1), HostSample { at: at(step), cpus: 8, cpu_milli });
        assert_eq!(learner.forecaster.forecasts(at(30)).host_sample(host(1)).is_some(), is_usable);
    }
}

#[test]
fn following_advice_leads_to_no_further_advice() {
    for (days, cpu_milli, memory_mib, expected) in [
        (7, 1_000, Some(1_000), Some((2, 1_536))),
        (7, 1_000, None, Some((2, 8_192))),
        (2, 1_000, Some(1_000), None),
        (7, 6_000, Some(6_000), None),
        (7, 7_400, Some(8_000), Some((12, 12_288))),
    ] {
        let mut learner = Learner::new();
        (learner.vm.spec.cpus, learner.vm.spec.memory) = (VcpuCount(8), ByteCount::gib(8));
        let forecast = learner.learn(1..=days * DAY, memory_mib, |_| cpu_milli).unwrap();
        let size = advise(&learner.vm, &forecast);
        let size = size.map(|it| (it.recommended_cpus, it.recommended_memory));
        assert_eq!(size.map(|(cpus, memory)| (cpus.0, memory.0 >> 20)), expected);
        let Some(size) = size else { continue };
        (learner.vm.spec.cpus, learner.vm.spec.memory) = size;
        let later = learner.learn(days * DAY..=days * DAY + 9, memory_mib, |_| cpu_milli);
        assert_eq!(advise(&learner.vm, &later.unwrap()), None);
    }
}

#[test]
fn advice_keeps_whole_sockets() {
    let mut learner = Learner::new();
    learner.vm.spec.topology = Some(CpuTopology { cores: 2, threads: 1 });
    let forecast = learner.learn(1..=DAY, None, |_| 2_000).unwrap();
    assert_eq!(advise(&learner.vm, &forecast).unwrap().recommended_cpus, VcpuCount(4));
}

#[test]
fn days_until_full_ignore_outliers_and_gaps() {
    let usage = ClusterUsage { resource: ClusterResource::Vcpus, used: 40.0, capacity: 100.0 };
    let mut days: Vec<_> = (11..=20).map(|day| Some(f64::from(day) * 2.0)).collect();
    (days[3], days[8]) = (None, Some(99.0));
    assert_eq!(usage.trend(&days).days_until_full, Some(30));
    assert_eq!(usage.trend(&days[..5]).growth_per_day, None);
    days.reverse();
    assert_eq!(usage.trend(&days).days_until_full, None);
    assert_eq!(ClusterUsage { used: 100.0, ..usage }.trend(&[]).days_until_full, Some(0));
}
