//! The machine version and virtual CPU that a VM keeps on every host.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::LocalName;
use crate::encoding::tagged::is_default;

/// Values of `cpu_model` that name a libvirt CPU mode, which derives the CPU from the host's.
pub const CPU_MODES: [&str; 3] = ["host-passthrough", "host-model", "maximum"];

/// The `machine` and `cpu_model` of a VM's spec, resolved when the VM was placed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PlatformPin {
    /// Versioned QEMU machine type, such as `pc-q35-7.2`.
    pub machine: LocalName,
    /// QEMU CPU model, or a libvirt CPU mode such as `host-model`.
    pub cpu_model: LocalName,
    /// CPU features that are enabled on top of the model.
    #[schema(value_type = Vec<String>)]
    pub cpu_features: CpuFeatures,
    /// Version of NovaCron's choice of devices and their tuning. Omitted if it is 1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hardware_version: HardwareVersion,
    /// PCI position of the cloud-init seed, once disks were attached to or detached from the
    /// running guest. Until then the seed follows all disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed_pci_slot: Option<u8>,
}

/// A set of default devices and their tuning. A VM keeps its version until it is repinned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Serialize, Deserialize, utoipa::ToSchema)]
pub struct HardwareVersion(pub u8);

impl HardwareVersion {
    /// The hardware of release 0.2.0, and of adopted domains.
    pub const V1: Self = Self(1);
    /// Adds direct I/O, NIC queues, free page reporting, timer policies, a generation id, a
    /// watchdog, a panic device and a bridge for hot-plug.
    pub const V2: Self = Self(2);
}

impl Default for HardwareVersion {
    fn default() -> Self {
        Self::V1
    }
}

impl fmt::Display for PlatformPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "machine {}, ", self.machine)?;
        if self.hardware_version > HardwareVersion::V1 {
            write!(f, "hardware version {}, ", self.hardware_version.0)?;
        }
        write!(f, "CPU {}", self.cpu_model)?;
        match self.cpu_features.0.count_ones() {
            0 => Ok(()),
            count => write!(f, " with {count} baseline feature(s)"),
        }
    }
}

/// A set of the x86 CPU features that can be part of a baseline, the CPU that hosts have in common.
///
/// It is a bit set, because every VM stores one and the scheduler compares it with every host's.
/// JSON lists libvirt's feature names. Other names are ignored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CpuFeatures(u128);

/// Names of the bits of [`CpuFeatures`], lowest first. The order is stored, so only append.
///
/// These are instruction sets, and the mitigations from QEMU's "Recommendations for KVM CPU model
/// configuration on x86 hosts". Features that would tie a VM to its host are left out: `invtsc`,
/// nested virtualization, and those that updates have withdrawn (TSX, MPX, `xsaves`).
const FEATURE_NAMES: &str = "\
    ssse3 sse4.1 sse4.2 sse4a popcnt cx16 lahf_lm aes pclmuldq xsave xsaveopt xsavec xgetbv1 \
    xsaveerptr avx avx2 fma f16c bmi1 bmi2 abm movbe adx rdrand rdseed rdtscp rdpid fsgsbase erms \
    fsrm smep smap umip pku pcid invpcid pdpe1gb arat tsc-deadline tsc_adjust 3dnowprefetch \
    clflushopt clwb clzero wbnoinvd serialize movdiri movdir64b sha-ni gfni vaes vpclmulqdq \
    avx-vnni avx512f avx512dq avx512cd avx512bw avx512vl avx512ifma avx512vbmi avx512vbmi2 \
    avx512vnni avx512bitalg avx512-vpopcntdq avx512-bf16 avx512-fp16 \
    spec-ctrl stibp ssbd md-clear flush-l1d ibpb ibrs amd-stibp amd-ssbd virt-ssbd amd-no-ssb \
    auto-ibrs arch-capabilities rdctl-no ibrs-all skip-l1dfl-vmentry ssb-no mds-no \
    pschange-mc-no taa-no fb-clear sbdr-ssdp-no fbsdp-no psdp-no pbrsb-no gds-no rfds-no rfds-clear";

impl CpuFeatures {
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the features of this set that `other` lacks.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Iterates over libvirt's names of the features.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let all = FEATURE_NAMES.split(' ').enumerate();
        all.filter(move |(bit, _)| self.0 & (1 << bit) != 0).map(|(_, name)| name)
    }
}

impl<S: AsRef<str>> FromIterator<S> for CpuFeatures {
    fn from_iter<I: IntoIterator<Item = S>>(names: I) -> Self {
        let bit = |name: S| FEATURE_NAMES.split(' ').position(|known| known == name.as_ref());
        Self(names.into_iter().filter_map(bit).fold(0, |bits, bit| bits | (1_u128 << bit)))
    }
}

impl fmt::Display for CpuFeatures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().collect::<Vec<_>>().join(", "))
    }
}

impl Serialize for CpuFeatures {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match serializer.is_human_readable() {
            true => serializer.collect_seq(self.names()),
            false => serializer.serialize_u128(self.0),
        }
    }
}

impl<'de> Deserialize<'de> for CpuFeatures {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match deserializer.is_human_readable() {
            true => Vec::<String>::deserialize(deserializer).map(Self::from_iter),
            false => u128::deserialize(deserializer).map(Self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::tagged;

    #[test]
    fn every_cpu_feature_has_its_own_bit_and_survives_both_encodings() {
        let all: CpuFeatures = FEATURE_NAMES.split(' ').chain(["invtsc"]).collect();
        assert!(all.names().eq(FEATURE_NAMES.split_whitespace()));
        assert_eq!(tagged::decode(&tagged::encode(&all).unwrap(), 18), Ok(all));
        let json = serde_json::to_string(&all).unwrap();
        assert!(json.starts_with(r#"["ssse3","#));
        assert_eq!(serde_json::from_str::<CpuFeatures>(&json).unwrap(), all);
    }
}
