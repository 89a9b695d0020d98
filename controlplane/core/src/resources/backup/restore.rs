//! The spec of a VM that is created from a backup or from the trash.

use novacron_protocol::backup::catalog::{BackupDisk, BackupMetadata, ROOT_DISK};
use novacron_protocol::scheduling::dedicated::DedicatedResources;
use novacron_protocol::scheduling::rules::PlacementRules;
use novacron_protocol::storage::image::{FileRole, ImageBoot};
use novacron_protocol::vm::{DataDisk, DiskOptions, HaPolicy, OnDisconnect, OnDrift, VmSpec};
use novacron_protocol::{ImageId, Labels, Name};

/// Error returned for a VM that boots a kernel from an image that the project lacks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("its VM boots the kernel of image {0}, which is missing; import that image")]
pub struct MissingKernel(pub ImageId);

/// A VM as it was when its `disks` were saved.
#[derive(Debug, Clone, Copy)]
pub struct SavedVm<'a> {
    pub spec: &'a VmSpec,
    pub boot: Option<&'a ImageBoot>,
    pub disks: &'a [BackupDisk],
}

impl<'a> From<&'a BackupMetadata> for SavedVm<'a> {
    fn from(backup: &'a BackupMetadata) -> Self {
        Self { spec: &backup.spec, boot: backup.boot.as_ref(), disks: &backup.disks }
    }
}

/// Adapts a saved spec to the images and storage pools that exist now. Returns the spec and
/// a warning for each change.
///
/// # Errors
/// If the VM cannot boot without its image.
pub fn adapted_spec(
    original: SavedVm<'_>,
    has_image: impl Fn(ImageId) -> bool,
    has_pool: impl Fn(&Name) -> bool,
) -> Result<(VmSpec, Vec<String>), MissingKernel> {
    let (mut spec, mut warnings) = (original.spec.clone(), Vec::new());
    spec.delete_protection = false;
    let saved = |name: &str| original.disks.iter().find(|disk| disk.name.as_str() == name);
    for disk in &mut spec.disks {
        disk.volume = None;
        if disk.skip_backup && saved(disk.name.as_str()).is_none() {
            warnings.push(format!("disk {} was not backed up, so it is empty", disk.name));
        }
        disk.size = saved(disk.name.as_str()).map_or(disk.size, |it| it.size.max(disk.size));
    }
    let image_disk = original.boot.and_then(ImageBoot::disk);
    let root = image_disk.and(saved(ROOT_DISK));
    if root.map(|it| it.size) > image_disk.map(|it| it.virtual_size) {
        spec.disk = spec.disk.max(root.map(|it| it.size));
    }
    if let Some(image) = spec.image.take_if(|image| !has_image(*image)) {
        if original.boot.is_some_and(|boot| boot.file(FileRole::Kernel).is_some()) {
            return Err(MissingKernel(image));
        }
        // A VM without an image boots from its first data disk.
        if let Some(root) = root {
            let DiskOptions { bus, cache, pool, limits, slot, pci_slot } =
                std::mem::take(&mut spec.root);
            let disk = DataDisk::new(root.name.clone(), spec.disk.take().unwrap_or(root.size));
            spec.disks.insert(0, DataDisk { bus, cache, pool, limits, slot, pci_slot, ..disk });
        }
        spec.replicate = None;
        if spec.ha != HaPolicy::Restore {
            spec.ha = HaPolicy::None;
        }
        warnings.push(format!(
            "image {image} is missing, so the VM has no image; it cannot use `replicate`, \
             `ha: restart` or `ha: recreate`"
        ));
    }
    for drive in &mut spec.cdroms {
        let missing = drive.image.take_if(|image| !has_image(*image));
        warnings.extend(missing.map(|it| format!("image {it} is missing, so a CD drive is empty")));
    }
    for pool in spec.disks.iter_mut().map(|disk| &mut disk.pool).chain([&mut spec.root.pool]) {
        let missing = pool.take_if(|pool| !has_pool(pool));
        if missing.is_some() && spec.replicate.take_if(|it| it.interval().is_none()).is_some() {
            warnings.push("`replicate` is off, because `sync` needs an LVM or ZFS pool".to_owned());
        }
        if missing.is_some() && spec.ha == HaPolicy::Restart && spec.replicate.is_none() {
            spec.ha = HaPolicy::None;
            warnings.push("`ha` is off, because the disks are no longer shared".to_owned());
        }
        warnings.extend(missing.map(|it| format!("cannot use pool {it}; using default storage")));
    }
    warnings.dedup();
    Ok((spec, warnings))
}

/// Returns the spec of a VM that cannot reach the network or affect the placement of others.
pub(crate) fn boot_test_spec(spec: &VmSpec, backup: &Name) -> VmSpec {
    let tolerations = spec.placement.tolerations.clone();
    let mut spec = VmSpec {
        networks: Vec::new(),
        labels: Labels::default(),
        placement: PlacementRules { tolerations, ..PlacementRules::default() },
        dedicated: DedicatedResources::default(),
        priority: 0,
        ha: HaPolicy::None,
        replicate: None,
        rpo: None,
        on_disconnect: OnDisconnect::Keep,
        on_drift: OnDrift::Reconcile,
        description: format!("Temporary VM for the boot test of backup {backup}"),
        ..spec.clone()
    };
    spec.cloud_init.network_config = None;
    spec
}
