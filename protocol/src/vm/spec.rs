//! What the user asks of a VM. Everything placement and the agent need, nothing about where it runs.

use serde::{Deserialize, Serialize};

use super::cloud_init::CloudInit;
use super::device::{DataDisk, DiskPlace, Display, Firmware, LocalName, NetworkCard, serial_of};
use super::policy::{HaPolicy, OnDisconnect, OnDrift};
use crate::limits::{
    DISK_MAX, DISKS_MAX, MEMORY_MAX, MEMORY_MIN, NETWORKS_MAX, PRIORITY_MAX, VCPUS_MAX, VCPUS_MIN,
};
use crate::replica::Every;
use crate::{ByteCount, ImageId, Labels, VcpuCount};

mod encoding;

/// What a VM should have and how it should be treated. All but the first three has a default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmSpec {
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    /// What it boots from. A VM keeps its image. All zeros is none: it boots from the first of its `disks`,
    /// as one that was adopted does.
    pub image: ImageId,
    /// Size of the root disk as the guest sees it; `None` is the size of the image's disk. Must
    /// not be smaller than that. Ignored by an image without a disk.
    #[serde(default)]
    pub disk: Option<ByteCount>,
    /// What the VM itself is called by: for selection, and for spreading.
    #[serde(default)]
    pub labels: Labels,
    /// Labels that a host must carry to run this VM.
    #[serde(default)]
    pub host_labels: Labels,
    /// Virtual CPUs that it can grow to while it runs; `None` is `cpus`.
    #[serde(default)]
    pub cpus_max: Option<VcpuCount>,
    /// Memory that it can grow to while it runs, and that its host keeps free for it; `None` is `memory`.
    #[serde(default)]
    pub memory_max: Option<ByteCount>,
    /// A CPU model that the hypervisor knows, such as `Skylake-Server`; `None` is the host's own.
    #[serde(default)]
    pub cpu_model: Option<LocalName>,
    /// A machine type that the hypervisor knows; `None` is its newest `q35` (`virt` on ARM).
    #[serde(default)]
    pub machine: Option<LocalName>,
    #[serde(default)]
    pub firmware: Firmware,
    #[serde(default)]
    pub display: Display,
    /// How the root disk is attached, and where it is kept.
    #[serde(default)]
    pub root: DiskPlace,
    /// Further disks. One that is taken out of this list is detached, and is a volume from then on.
    #[serde(default)]
    pub disks: Vec<DataDisk>,
    /// Network cards; one on the host's default network when not given.
    #[serde(default = "one_card")]
    pub networks: Vec<NetworkCard>,
    #[serde(default)]
    pub cloud_init: CloudInit,
    /// An image with a raw disk that is put into the VM's CD drive.
    #[serde(default)]
    pub iso: Option<ImageId>,
    /// Who goes first where not all fit, 0 to 100; higher is first.
    #[serde(default)]
    pub priority: u8,
    /// What its host does with it while no member is heard.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = String, example = "stop-after 10m"))]
    pub on_disconnect: OnDisconnect,
    /// What becomes of it when somebody on its host starts, stops, pauses or resumes it.
    #[serde(default)]
    pub on_drift: OnDrift,
    /// What becomes of it when its host is lost.
    #[serde(default)]
    pub ha: HaPolicy,
    /// How often its disks are copied, as they are at one moment, to another host. When its own is lost, it begins
    /// there from the last copy, and nowhere else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, example = "15m"))]
    pub replicate: Option<Every>,
}

fn one_card() -> Vec<NetworkCard> {
    vec![NetworkCard::default()]
}

/// A field of a spec that cannot be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecError {
    /// Its path, as `networks/0/vlan`.
    pub field: String,
    pub message: String,
}

/// When a changed field of a spec begins to count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Effect {
    /// At once; the guest notices nothing.
    Now,
    /// At once where the guest and its hypervisor can, and else when the VM is next started.
    Live,
    /// When the VM is next started.
    NextStart,
}

impl VmSpec {
    /// A VM of that size with every default.
    pub fn new(cpus: VcpuCount, memory: ByteCount, image: ImageId) -> Self {
        Self {
            cpus,
            memory,
            image,
            disk: None,
            labels: Labels::default(),
            host_labels: Labels::default(),
            cpus_max: None,
            memory_max: None,
            cpu_model: None,
            machine: None,
            firmware: Firmware::default(),
            display: Display::default(),
            root: DiskPlace::default(),
            disks: Vec::new(),
            networks: one_card(),
            cloud_init: CloudInit::default(),
            iso: None,
            priority: 0,
            on_disconnect: OnDisconnect::default(),
            on_drift: OnDrift::default(),
            ha: HaPolicy::default(),
            replicate: None,
        }
    }

    /// Every field that is out of its bounds, not only the first.
    pub fn errors(&self) -> Vec<SpecError> {
        let mut errors = Errors::default();
        errors.range("cpus", self.cpus, VcpuCount(VCPUS_MIN), VcpuCount(VCPUS_MAX));
        if let Some(max) = self.cpus_max {
            errors.range("cpus_max", max, self.cpus, VcpuCount(VCPUS_MAX));
        }
        errors.range("memory", self.memory, MEMORY_MIN, MEMORY_MAX);
        if let Some(max) = self.memory_max {
            errors.range("memory_max", max, self.memory, MEMORY_MAX);
        }
        if let Some(disk) = self.disk {
            errors.range("disk", disk, ByteCount(1), DISK_MAX);
        }
        errors.range("priority", self.priority, 0, PRIORITY_MAX);
        self.disk_errors(&mut errors);
        self.network_errors(&mut errors);
        if let Some((field, message)) = self.cloud_init.error() {
            errors.push(&format!("cloud_init/{field}"), message);
        }
        if let Some(message) = self.on_disconnect.error() {
            errors.push("on_disconnect", message);
        }
        if let Some(message) = self.replicate.and_then(Every::error) {
            errors.push("replicate", message);
        }
        if self.replicate.is_some() && self.image == ImageId::NONE {
            let message =
                "is not for a VM that was adopted: its disks are where somebody else made them";
            errors.push("replicate", message.to_owned());
        }
        errors.0
    }

    fn disk_errors(&self, errors: &mut Errors) {
        if self.disks.len() > DISKS_MAX {
            errors.push("disks", format!("a VM has at most {DISKS_MAX} data disks"));
        }
        for (at, disk) in self.disks.iter().enumerate() {
            errors.range(&format!("disks/{at}/size"), disk.size, ByteCount::mib(1), DISK_MAX);
            let serial = serial_of(&disk.name);
            if self.disks[..at].iter().any(|other| serial_of(&other.name) == serial) {
                let text = format!("another disk is {serial}, as far as guests see names");
                errors.push(&format!("disks/{at}/name"), text);
            }
            let same = |other: &DataDisk| disk.volume.is_some() && other.volume == disk.volume;
            if self.disks[..at].iter().any(same) {
                errors.push(&format!("disks/{at}/volume"), "another disk has it".to_owned());
            }
        }
    }

    fn network_errors(&self, errors: &mut Errors) {
        if self.networks.len() > NETWORKS_MAX {
            errors.push("networks", format!("a VM has at most {NETWORKS_MAX} network cards"));
        }
        for (at, card) in self.networks.iter().enumerate() {
            if let Some((field, message)) = card.error() {
                errors.push(&format!("networks/{at}/{field}"), message);
            }
            let same = |other: &NetworkCard| card.mac.is_some() && other.mac == card.mac;
            if self.networks[..at].iter().any(same) {
                errors.push(&format!("networks/{at}/mac"), "another card has it".to_owned());
            }
        }
    }

    /// All that its guest may come to have of its host's memory while it runs. Whoever counts memory counts this:
    /// a balloon can always be let out.
    pub fn memory_limit(&self) -> ByteCount {
        self.memory_max.map_or(self.memory, |max| max.max(self.memory))
    }

    /// The same for another VM, without what only one may have.
    #[must_use]
    pub fn for_clone(&self) -> Self {
        let mut spec = self.clone();
        spec.cloud_init.hostname = None;
        for card in &mut spec.networks {
            card.mac = None;
        }
        for disk in &mut spec.disks {
            disk.volume = None;
        }
        spec
    }

    /// When a change of `field`, or of something in it, begins to count.
    pub fn effect_of(field: &str) -> Effect {
        match field.split('/').next().unwrap_or_default() {
            "labels" | "host_labels" | "priority" | "on_disconnect" | "on_drift" | "ha"
            | "replicate" => Effect::Now,
            "cpus" | "memory" | "disk" | "disks" => Effect::Live,
            _ => Effect::NextStart,
        }
    }

    /// Whether it has more than a guest that was started with `before` can get while it runs.
    pub fn outgrows(&self, before: &Self) -> bool {
        self.cpus > before.cpus_max.unwrap_or(before.cpus) || self.memory > before.memory_limit()
    }

    /// The latest that a change from `before` to this begins to count; `None` when they are the same.
    pub fn effect_since(&self, before: &Self) -> Option<Effect> {
        // The same fields as in `effect_of`; any other counts from the next start on.
        let Self { labels, host_labels, priority, on_disconnect, on_drift, ha, replicate, .. } =
            before.clone();
        let policies = Self { on_disconnect, on_drift, ha, replicate, ..self.clone() };
        let as_before = Self { labels, host_labels, priority, ..policies };
        let Self { cpus, memory, disk, disks, .. } = before.clone();
        match () {
            () if self == before => None,
            () if as_before == *before => Some(Effect::Now),
            () if self.outgrows(before) => Some(Effect::NextStart),
            () if Self { cpus, memory, disk, disks, ..as_before } == *before => Some(Effect::Live),
            () => Some(Effect::NextStart),
        }
    }

    /// No encoding of it is longer. Cheap: it is asked for with every placement.
    pub fn encoded_len_max(&self) -> usize {
        /// Numbers, sizes, digests, choices, and the lengths of all lists.
        const FIXED: usize = 256;
        /// Two names, or a name and a few numbers.
        const DEVICE: usize = 160;
        let labels = self.labels.encoded_len_max() + self.host_labels.encoded_len_max();
        let devices = self.disks.len() + self.networks.len() + 3;
        FIXED + labels + devices * DEVICE + self.cloud_init.encoded_len_max()
    }
}

/// Errors as they are found.
#[derive(Default)]
struct Errors(Vec<SpecError>);

impl Errors {
    fn push(&mut self, field: &str, message: String) {
        self.0.push(SpecError { field: field.to_owned(), message });
    }

    fn range<T: PartialOrd + std::fmt::Display>(&mut self, field: &str, value: T, min: T, max: T) {
        if value < min || value > max {
            self.push(field, format!("must be {min} to {max}, not {value}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Digest, VolumeId};

    #[test]
    fn a_clone_has_no_name_and_no_address_of_its_source() {
        let mut spec = VmSpec::new(VcpuCount(1), ByteCount::gib(1), ImageId(Digest::of(b"")));
        let plain = spec.clone();
        spec.cloud_init.hostname = Some("www".parse().unwrap());
        spec.networks[0].mac = Some("52:54:00:12:34:56".parse().unwrap());
        assert_eq!(spec.for_clone(), plain);
    }

    #[test]
    fn disks_that_a_guest_could_not_tell_apart_are_refused() {
        let disk = |name: &str| DataDisk {
            name: name.parse().unwrap(),
            size: ByteCount::gib(1),
            bus: Default::default(),
            cache: Default::default(),
            pool: None,
            volume: None,
        };
        let mut spec = VmSpec::new(VcpuCount(1), ByteCount::gib(1), ImageId(Digest::of(b"")));
        spec.disks = vec![disk("postgres-data-volume-1"), disk("postgres-data")];
        assert_eq!(spec.errors(), []);
        spec.disks.push(disk("postgres-data-volume-2"));
        let fields: Vec<String> = spec.errors().into_iter().map(|error| error.field).collect();
        assert_eq!(fields, ["disks/2/name"]);
        spec.disks.pop();
        spec.disks[0].volume = Some(VolumeId::from_uuid(uuid::Uuid::nil()));
        assert_eq!(spec.errors(), []);
        spec.disks[1].volume = spec.disks[0].volume;
        assert_eq!(spec.errors()[0].field, "disks/1/volume");
    }
}
