//! Generates VM sizes like those of a public cloud.

use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ByteCount, VcpuCount};

use super::cluster::{IMAGES, image};

/// vCPU counts, each with the percentage of VMs that have at most that many.
const SIZES: [(u32, u32); 7] = [(1, 25), (2, 55), (4, 77), (8, 89), (16, 95), (32, 98), (48, 100)];

/// A reproducible sequence of VMs.
#[derive(Debug)]
pub(super) struct CloudMix(blake3::OutputReader);

impl CloudMix {
    pub(super) fn new(seed: u32) -> Self {
        Self(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof())
    }

    /// Returns a random number below `limit`.
    pub(super) fn below(&mut self, limit: u32) -> u32 {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        u32::from_le_bytes(bytes) % limit
    }

    /// Returns a VM with 2, 4 or 8 GiB per vCPU. VMs with more than 16 vCPUs have 4.
    pub(super) fn next_spec(&mut self) -> VmSpec {
        let percentile = self.below(100);
        let (cpus, _) = SIZES[SIZES.partition_point(|(_, share)| *share <= percentile)];
        let gib_per_cpu = if cpus > 16 { 4 } else { [2, 4, 4, 8][self.below(4) as usize] };
        let image = image(self.below(IMAGES.into()) as u8);
        VmSpec::new(VcpuCount(cpus), ByteCount::gib(u64::from(cpus) * gib_per_cpu), image)
    }
}
