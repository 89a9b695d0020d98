//! Batches: the VMs of one source that are imported together, and the spec that each gets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::source::{ImportNote, NoteKind, SourceVm};
use crate::backup::restore::BootTest;
use crate::limits::PCI_SLOT_MAX;
use crate::site::SITE_LABEL;
use crate::vm::{CdDrive, DiskBus, Nic, NicModel, OsProfile, VmSpec};
use crate::{ImageId, Labels, Name};

/// The settings of a batch. They cannot be changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportBatchSpec {
    pub source: Name,
    /// In the order of their copies and cutovers.
    pub vms: Vec<BatchVm>,
    /// For each network of the source, a NIC that names its replacement. `null` removes its NICs.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, MappedNic>)]
    pub networks: BTreeMap<String, Option<Nic>>,
    /// The pool for the disks of each datastore, storage or directory of the source.
    #[serde(default)]
    pub pools: BTreeMap<String, Name>,
    /// The pool for all other disks. The default is the host's own storage.
    #[serde(default)]
    pub pool: Option<Name>,
    /// The labels that a VM's host must have.
    #[serde(default)]
    pub host_labels: Labels,
    /// How many VMs are copied or tested at once.
    #[serde(default = "default_parallel")]
    pub parallel: u32,
    /// Whether `virt-v2v` installs virtio drivers and the guest agent in the guests that need them.
    #[serde(default)]
    pub convert: bool,
    /// The virtio-win CD. Without it, Windows guests are not converted.
    #[serde(default)]
    pub drivers: Option<ImageId>,
    /// Whether each copy is booted without a network before its cutover.
    #[serde(default)]
    pub test: bool,
    /// When a test passes. Without `expect`, a guest that writes to its disks passes too.
    #[serde(default)]
    pub boot_test: BootTest,
    /// Whether the cutover begins by itself once all VMs are ready.
    #[serde(default)]
    pub cutover: bool,
    /// Time that a guest on the source gets to shut down, in seconds.
    #[serde(default = "default_shutdown_timeout_s")]
    pub shutdown_timeout_s: u32,
    /// Whether a guest that does not shut down is powered off. Otherwise its cutover fails.
    #[serde(default)]
    pub force_off: bool,
}

/// A NIC that names a network, or `null` for no NIC.
#[derive(Debug, utoipa::ToSchema)]
pub struct MappedNic(pub Option<Nic>);

/// One VM of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchVm {
    /// The VM's name or id on the source.
    pub from: String,
    /// Its new name. The default is the old one, in lower case and with hyphens.
    #[serde(default)]
    pub name: Option<Name>,
}

const fn default_parallel() -> u32 {
    2
}

const fn default_shutdown_timeout_s() -> u32 {
    300
}

/// The stage of one VM of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[derive(strum::Display, strum::VariantArray)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ImportState {
    Queued,
    Copying,
    Testing,
    /// The VM can be cut over.
    Ready,
    CuttingOver,
    /// The last step failed, and the VM is still on the source. The step can be repeated.
    Failed,
    Cancelling,
    Done,
    /// The VM is still on the source, and its copy is gone.
    Cancelled,
}

impl ImportState {
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Cancelled)
    }
}

/// A user's request for the VMs of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[derive(strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ImportAction {
    /// Copies what has changed on the source.
    Copy,
    Test,
    Cutover,
    Cancel,
}

/// The VM that a batch makes of a [`SourceVm`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedVm {
    pub spec: VmSpec,
    pub converts: bool,
    pub notes: Vec<ImportNote>,
}

/// Why a VM cannot be part of a batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("{0}")]
    Blocked(String),
    #[error("its network {0:?} is not mapped")]
    UnmappedNetwork(String),
}

impl ImportBatchSpec {
    /// Returns a batch with the default settings.
    pub fn new(source: Name, vms: Vec<BatchVm>) -> Self {
        Self {
            source,
            vms,
            networks: BTreeMap::new(),
            pools: BTreeMap::new(),
            pool: None,
            host_labels: Labels::default(),
            parallel: default_parallel(),
            convert: false,
            drivers: None,
            test: false,
            boot_test: BootTest::default(),
            cutover: false,
            shutdown_timeout_s: default_shutdown_timeout_s(),
            force_off: false,
        }
    }

    /// Applies the batch's mappings to `vm`, and confines it to `site`.
    ///
    /// # Errors
    /// If the VM cannot be imported, or one of its networks is not mapped.
    pub fn plan(&self, vm: &SourceVm, site: &Name) -> Result<PlannedVm, PlanError> {
        let blocked = || PlanError::Blocked(vm.blockers().unwrap_or_default());
        let mut spec = vm.spec.as_deref().ok_or_else(blocked)?.clone();
        let mut notes = vm.notes.clone();
        let mut note = |kind, text| notes.push(ImportNote { kind, text });
        for (device, source) in std::mem::take(&mut spec.networks).into_iter().zip(&vm.nics) {
            let (Nic { mac, model, pci_slot, .. }, network) = (device, &source.network);
            match self.networks.get(network) {
                // Here, a NIC's link is always up.
                _ if !source.is_connected => {
                    note(NoteKind::Dropped, format!("the disconnected NIC on {network}"));
                }
                Some(Some(to)) => spec.networks.push(Nic { mac, model, pci_slot, ..to.clone() }),
                Some(None) => note(NoteKind::Dropped, format!("the NIC on {network}")),
                None => return Err(PlanError::UnmappedNetwork(network.clone())),
            }
        }
        for disk in &mut spec.disks {
            let source = vm.disks.iter().find(|it| it.name == disk.name);
            let mapped = source.and_then(|it| self.pools.get(&it.storage));
            disk.pool = mapped.or(self.pool.as_ref()).cloned();
        }
        spec.host_labels = self.host_labels.with(SITE_LABEL, Some(site.as_str()));

        let is_windows = spec.os == OsProfile::Windows;
        let mut converts = self.convert && !is_virtio(&spec);
        if converts && is_windows && self.drivers.is_none() {
            converts = false;
            note(NoteKind::Dropped, "the conversion, which needs a CD with drivers".to_owned());
        }
        if converts {
            use_virtio(&mut spec, vm);
            let drivers = self.drivers.filter(|_| is_windows);
            spec.cdroms.extend(drivers.map(|image| CdDrive { image: Some(image), slot: None }));
            note(NoteKind::Changed, "all disks and NICs end up as virtio devices".to_owned());
        }
        notes.sort();
        notes.dedup();
        Ok(PlannedVm { spec, converts, notes })
    }
}

/// Whether the guest already has the drivers that a conversion would install.
fn is_virtio(spec: &VmSpec) -> bool {
    let has_virtio_scsi = spec.scsi_controller == crate::vm::ScsiController::VirtioScsi;
    spec.disks.iter().all(|disk| {
        disk.bus == Some(DiskBus::Virtio) || (disk.bus == Some(DiskBus::Scsi) && has_virtio_scsi)
    })
}

/// Makes all devices virtio devices. A guest finds such disks in the order of their PCI addresses.
fn use_virtio(spec: &mut VmSpec, vm: &SourceVm) {
    spec.networks.iter_mut().for_each(|nic| nic.model = Some(NicModel::Virtio));
    let is_free = |slot: &u8| spec.networks.iter().all(|nic| nic.pci_slot != Some(*slot));
    let unplaced = spec.networks.iter().filter(|nic| nic.pci_slot.is_none()).count();
    let mut pci_slots = (1..=PCI_SLOT_MAX).filter(is_free).skip(unplaced);
    for (slot, source) in (0..).zip(&vm.disks) {
        for disk in spec.disks.iter_mut().filter(|disk| disk.name == source.name) {
            (disk.bus, disk.slot) = (Some(DiskBus::Virtio), Some(slot));
            disk.pci_slot = pci_slots.next();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::source::{SourceVmDisk, SourceVmNic};
    use crate::vm::DataDisk;
    use crate::{ByteCount, Digest, VcpuCount};

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    /// Boots from its second disk.
    fn source_vm(os: OsProfile) -> SourceVm {
        let size = ByteCount::mib(64);
        let disk = |it| DataDisk { bus: Some(DiskBus::Sata), ..DataDisk::new(name(it), size) };
        let source = |(it, storage): (&str, &str)| SourceVmDisk {
            name: name(it),
            device: it.to_owned(),
            size,
            storage: storage.to_owned(),
        };
        let nic = Nic { mac: "00:50:56:01:02:03".parse().ok(), ..Nic::default() };
        let spec = VmSpec {
            os,
            disks: ["b", "a"].map(disk).into(),
            networks: vec![nic, Nic::default()],
            ..VmSpec::new(VcpuCount(1), size, None)
        };
        let nics = [("lan", true), ("dmz", false)]
            .map(|(it, is_connected)| SourceVmNic { network: it.to_owned(), is_connected });
        SourceVm {
            id: "vm-1".to_owned(),
            name: "mail".to_owned(),
            is_running: true,
            spec: Some(spec.into()),
            disks: [("a", "fast"), ("b", "slow")].map(source).into(),
            nics: nics.into(),
            notes: Vec::new(),
        }
    }

    fn batch() -> ImportBatchSpec {
        let lan = Nic { network: Some(name("office")), ..Nic::default() };
        ImportBatchSpec {
            networks: [("lan".to_owned(), Some(lan))].into(),
            pools: [("fast".to_owned(), name("ssd"))].into(),
            convert: true,
            ..ImportBatchSpec::new(name("old"), Vec::new())
        }
    }

    #[test]
    fn plan_maps_networks_and_pools_and_keeps_the_order_of_disks() {
        let (vm, site) = (source_vm(OsProfile::Generic), name("shop"));
        let PlannedVm { spec, converts, notes } = batch().plan(&vm, &site).unwrap();
        let [nic] = &spec.networks[..] else { panic!("{:?}", spec.networks) };
        assert_eq!(
            (&nic.network, nic.mac),
            (&Some(name("office")), "00:50:56:01:02:03".parse().ok())
        );
        let disks = Vec::from_iter(spec.disks.iter().map(|it| (it.pool.clone(), it.pci_slot)));
        assert_eq!(disks, [(None, Some(3)), (Some(name("ssd")), Some(2))]);
        assert!(converts && spec.host_labels.value("site") == Some("shop"));
        assert!(notes.iter().any(|note| note.text == "the disconnected NIC on dmz"));

        let unmapped = ImportBatchSpec { networks: BTreeMap::new(), ..batch() };
        assert_eq!(unmapped.plan(&vm, &site), Err(PlanError::UnmappedNetwork("lan".to_owned())));
    }

    #[test]
    fn windows_keeps_its_hardware_without_drivers() {
        let (vm, site) = (source_vm(OsProfile::Windows), name("shop"));
        let kept = batch().plan(&vm, &site).unwrap();
        assert!(!kept.converts && kept.spec.disks[0].bus == Some(DiskBus::Sata));
        let drivers = Some(ImageId(Digest::of(b"")));
        let converted = ImportBatchSpec { drivers, ..batch() }.plan(&vm, &site).unwrap();
        assert!(converted.converts && converted.spec.cdroms[0].image == drivers);
    }
}
