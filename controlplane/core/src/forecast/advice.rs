//! Right-sizing advice.

use novacron_protocol::scheduling::forecast::SizeAdvice;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ByteCount, Millis, VcpuCount, VmRef};

use super::model::VmForecast;
use super::profile::HOUR_MS;
use crate::resources::vm::Vm;

/// The history needed to recommend a smaller size: a week, with an allowance for gaps.
pub const SHRINK_HISTORY: Millis = Millis(6 * 24 * HOUR_MS);
const GROW_HISTORY: Millis = Millis(24 * HOUR_MS);
const SHRINK_CONFIDENCE_PERMILLE: u32 = 800;
const MEMORY_UNIT_MIB: u64 = 512;
/// How many sizes are tried to find one that the VM's hardware allows.
const CANDIDATES_MAX: u64 = 64;

/// A resource in the units of [`super::Load`].
#[derive(Debug, Clone, Copy, strum::Display)]
enum SizedResource {
    #[strum(to_string = "CPU")]
    Cpu,
    #[strum(to_string = "memory")]
    Memory,
}

impl SizedResource {
    /// Rounds `amount` up to a size that suits the CPU topology, NUMA nodes and hugepages of
    /// `spec`. Hotplug limits are raised as needed.
    fn round_up(self, spec: &VmSpec, amount: u64) -> Option<u64> {
        let unit: u64 = match self {
            Self::Cpu => 1_000,
            Self::Memory => MEMORY_UNIT_MIB,
        };
        let first = amount.div_ceil(unit).max(1);
        (first..first + CANDIDATES_MAX).map(|units| units * unit).find(|&size| {
            let mut resized = spec.clone();
            match self {
                Self::Cpu => resized.cpus = VcpuCount((size / unit) as u32),
                Self::Memory => resized.memory = ByteCount::mib(size),
            }
            resized.cpus_max = spec.cpus_max.map(|max| max.max(resized.cpus));
            if let Some(max) = spec.memory_hotplug_max {
                resized.memory = resized.memory.round_up(novacron_protocol::vm::MEMORY_BLOCK);
                resized.memory_hotplug_max = Some(max.max(resized.memory));
            }
            resized.memory_max = spec.memory_max.map(|max| max.max(resized.memory));
            resized.errors().len() <= spec.errors().len()
        })
    }
}

/// Recommends another size for `vm`, or returns `None` if it fits or too little is known.
pub fn advise(vm: &Vm, forecast: &VmForecast) -> Option<SizeAdvice> {
    let (cpus, memory) = (vm.spec.cpus, vm.spec.memory);
    let mut reasons = Vec::new();
    let mut resize = |resource: SizedResource, size: u64, p95: u32, peak: u32| {
        let percent = |used: u32| (u64::from(used) * 100).div_ceil(size.max(1));
        // The demand of a saturated VM is unknown, so it grows by half.
        if forecast.history >= GROW_HISTORY && percent(p95) > 90 {
            let larger = resource.round_up(&vm.spec, size + size / 2)?;
            reasons.push(format!("{resource} use exceeds 90% for at least 5% of the time"));
            return Some(larger);
        }
        if forecast.history < SHRINK_HISTORY
            || forecast.confidence_permille < SHRINK_CONFIDENCE_PERMILLE
        {
            return None;
        }
        // With this headroom and minimum saving, a resized VM does not get the opposite advice.
        let needed = resource.round_up(&vm.spec, u64::from(peak) * 4 / 3)?;
        (needed * 4 <= size * 3).then(|| {
            reasons.push(format!("{resource} use peaks at {}%", percent(peak)));
            needed
        })
    };
    let (p95, peak) = (forecast.p95, forecast.peak);
    let cpu_milli =
        resize(SizedResource::Cpu, u64::from(cpus.0) * 1_000, p95.cpu_milli, peak.cpu_milli);
    // A lack of memory kills processes, so the maximum counts instead of a percentile.
    let memory_mib = forecast
        .memory_max_mib
        .and_then(|max| resize(SizedResource::Memory, memory.0 >> 20, p95.memory_mib, max));
    (!reasons.is_empty()).then(|| SizeAdvice {
        vm: VmRef { id: vm.meta.id, name: vm.meta.name.clone() },
        project: vm.meta.project.clone(),
        cpus,
        memory,
        recommended_cpus: cpu_milli.map_or(cpus, |milli| VcpuCount((milli / 1_000) as u32)),
        recommended_memory: memory_mib.map_or(memory, ByteCount::mib),
        reasons,
    })
}
