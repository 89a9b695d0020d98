//! The VM spec: the user's description of a VM, independent of its host.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::cloud_init::CloudInit;
use super::device::{
    CdDrive, DataDisk, DiskBus, DiskOptions, DisplayKind, Firmware, Nic, NicModel, serial_of,
};
use super::health::HealthCheck;
use super::platform::{
    BiosUuid, BootDevice, Chipset, ClockOffset, CpuTopology, OsProfile, Platform, ScsiController,
    VideoModel,
};
use super::policy::{
    HaPolicy, OnDisconnect, OnDrift, OnHostShutdown, RecoveryPointObjective, StopTimeout,
};
use crate::blueprint::{BLUEPRINT_LABEL, BLUEPRINT_SITE_LABEL};
use crate::encoding::tagged::{self, sparse_struct};
use crate::limits::VCPUS_WITHOUT_IOMMU_MAX;
use crate::scheduling::cloud::CloudPolicy;
use crate::scheduling::dedicated::DedicatedResources;
use crate::scheduling::rules::PlacementRules;
use crate::storage::missing::DiskIds;
use crate::storage::pool::DiskCache;
use crate::storage::replica::{ReplicatedDisks, Replication};
use crate::{Bounded as _, ByteCount, ImageId, Labels, LocalName, SpecError, VcpuCount};

/// The unit in which Linux on x86-64 and ARM brings hot-plugged memory online.
pub const MEMORY_BLOCK: ByteCount = ByteCount::mib(128);

sparse_struct! {
    defaults = VmSpec::new(VcpuCount(0), ByteCount::ZERO, None);
    required = "cpus", "memory";

    /// Hardware and policies of a VM.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
    #[serde(deny_unknown_fields)]
    pub struct VmSpec {
        /// Number of vCPUs.
        pub cpus: VcpuCount,
        /// Memory size, rounded up to whole MiB.
        pub memory: ByteCount,
        /// The image to boot from. It is required for a new VM, and only a rebuild changes it. A VM
        /// that was adopted or came from an import source has no image, and boots from the first of its `disks`.
        #[serde(default)]
        pub image: Option<ImageId>,
        /// Virtual size of the root disk. The default and minimum is the size of the image's disk.
        /// Ignored if the image has no disk.
        #[serde(default)]
        pub disk: Option<ByteCount>,
        /// Labels of the VM, used by selectors.
        #[serde(default)]
        pub labels: Labels,
        /// Labels that a host must carry to run this VM.
        #[serde(default)]
        pub host_labels: Labels,
        /// Affinity, spread, tolerations and other rules for the choice of a host.
        #[serde(default)]
        pub placement: PlacementRules,
        /// Pinned CPUs, hugepages, NUMA nodes and devices. Changes need a stopped VM.
        #[serde(default)]
        pub dedicated: DedicatedResources,
        /// Maximum number of vCPUs for hotplug. Defaults to `cpus`.
        #[serde(default)]
        pub cpus_max: Option<VcpuCount>,
        /// Maximum memory for ballooning, all of which is reserved on the host. Defaults to
        /// `memory`.
        #[serde(default)]
        pub memory_max: Option<ByteCount>,
        /// Maximum memory for hotplug, which is not reserved on the host. `memory` must then be a
        /// multiple of 128 MiB.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub memory_hotplug_max: Option<ByteCount>,
        /// QEMU CPU model, such as `Skylake-Server`, or `host-model` or `host-passthrough`.
        /// Defaults to the best CPU that the cluster's hosts share when the VM is placed.
        #[serde(default)]
        pub cpu_model: Option<LocalName>,
        /// QEMU machine type. Defaults to `q35` (`virt` on ARM). A type without a version is pinned
        /// to the newest version that the cluster's hosts share.
        #[serde(default)]
        pub machine: Option<LocalName>,
        /// Boot firmware.
        #[serde(default)]
        pub firmware: Firmware,
        /// System UUID that the guest sees, to which licences may be tied. Defaults to the VM's id.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<String>, format = "uuid")]
        pub bios_uuid: Option<BiosUuid>,
        /// Graphical display. Defaults to `none` for Linux, otherwise `vnc`.
        #[serde(default)]
        pub display: Option<DisplayKind>,
        /// Kind of guest OS. `linux` defaults to virtio devices; the others to SATA and e1000e.
        #[serde(default)]
        pub os: OsProfile,
        /// UEFI Secure Boot with Microsoft's keys. On by default for Windows on UEFI.
        #[serde(default)]
        pub secure_boot: Option<bool>,
        /// Emulated TPM 2.0. On by default for Windows on UEFI.
        #[serde(default)]
        pub tpm: Option<bool>,
        /// Hyper-V enlightenments, which need KVM. On by default for Windows.
        #[serde(default)]
        pub hyperv: Option<bool>,
        /// Time base of the real-time clock. Defaults to `localtime` for Windows, otherwise `utc`.
        #[serde(default)]
        pub clock: Option<ClockOffset>,
        /// CPU topology. Defaults to one socket for Windows, otherwise one socket per vCPU.
        #[serde(default)]
        pub topology: Option<CpuTopology>,
        /// Graphics adapter of a VM with a display. Defaults to `vga` (`virtio` on ARM).
        #[serde(default)]
        pub video: Option<VideoModel>,
        /// Whether the guest has an Intel HD Audio device. Its output is discarded.
        #[serde(default)]
        pub sound: bool,
        /// Controller of the disks on the `scsi` bus.
        #[serde(default)]
        pub scsi_controller: ScsiController,
        /// Devices to boot from. Defaults to `disk`, then `cdrom`. Ignored for a kernel image.
        #[serde(default = "disk_then_cdrom")]
        #[schema(value_type = std::collections::BTreeSet<BootDevice>)]
        pub boot_order: Vec<BootDevice>,
        /// After a host boot, VMs with lower numbers start first. VMs without one start at once.
        #[serde(default)]
        pub start_order: Option<u16>,
        /// Seconds that VMs with a higher `start_order` wait after this VM starts, at most 600.
        #[serde(default)]
        pub start_delay_s: u16,
        /// Bus, cache mode and storage pool of the root disk.
        #[serde(default)]
        pub root: DiskOptions,
        /// Data disks. A disk removed from this list is detached and becomes a volume.
        #[serde(default)]
        pub disks: Vec<DataDisk>,
        /// NICs. Defaults to one NIC on the host's default network.
        #[serde(default = "one_nic")]
        pub networks: Vec<Nic>,
        /// First-boot configuration.
        #[serde(default)]
        pub cloud_init: CloudInit,
        /// CD drives. Adding or removing a drive needs a restart; changing its image does not.
        #[serde(default)]
        pub cdroms: Vec<CdDrive>,
        /// Scheduling priority from 0 to 100. Higher priorities are placed first when capacity is
        /// short.
        #[serde(default)]
        pub priority: u8,
        /// Policy for the VM while its host cannot reach the control plane. `keep` leaves the VM
        /// running. `stop-after DURATION` stops it after that delay. `fence` forces it off, so that
        /// another host can safely start it.
        #[serde(default)]
        #[schema(value_type = String, example = "stop-after 10m")]
        pub on_disconnect: OnDisconnect,
        /// How to handle power state changes made outside NovaCron.
        #[serde(default)]
        pub on_drift: OnDrift,
        /// Whether the guest is shut down, saved or migrated when its host shuts down or reboots.
        #[serde(default)]
        pub on_host_shutdown: OnHostShutdown,
        /// Policy for the VM when its host fails. `restart` starts it on another host from its disk
        /// replica, and requires `replicate`. `recreate` starts it from its image, without its data.
        /// `restore` starts it from its latest backup.
        #[serde(default)]
        pub ha: HaPolicy,
        /// Interval at which point-in-time copies of the disks are sent to another host, or `sync`
        /// to write to both hosts at once. On failover the VM starts only on that host, from the replica.
        #[serde(default)]
        #[schema(value_type = Option<String>, example = "15m")]
        pub replicate: Option<Replication>,
        /// Recovery point objective: an alert fires if the latest backup is older than this.
        #[serde(default)]
        #[schema(value_type = Option<String>, example = "26h")]
        pub rpo: Option<RecoveryPointObjective>,
        /// The check that the host runs in the guest. A rebuild or rollout fails unless it passes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub health: Option<Box<HealthCheck>>,
        /// Whether requests to delete the VM are rejected. A clone does not inherit this setting.
        #[serde(default)]
        pub delete_protection: bool,
        /// Time that the guest gets to shut down before it is forced off, from 1s to 10m.
        #[serde(default)]
        #[schema(value_type = String, example = "5m")]
        pub stop_timeout: StopTimeout,
        /// Free-form note about the VM: at most 1,024 characters, without control characters.
        #[serde(default)]
        pub description: String,
    }
}

crate::impl_tagged!(VmSpec);

fn disk_then_cdrom() -> Vec<BootDevice> {
    vec![BootDevice::Disk, BootDevice::Cdrom]
}

fn one_nic() -> Vec<Nic> {
    vec![Nic::default()]
}

/// When a change to a spec field takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
pub enum ChangeEffect {
    /// The spec change takes effect immediately, without affecting the guest.
    Now,
    /// The spec change takes effect immediately if guest and hypervisor support it, otherwise at
    /// the VM's next start.
    Live,
    /// The spec change takes effect when the VM is next started.
    NextStart,
}

impl VmSpec {
    /// Whether the VM has a synchronous replica.
    pub fn is_synchronous(&self) -> bool {
        self.replicate == Some(Replication::Sync)
    }

    /// Creates a spec with defaults for all other fields.
    pub fn new(cpus: VcpuCount, memory: ByteCount, image: impl Into<Option<ImageId>>) -> Self {
        Self {
            cpus,
            memory,
            image: image.into(),
            disk: None,
            labels: Labels::default(),
            host_labels: Labels::default(),
            dedicated: DedicatedResources::default(),
            placement: PlacementRules::default(),
            cpus_max: None,
            memory_max: None,
            memory_hotplug_max: None,
            cpu_model: None,
            machine: None,
            firmware: Firmware::default(),
            bios_uuid: None,
            display: None,
            os: OsProfile::default(),
            secure_boot: None,
            tpm: None,
            hyperv: None,
            clock: None,
            topology: None,
            video: None,
            sound: false,
            scsi_controller: ScsiController::default(),
            boot_order: disk_then_cdrom(),
            start_order: None,
            start_delay_s: 0,
            root: DiskOptions::default(),
            disks: Vec::new(),
            networks: one_nic(),
            cloud_init: CloudInit::default(),
            cdroms: Vec::new(),
            priority: 0,
            on_disconnect: OnDisconnect::default(),
            on_drift: OnDrift::default(),
            on_host_shutdown: OnHostShutdown::default(),
            ha: HaPolicy::default(),
            replicate: None,
            rpo: None,
            health: None,
            delete_protection: false,
            stop_timeout: StopTimeout::default(),
            description: String::new(),
        }
    }

    /// Describes the disks that a replica must be a copy of, given their `ids` and the number of
    /// times that they were rolled back.
    pub fn replicated_disks(&self, ids: &DiskIds, rollbacks: u32) -> ReplicatedDisks {
        let data_disks = self.disks.iter().map(|disk| (&disk.name, disk.pool.as_ref()));
        ReplicatedDisks::new(self.root.pool.as_ref(), data_disks, ids, rollbacks)
    }

    /// Validates the spec and returns all errors.
    pub fn errors(&self) -> Vec<SpecError> {
        let mut errors = SpecErrors(self.breaches());
        if self.cpus_max.is_some_and(|max| max < self.cpus) {
            errors.push("cpus_max", format!("must be at least `cpus`, {}", self.cpus));
        }
        if self.memory_max.is_some_and(|max| max < self.memory) {
            errors.push("memory_max", format!("must be at least `memory`, {}", self.memory));
        }
        if let Some(max) = self.memory_hotplug_max {
            if max < self.memory {
                errors.push(
                    "memory_hotplug_max",
                    format!("must be at least `memory`, {}", self.memory),
                );
            }
            if self.memory_max.is_some() || self.dedicated.has_pooled() {
                errors.push(
                    "memory_hotplug_max",
                    "cannot be combined with `memory_max` or dedicated resources",
                );
            }
            if self.memory.round_up(MEMORY_BLOCK) != self.memory {
                errors.push("memory", format!("must be a multiple of {MEMORY_BLOCK} for hotplug"));
            }
        }
        if self.start_delay_s > 0 && self.start_order.is_none() {
            errors.push("start_delay_s", "needs a start_order");
        }
        self.platform_errors(&mut errors);
        self.dedicated_errors(&mut errors);
        self.drive_errors(&mut errors);
        self.disk_errors(&mut errors);
        self.network_errors(&mut errors);
        self.cloud_errors(&mut errors);
        if let Some((field, message)) = self.cloud_init.error() {
            errors.push(&format!("cloud_init/{field}"), message);
        }
        if let Some((field, message)) = self.placement.error(&self.labels) {
            errors.push(&format!("placement/{field}"), message);
        }
        if self.placement.across_sites && self.host_labels.value("site").is_some() {
            errors.push("placement/across_sites", "cannot be combined with the host label `site`");
        }
        if let Some(message) = self.health.as_ref().and_then(|check| check.command_error()) {
            errors.push("health/command", message);
        }
        if let Some(message) = self.on_disconnect.error() {
            errors.push("on_disconnect", message);
        }
        // Unlike those of an imported VM, the disks of an adopted one are volumes.
        let is_adopted =
            self.image.is_none() && self.disks.first().is_none_or(|it| it.volume.is_some());
        if self.replicate.is_some() && is_adopted {
            let message = "is not supported for adopted VMs, whose disks NovaCron does not manage";
            errors.push("replicate", message);
        }
        if let Some(message) = self.ha.error(self.image.is_some(), self.replicate.is_some()) {
            errors.push("ha", message);
        }
        errors.0
    }

    /// Returns the machine-wide hardware, with the defaults of the `os` profile applied.
    pub fn platform(&self) -> Platform {
        let is_windows = self.os == OsProfile::Windows;
        let chipset = Chipset::of(self.machine.as_ref());
        let uefi = match self.firmware {
            Firmware::Default => is_windows || self.secure_boot == Some(true),
            Firmware::Uefi => true,
            Firmware::Bios => false,
        };
        let (display, disk_bus, nic_model) = match self.os {
            OsProfile::Linux => (DisplayKind::None, DiskBus::Virtio, NicModel::Virtio),
            _ => (DisplayKind::Vnc, chipset.emulated_bus(), NicModel::E1000e),
        };
        let clock = if is_windows { ClockOffset::Localtime } else { ClockOffset::Utc };
        // Desktop editions of Windows use only one or two sockets.
        let one_socket = CpuTopology { cores: self.cpus_max.unwrap_or(self.cpus).0, threads: 1 };
        Platform {
            uefi,
            secure_boot: self.secure_boot.unwrap_or(is_windows && uefi),
            tpm: self.tpm.unwrap_or(is_windows && uefi),
            hyperv: self.hyperv.unwrap_or(is_windows),
            bios_uuid: self.bios_uuid,
            clock: self.clock.unwrap_or(clock),
            topology: self.topology.or(is_windows.then_some(one_socket)),
            display: self.display.unwrap_or(display),
            video: self.video,
            sound: self.sound,
            scsi_controller: self.scsi_controller,
            disk_bus,
            nic_model,
        }
    }

    fn platform_errors(&self, errors: &mut SpecErrors) {
        let (platform, vcpus) = (self.platform(), self.cpus_max.unwrap_or(self.cpus).0);
        let is_i440fx = Chipset::of(self.machine.as_ref()) == Chipset::I440fx;
        if platform.secure_boot && (!platform.uefi || is_i440fx) {
            errors.push(
                "secure_boot",
                "needs UEFI firmware and a q35 machine; use these or set it to false",
            );
        }
        // OVMF 2022.11 has no drivers for SCSI controllers other than virtio-scsi; see
        // `findings/ovmf-scsi-controllers.sh`.
        if platform.uefi
            && self.root.bus == Some(DiskBus::Scsi)
            && self.scsi_controller != ScsiController::VirtioScsi
        {
            let message = "must be virtio-scsi for UEFI to boot from it; or set root.bus to sata";
            errors.push("scsi_controller", message);
        }
        if is_i440fx && vcpus > VCPUS_WITHOUT_IOMMU_MAX {
            errors.push(
                "machine",
                format!("must be q35 for more than {VCPUS_WITHOUT_IOMMU_MAX} vCPUs"),
            );
        }
        if self.topology.is_some_and(|topology| topology.sockets(vcpus).is_none()) {
            errors
                .push("topology", format!("must divide the VM's {vcpus} vCPUs into whole sockets"));
        }
        let order = &self.boot_order;
        if (1..order.len()).any(|at| order[..at].contains(&order[at])) {
            errors.push("boot_order", "must not list a device twice");
        }
    }

    /// Refuses the fields that a cloud host cannot honour, if the VM may be placed on one. A field
    /// that is not listed here as supported is refused.
    fn cloud_errors(&self, errors: &mut SpecErrors) {
        if self.placement.cloud == CloudPolicy::Never {
            return;
        }
        let mut plain = Self::new(self.cpus, self.memory, self.image);
        // Normalization assigns device addresses.
        (plain.root.slot, plain.root.pci_slot) = (self.root.slot, self.root.pci_slot);
        if self.root.cache == DiskCache::Auto {
            plain.root.cache = DiskCache::Auto;
        }
        if let Some(&Nic { slot, pci_slot, .. }) = self.networks.first() {
            plain.networks = vec![Nic { slot, pci_slot, ..Nic::default() }];
        }
        const SUPPORTED: [&str; 12] = [
            "disk",
            "labels",
            "host_labels",
            "placement",
            "cloud_init",
            "priority",
            "start_order",
            "start_delay_s",
            "on_drift",
            "delete_protection",
            "stop_timeout",
            "description",
        ];
        let nested = [
            self.cloud_init.network_config.is_some().then_some("cloud_init/network_config"),
            self.placement.preempt.then_some("placement/preempt"),
            self.placement.preemptible.then_some("placement/preemptible"),
        ];
        let changed = self.changed_fields(&plain).filter(|field| !SUPPORTED.contains(field));
        for field in changed.chain(nested.into_iter().flatten()) {
            let problem = match field {
                "networks" => "must be exactly one NIC with default settings on cloud hosts",
                _ => "is not supported on cloud hosts",
            };
            let hint = "leave it at its default, or set placement.cloud to `never`";
            errors.push(field, format!("{problem}; {hint}"));
        }
        if let Some(message) = self.cloud_init.archive_error() {
            errors.push("cloud_init/user_data", message);
        }
    }

    fn dedicated_errors(&self, errors: &mut SpecErrors) {
        if let Some((field, message)) = self.dedicated.error(self.cpus, self.memory) {
            errors.push(&format!("dedicated/{field}"), message);
        }
        if self.dedicated.node_count() > 0 && self.cpus_max.is_some() {
            errors.push("cpus_max", "cannot be combined with pinned CPUs, hugepages or NUMA nodes");
        }
        if self.dedicated.has_pooled() && self.memory_max.is_some() {
            errors.push("memory_max", "cannot be combined with dedicated resources");
        }
        if !self.dedicated.devices.is_empty()
            && Chipset::of(self.machine.as_ref()) == Chipset::I440fx
        {
            errors.push("dedicated/devices", "needs a PCIe machine, such as `q35`");
        }
        if !self.dedicated.host_devices.is_empty() {
            if Chipset::of(self.machine.as_ref()) == Chipset::I440fx {
                errors.push("dedicated/host_devices", "needs a PCIe machine, such as `q35`");
            }
            // QEMU cannot save the state of a folder, and a USB device's number changes at a boot.
            if self.on_host_shutdown == OnHostShutdown::Save {
                errors.push("on_host_shutdown", "cannot be `save` for a VM with host devices");
            }
            // The next VM would get the drive with its data.
            if self.placement.preemptible {
                errors.push("placement/preemptible", "cannot be combined with host devices");
            }
            // A drive's name is its serial number in the guest.
            let disks = self.disks.iter().map(|disk| &disk.name);
            let mut serials = BTreeSet::from_iter(disks.map(serial_of).chain(["root"]));
            let names = BTreeSet::from_iter(&self.dedicated.host_devices);
            if let Some(name) = names.into_iter().find(|name| !serials.insert(serial_of(name))) {
                let text = format!("a disk or another device has the name {}", serial_of(name));
                errors.push("dedicated/host_devices", text);
            }
        }
    }

    fn drive_errors(&self, errors: &mut SpecErrors) {
        let data = self.disks.iter().enumerate();
        let data = data.map(|(at, disk)| (format!("disks/{at}"), disk.bus));
        for (path, bus) in data.chain([("root".to_owned(), self.root.bus)]) {
            if bus == Some(DiskBus::Ide) && Chipset::of(self.machine.as_ref()) != Chipset::I440fx {
                errors.push(&format!("{path}/bus"), "`ide` needs an i440FX machine, such as `pc`");
            }
        }
    }

    fn disk_errors(&self, errors: &mut SpecErrors) {
        for (at, disk) in self.disks.iter().enumerate() {
            if self.image.is_some() && disk.name.as_str() == "root" {
                errors.push(&format!("disks/{at}/name"), "`root` is reserved for the root disk");
            }
            if self.platform().tpm && disk.name.as_str() == "tpm-state" {
                errors.push(&format!("disks/{at}/name"), "`tpm-state` is reserved for the TPM");
            }
            let serial = serial_of(&disk.name);
            if self.disks[..at].iter().any(|other| serial_of(&other.name) == serial) {
                let text = format!("another disk has the same serial number, {serial}");
                errors.push(&format!("disks/{at}/name"), text);
            }
            let same = |other: &DataDisk| disk.volume.is_some() && other.volume == disk.volume;
            if self.disks[..at].iter().any(same) {
                errors.push(&format!("disks/{at}/volume"), "another disk already uses this volume");
            }
        }
    }

    fn network_errors(&self, errors: &mut SpecErrors) {
        for (at, nic) in self.networks.iter().enumerate() {
            if let Some((field, message)) = nic.error() {
                errors.push(&format!("networks/{at}/{field}"), message);
            }
            let same = |other: &Nic| nic.mac.is_some() && other.mac == nic.mac;
            if self.networks[..at].iter().any(same) {
                errors.push(
                    &format!("networks/{at}/mac"),
                    "another NIC already uses this MAC address",
                );
            }
        }
    }

    /// Returns the most memory that the guest can use. Capacity accounting uses this value, because
    /// the balloon can deflate at any time.
    pub fn memory_limit(&self) -> ByteCount {
        self.memory_max.map_or(self.memory, |max| max.max(self.memory))
    }

    /// Returns the spec as the API shows it, with the user-data redacted.
    #[must_use]
    pub fn redacted(&self) -> Self {
        let mut spec = self.clone();
        spec.cloud_init.redact();
        spec
    }

    /// Returns the spec for a clone, without host name, UUID, MAC addresses, host devices, volume
    /// references and membership of a blueprint, which would prune the clone as an orphan.
    #[must_use]
    pub fn for_clone(&self) -> Self {
        let mut spec = self.clone();
        spec.delete_protection = false;
        (spec.cloud_init.hostname, spec.bios_uuid) = (None, None);
        spec.labels = spec.labels.with(BLUEPRINT_LABEL, None).with(BLUEPRINT_SITE_LABEL, None);
        spec.dedicated.host_devices.clear();
        for nic in &mut spec.networks {
            (nic.mac, nic.addresses) = (None, Vec::new());
        }
        for disk in &mut spec.disks {
            disk.volume = None;
        }
        spec
    }

    /// Returns the condition under which a change to the field at path `field` takes effect.
    pub fn effect_of(field: &str) -> ChangeEffect {
        match field.split('/').next().unwrap_or_default() {
            "labels" | "host_labels" | "priority" | "on_disconnect" | "on_drift" | "ha"
            | "replicate" | "delete_protection" | "stop_timeout" | "description" => {
                ChangeEffect::Now
            }
            "start_order" | "start_delay_s" | "placement" | "rpo" | "on_host_shutdown"
            | "health" => ChangeEffect::Now,
            _ if matches!(
                field.rsplit('/').next(),
                Some("bus" | "cache" | "slot" | "pci_slot")
            ) =>
            {
                ChangeEffect::NextStart
            }
            // A path such as `cdroms/1` means that the whole drive is added or removed.
            "cdroms" if field.matches('/').count() == 1 => ChangeEffect::NextStart,
            "networks" => match field.split('/').nth(2) {
                None | Some("network" | "mac" | "allow_spoofing") => ChangeEffect::Live,
                Some(_) => ChangeEffect::NextStart,
            },
            "cpus" | "memory" | "disk" | "disks" | "root" | "cdroms" => ChangeEffect::Live,
            _ => ChangeEffect::NextStart,
        }
    }

    /// Returns whether this spec exceeds the hotplug limits of a guest started with `before`.
    pub fn exceeds_hotplug_limits(&self, before: &Self) -> bool {
        self.cpus > before.cpus_max.unwrap_or(before.cpus)
            || self.memory > before.memory_hotplug_max.unwrap_or(before.memory_limit())
    }

    /// Returns whether this spec needs other dedicated resources than `before`.
    pub fn needs_reassignment(&self, before: &Self) -> bool {
        let is_resized = (self.cpus, self.memory) != (before.cpus, before.memory);
        self.dedicated != before.dedicated || (is_resized && self.dedicated.node_count() > 0)
    }

    /// Returns whether a drive differs from `before` in a way that a running guest cannot follow.
    fn reconfigures_drives(&self, before: &Self) -> bool {
        let fixed = |disk: &DataDisk| (disk.bus, disk.cache, disk.slot, disk.pci_slot);
        let differs = |new: &DataDisk| {
            before.disks.iter().any(|old| old.name == new.name && fixed(old) != fixed(new))
        };
        let cd_slots = |spec: &Self| spec.cdroms.iter().map(|it| it.slot).collect::<Vec<_>>();
        self.disks.iter().any(differs)
            || cd_slots(self) != cd_slots(before)
            || self.root != DiskOptions { limits: self.root.limits, ..before.root.clone() }
    }

    /// Returns whether a NIC differs from `before` in a way that a running guest cannot follow. A
    /// NIC with another MAC address or managed network is unplugged and plugged in again.
    fn reconfigures_nics(&self, before: &Self) -> bool {
        self.networks.iter().any(|new| {
            before.networks.iter().any(|old| {
                let is_same_device =
                    old.mac == new.mac && (new.mac.is_some() || old.slot == new.slot);
                is_same_device
                    && old.network == new.network
                    && *old != Nic { allow_spoofing: old.allow_spoofing, ..new.clone() }
            })
        })
    }

    /// Compares this spec with the older spec `before`, and returns how soon all changes take
    /// effect, such as immediately or at the VM's next start. Returns `None` if the specs are
    /// equal.
    pub fn effect_since(&self, before: &Self) -> Option<ChangeEffect> {
        let effect = self.changed_fields(before).map(Self::effect_of).max()?;
        let needs_restart = effect == ChangeEffect::Live
            && (self.exceeds_hotplug_limits(before)
                || self.reconfigures_drives(before)
                || self.reconfigures_nics(before));
        Some(if needs_restart { ChangeEffect::NextStart } else { effect })
    }

    /// Returns the size in bytes of the spec's CBOR encoding.
    pub fn encoded_len_max(&self) -> usize {
        tagged::encoded_len(self)
    }
}

/// Collects the validation errors of a spec.
struct SpecErrors(Vec<SpecError>);

impl SpecErrors {
    fn push(&mut self, field: &str, message: impl Into<String>) {
        self.0.push(SpecError::new(field, message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::TEXT_LEN_MAX;
    use crate::{Digest, VolumeId};

    #[test]
    fn defaults_are_omitted_in_cbor_and_shown_in_json() {
        let spec = VmSpec::new(VcpuCount(0), ByteCount::ZERO, None);
        let bytes = tagged::encode(&spec).unwrap();
        assert_eq!(bytes, b"\xa2\x64cpus\0\x66memory\0");
        assert_eq!(serde_json::to_value(&spec).unwrap()["ha"], "none");
        assert_eq!(tagged::decode(&bytes, 64), Ok(spec), "`new` and serde have the same defaults");
    }

    #[test]
    fn description_is_stored_validated_and_needs_no_restart() {
        let plain = VmSpec::new(VcpuCount(1), ByteCount::gib(1), None);
        let described = |text: &str| VmSpec { description: text.to_owned(), ..plain.clone() };
        let spec = described("Billing database");
        assert_eq!((spec.errors(), spec.effect_since(&plain)), (vec![], Some(ChangeEffect::Now)));
        assert_eq!(tagged::decode(&tagged::encode(&spec).unwrap(), 64), Ok(spec));
        for invalid in ["\u{1b}[2J", &"x".repeat(TEXT_LEN_MAX + 1)] {
            assert_eq!(described(invalid).errors()[0].field, "description");
        }
    }

    #[test]
    fn clone_drops_hostname_uuid_and_mac_addresses() {
        let mut spec = VmSpec::new(VcpuCount(1), ByteCount::gib(1), ImageId(Digest::of(b"")));
        let plain = spec.clone();
        spec.cloud_init.hostname = Some("www".parse().unwrap());
        spec.bios_uuid = Some(BiosUuid(uuid::Uuid::max()));
        spec.networks[0].mac = Some("52:54:00:12:34:56".parse().unwrap());
        assert_eq!(spec.for_clone(), plain);
    }

    #[test]
    fn hardware_that_qemu_cannot_start_is_rejected() {
        for (fields, path) in [
            (r#""secure_boot": true, "firmware": "bios""#, "secure_boot"),
            (r#""os": "windows", "machine": "pc""#, "secure_boot"),
            (r#""cpus_max": 256, "machine": "pc""#, "machine"),
            (r#""topology": {"cores": 3}"#, "topology"),
            (r#""topology": {"threads": 0}"#, "topology/threads"),
            (r#""boot_order": ["disk", "disk"]"#, "boot_order"),
            (
                r#""firmware": "uefi", "root": {"bus": "scsi"}, "scsi_controller": "vmpvscsi""#,
                "scsi_controller",
            ),
            (r#""dedicated": {"numa_nodes": 3}"#, "dedicated/numa_nodes"),
            (r#""dedicated": {"numa_nodes": 0, "cpus": true}"#, "dedicated/numa_nodes"),
            (r#""dedicated": {"numa_nodes": 2, "hugepages": "1GiB"}"#, "dedicated/hugepages"),
            (r#""dedicated": {"devices": {"a": 4294967295, "b": 2}}"#, "dedicated/devices"),
            (r#""dedicated": {"devices": {"a": 1}}, "machine": "pc""#, "dedicated/devices"),
            (r#""dedicated": {"cpus": true}, "cpus_max": 8"#, "cpus_max"),
            (r#""root": {"bus": "ide"}"#, "root/bus"),
            (r#""root": {"limits": {"iops": 0}}"#, "root/limits/iops"),
        ] {
            let json = format!(r#"{{"cpus": 4, "memory": "1GiB", {fields}}}"#);
            assert_eq!(serde_json::from_str::<VmSpec>(&json).unwrap().errors()[0].field, path);
        }
    }

    #[test]
    fn media_and_limits_change_live_but_drives_and_buses_do_not() {
        let mut before = VmSpec::new(VcpuCount(1), ByteCount::gib(1), None);
        before.cdroms.push(CdDrive::default());
        before.disks.push(DataDisk::new("data".parse().unwrap(), ByteCount::gib(1)));
        let effect = |edit: fn(&mut VmSpec)| {
            let mut spec = before.clone();
            edit(&mut spec);
            spec.effect_since(&before).unwrap()
        };
        assert_eq!(
            effect(|it| it.cdroms[0].image = Some(ImageId(Digest::of(b"")))),
            ChangeEffect::Live
        );
        assert_eq!(effect(|it| it.root.limits.iops = Some(9)), ChangeEffect::Live);
        assert_eq!(effect(|it| it.cdroms.clear()), ChangeEffect::NextStart);
        assert_eq!(effect(|it| it.root.bus = Some(DiskBus::Sata)), ChangeEffect::NextStart);
        assert_eq!(effect(|it| it.disks[0].bus = Some(DiskBus::Sata)), ChangeEffect::NextStart);
    }

    #[test]
    fn duplicate_disk_serials_and_volumes_are_rejected() {
        let disk = |name: &str| DataDisk::new(name.parse().unwrap(), ByteCount::gib(1));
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
