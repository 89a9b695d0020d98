//! The usage model of one VM, and the forecast that it gives.

use std::ops::{Add, AddAssign};

use bincode::{Decode, Encode};
use novacron_protocol::{Millis, Timestamp};

use super::profile::{DailyProfile, HOUR_MS, ProfileBuilder};
use super::sketch::QuantileSketch;

/// A forecast needs this many valid samples in a row, and expires this many steps after the last.
const RECENT_STEPS: usize = 3;
const PEAK_PERMILLE: u32 = 990;
/// Full confidence needs a whole daily cycle.
const CONFIDENT_MS: u64 = 24 * HOUR_MS;
/// The number of samples over which the share of wrong predictions is averaged.
const ERROR_STEPS: f32 = 288.0;
/// The share of samples above the predicted peak at which the confidence is zero.
const ERROR_RATE_MAX: f32 = 0.2;

/// An amount of CPU time and memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Load {
    /// Thousandths of a CPU.
    pub cpu_milli: u32,
    pub memory_mib: u32,
}

impl Add for Load {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(other.cpu_milli),
            memory_mib: self.memory_mib.saturating_add(other.memory_mib),
        }
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

/// The demand of a VM in one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsageSample {
    /// The end of the step.
    pub at: Timestamp,
    /// Mean time that vCPUs ran or waited for a host CPU, in thousandths of a CPU. Without the
    /// waiting time, an overloaded host would hide the demand.
    pub cpu_milli: u32,
    /// The most memory in use, or `None` if the guest does not report it.
    pub memory_mib: Option<u32>,
}

/// The expected demand of a VM. Memory equals the VM's size unless the guest reports its use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct VmForecast {
    /// The latest sample.
    pub recent: Load,
    pub recent_at: Timestamp,
    /// The lowest CPU demand of the last three samples, which a short spike does not raise.
    pub sustained_cpu_milli: u32,
    pub mean: Load,
    pub p95: Load,
    /// The 99th percentile.
    pub peak: Load,
    /// The highest memory use that the model remembers. `None` unless the guest reported its use
    /// for most of the history.
    pub memory_max_mib: Option<u32>,
    pub daily: DailyProfile,
    /// The total length of the samples learned.
    pub history: Millis,
    /// From 0 to 1000. It grows during the first day of history, and falls when samples exceed the
    /// predicted peak.
    pub confidence_permille: u32,
}

impl VmForecast {
    /// Interpolates between `reserved` and the peak, by confidence.
    pub(super) fn demand(&self, reserved: Load) -> Load {
        let blend = |peak: u32, reserved: u32| {
            let unused = u64::from(reserved.saturating_sub(peak));
            reserved - (unused * u64::from(self.confidence_permille.min(1_000)) / 1_000) as u32
        };
        Load {
            cpu_milli: blend(self.peak.cpu_milli.max(self.sustained_cpu_milli), reserved.cpu_milli),
            memory_mib: blend(
                self.peak.memory_mib.max(self.recent.memory_mib),
                reserved.memory_mib,
            ),
        }
    }
}

/// What has been learned about one VM, in about 500 bytes.
#[derive(Debug, Clone)]
pub struct UsageModel {
    step: Millis,
    size: Load,
    cpu: QuantileSketch,
    memory: QuantileSketch,
    profile: ProfileBuilder,
    samples: u32,
    last_at: Timestamp,
    /// Newest first. A gap or an implausible sample clears it.
    recent_cpu_milli: [Option<u32>; RECENT_STEPS],
    recent_memory_mib: Option<u32>,
    /// Moving average of how often a sample clearly exceeded the peak predicted before it.
    error_rate: f32,
}

impl UsageModel {
    /// Creates a model for samples that are `step` apart.
    pub fn new(step: Millis) -> Self {
        Self {
            step,
            size: Load::default(),
            cpu: QuantileSketch::new(),
            memory: QuantileSketch::new(),
            profile: ProfileBuilder::default(),
            samples: 0,
            last_at: Timestamp(0),
            recent_cpu_milli: [None; RECENT_STEPS],
            recent_memory_mib: None,
            error_rate: 0.0,
        }
    }

    /// Learns from a sample of a VM of the given size, unless a sample at least as new is known.
    ///
    /// More CPU time than the VM can use is not learned, and suspends the forecast. More memory
    /// than the VM has counts as unreported, because a guest can report any value.
    pub fn observe(&mut self, size: Load, sample: UsageSample) {
        if sample.at <= self.last_at {
            return;
        }
        let is_valid = is_plausible(sample.cpu_milli, size.cpu_milli);
        if !is_valid || !is_fresh(self.last_at, sample.at, self.step) {
            self.recent_cpu_milli = [None; RECENT_STEPS];
        }
        (self.last_at, self.size) = (sample.at, size);
        if !is_valid {
            return;
        }
        let cpu = sample.cpu_milli.min(size.cpu_milli);
        let memory = sample.memory_mib.filter(|mib| is_plausible(*mib, size.memory_mib));
        let memory = memory.map(|mib| mib.min(size.memory_mib));

        let is_error = exceeds_peak(&self.cpu, cpu, size.cpu_milli)
            || memory.is_some_and(|mib| exceeds_peak(&self.memory, mib, size.memory_mib));
        self.error_rate += (f32::from(u8::from(is_error)) - self.error_rate) / ERROR_STEPS;
        self.cpu.add(cpu, size.cpu_milli);
        self.profile.add(sample.at.0, cpu, size.cpu_milli);
        if let Some(mib) = memory {
            self.memory.add(mib, size.memory_mib);
        }
        self.recent_cpu_milli.rotate_right(1);
        (self.recent_cpu_milli[0], self.recent_memory_mib) = (Some(cpu), memory);
        self.samples = self.samples.saturating_add(1);
    }

    /// Returns `None` unless the last three samples were valid, and the newest is at most three
    /// steps from `now`.
    pub fn forecast(&self, now: Timestamp) -> Option<VmForecast> {
        if !is_fresh(self.last_at, now, self.step) {
            return None;
        }
        // `None` is less than any value.
        let sustained_cpu_milli = self.recent_cpu_milli.into_iter().min().flatten()?;
        let has_memory =
            self.recent_memory_mib.is_some() && self.memory.samples() * 4 >= self.cpu.samples() * 3;
        let load = |read: fn(&QuantileSketch) -> u32| Load {
            cpu_milli: read(&self.cpu),
            memory_mib: if has_memory { read(&self.memory) } else { self.size.memory_mib },
        };
        let (mean, peak) = (load(QuantileSketch::mean), load(|it| it.quantile(PEAK_PERMILLE)));
        let history = Millis(u64::from(self.samples).saturating_mul(self.step.0));
        let coverage = history.0.min(CONFIDENT_MS) as f32 / CONFIDENT_MS as f32;
        let accuracy = (1.0 - self.error_rate / ERROR_RATE_MAX).max(0.0);
        Some(VmForecast {
            recent: Load {
                cpu_milli: self.recent_cpu_milli[0]?,
                memory_mib: self.recent_memory_mib.unwrap_or(self.size.memory_mib),
            },
            recent_at: self.last_at,
            sustained_cpu_milli,
            mean,
            p95: load(|it| it.quantile(950)),
            peak,
            memory_max_mib: has_memory.then(|| self.memory.quantile(1_000)),
            daily: self.profile.build(mean.cpu_milli, peak.cpu_milli),
            history,
            confidence_permille: (coverage * accuracy * 1_000.0).round() as u32,
        })
    }
}

/// Whether `value` exceeds the predicted peak by more than 5 % of the VM's size.
fn exceeds_peak(sketch: &QuantileSketch, value: u32, size: u32) -> bool {
    sketch.samples() > 0 && value.saturating_sub(size / 20) > sketch.quantile(PEAK_PERMILLE)
}

pub(super) fn is_fresh(at: Timestamp, now: Timestamp, step: Millis) -> bool {
    at.0.abs_diff(now.0) <= step.0.saturating_mul(RECENT_STEPS as u64)
}

/// Allows a margin, because a counter is not read at exactly the time of its sample.
pub(super) fn is_plausible(value: u32, limit: u32) -> bool {
    limit > 0 && value.saturating_sub(limit) <= limit / 4
}
