//! Right-sizing advice.

use novacron_protocol::api::vm::VmRef;
use novacron_protocol::scheduling::forecast::SizeAdvice;
use novacron_protocol::{ByteCount, Millis, VcpuCount};

use super::model::VmForecast;
use super::profile::HOUR_MS;
use crate::resources::vm::Vm;

/// The history needed to recommend a smaller size: a week, with an allowance for gaps.
pub const SHRINK_HISTORY: Millis = Millis(6 * 24 * HOUR_MS);
const GROW_HISTORY: Millis = Millis(24 * HOUR_MS);
const SHRINK_CONFIDENCE_PERMILLE: u32 = 800;
const MEMORY_UNIT_MIB: u64 = 512;

/// Recommends another size for `vm`, or returns `None` if it fits or too little is known.
pub fn advise(vm: &Vm, forecast: &VmForecast) -> Option<SizeAdvice> {
    let (cpus, memory) = (vm.spec.cpus, vm.spec.memory);
    let mut reasons = Vec::new();
    let mut resize = |resource: &str, size: u64, unit: u64, p95: u32, peak: u32| {
        let percent = |used: u32| (u64::from(used) * 100).div_ceil(size.max(1));
        // The demand of a saturated VM is unknown, so it grows by half.
        if forecast.history >= GROW_HISTORY && percent(p95) > 90 {
            reasons.push(format!("{resource} use exceeds 90% for at least 5% of the time"));
            return Some((size + size / 2).next_multiple_of(unit));
        }
        // With this headroom and minimum saving, a resized VM does not get the opposite advice.
        let needed = (u64::from(peak) * 4 / 3).max(1).next_multiple_of(unit);
        let is_oversized = forecast.history >= SHRINK_HISTORY
            && forecast.confidence_permille >= SHRINK_CONFIDENCE_PERMILLE
            && needed * 4 <= size * 3;
        is_oversized.then(|| {
            reasons.push(format!("{resource} use peaks at {}%", percent(peak)));
            needed
        })
    };
    let (p95, peak) = (forecast.p95, forecast.peak);
    let cpu_milli = resize("CPU", u64::from(cpus.0) * 1_000, 1_000, p95.cpu_milli, peak.cpu_milli);
    // A lack of memory kills processes, so the maximum counts instead of a percentile.
    let memory_mib = forecast
        .memory_max_mib
        .and_then(|max| resize("memory", memory.0 >> 20, MEMORY_UNIT_MIB, p95.memory_mib, max));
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
