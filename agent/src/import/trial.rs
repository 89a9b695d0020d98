//! Runs things on the copy of a guest: its conversion to virtio, and its boot test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io};

use novacron_agent_core::DomainState;
use novacron_guest_files::Conversion;
use novacron_import::source::{SourceError, SourceFirmware, SourceResult};
use novacron_protocol::VmId;
use novacron_protocol::backup::restore::BootTest;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::storage::trash::derived_id;

use super::context::{ImportContext, ImportInput, local, storage};
use super::disks::StagedDisk;
use crate::backup::files::start_worker;
use crate::backup::server::new_socket;
use crate::disk::link::DiskFormat;
use crate::disk::nbd::QemuNbd;
use crate::disk::{DiskLocation, allocated_bytes, qemu_img};
use crate::files;
use crate::hypervisor::domain::{DomainDisk, DomainSpec};

const POLL: Duration = Duration::from_millis(500);
const LOGIN_PROMPT: &str = "login:";
/// Firmware and boot loaders write a few sectors. An operating system that has mounted its disk writes
/// to many places, each of which allocates 64 KiB.
const BOOTED_BYTES: u64 = 3 << 20;

/// Returns the id of the domain that runs the boot test of `vm`.
pub(crate) fn test_domain(vm: VmId) -> VmId {
    VmId::from_uuid(derived_id(vm.as_uuid(), b"boot test"))
}

fn drivers(input: &ImportInput) -> Option<&ImageBoot> {
    input.vm.media.iter().find(|cd| Some(cd.image) == input.import.drivers)
}

/// Waits for the CD with the drivers, which the VM's reconciler downloads.
pub(super) fn await_drivers(job: &ImportContext, input: &ImportInput) -> SourceResult {
    match drivers(input).is_none_or(|cd| job.copier.images.is_complete(cd)) {
        true => Ok(()),
        false => Err(SourceError::Unavailable("the CD with the drivers is downloading".to_owned())),
    }
}

/// Converts the guest on its staged disks. If they were changed without a success, the copy starts again.
pub(super) fn convert_in_place(
    job: &ImportContext,
    input: &ImportInput,
    disks: &[StagedDisk],
) -> SourceResult {
    disks.iter().try_for_each(StagedDisk::forget)?;
    let locations = Vec::from_iter(disks.iter().map(|disk| disk.place.staged().location()));
    let mut is_changed = false;
    let converted = convert(job, input, &locations, &mut || is_changed = true);
    // A worker that was interrupted may have begun to write without our hearing of it.
    if !is_changed && matches!(converted, Err(SourceError::Refused(_))) {
        disks.iter().try_for_each(StagedDisk::remember)?;
    }
    converted
}

fn convert(
    job: &ImportContext,
    input: &ImportInput,
    disks: &[DiskLocation],
    on_write: &mut dyn FnMut(),
) -> SourceResult {
    await_drivers(job, input)?;
    let servers = disks.iter().map(|disk| QemuNbd::shared(disk, new_socket(), true));
    let servers = servers.collect::<io::Result<Vec<_>>>()?;
    let cd = drivers(input).and_then(ImageBoot::disk);
    let cd = cd.map(|file| qemu_img::base_image(file, &job.copier.images.path(file.digest)));
    let cd = cd.map(|image| QemuNbd::shared_image(&image, new_socket())).transpose()?;
    let platform = job.copier.hypervisor.host_info().map_err(local)?.platform;
    let request = Conversion {
        disks: servers.iter().map(QemuNbd::uri).collect(),
        drivers: cd.as_ref().map(QemuNbd::uri),
        is_uefi: input.vm.spec.platform().uefi,
        uses_kvm: platform.is_some_and(|platform| platform.kvm),
    };
    let worker = start_worker().map_err(|error| SourceError::Unavailable(error.to_string()))?;
    let converted = worker.convert(request, &|| !job.is_current(), on_write);
    job.sleep(Duration::ZERO)?;
    converted
        .map_err(|error| SourceError::Refused(format!("cannot convert the guest: {error}")))?;
    Ok(servers.iter().try_for_each(|server| server.connect()?.flush())?)
}

/// Boots the guest without a network, on overlays that are deleted afterwards.
pub(super) fn test_boot(
    job: &ImportContext,
    input: &ImportInput,
    disks: &[StagedDisk],
    dir: &Path,
    firmware: SourceFirmware,
) -> SourceResult {
    let (hypervisor, dir) = (&job.copier.hypervisor, dir.join("boot.test"));
    files::remove_all(&dir)?;
    files::make_dir(&dir)?;
    let run = || {
        let (mut servers, mut overlays) = (Vec::new(), Vec::new());
        for disk in disks {
            let server = QemuNbd::shared(&disk.place.staged().location(), new_socket(), false)?;
            let path = dir.join(format!("{}.qcow2", disk.place.name));
            let mut create = Command::new("qemu-img");
            create
                .args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b", &server.uri()])
                .arg(&path);
            qemu_img::run(&mut create, &|| false).map_err(storage)?;
            files::restrict_access(&path);
            servers.push(server);
            overlays.push(path);
        }
        if input.import.converts {
            convert(
                job,
                input,
                &Vec::from_iter(overlays.iter().cloned().map(DiskLocation::from)),
                &mut || {},
            )?;
        }
        let spec = test_spec(job, input, &dir)?;
        if let Some((path, content)) = spec.nvram.as_ref().zip(firmware.nvram) {
            fs::write(path, content)?;
            files::restrict_access(path);
        }
        spec.console_log.as_deref().map_or(Ok(()), files::remove)?;
        let before = written_bytes(&overlays);
        hypervisor.start_transient(&spec).map_err(local)?;
        let has_written = || written_bytes(&overlays).saturating_sub(before) >= BOOTED_BYTES;
        let booted = await_boot(job, &input.import.boot_test, &has_written);
        let _ = hypervisor.destroy(spec.vm);
        booted
    };
    let tested = run();
    tested.and(files::remove_all(&dir).map_err(SourceError::from))
}

fn written_bytes(overlays: &[PathBuf]) -> u64 {
    overlays.iter().map(|path| allocated_bytes(path)).sum()
}

/// Returns the VM's domain with the overlays in `dir`, and without NICs or CDs.
fn test_spec(job: &ImportContext, input: &ImportInput, dir: &Path) -> SourceResult<DomainSpec> {
    let mut spec = job.copier.vms.domain_spec(&input.vm, &job.copier.images).map_err(storage)?;
    spec.vm = test_domain(job.vm);
    spec.name = format!("novacron-test-{}", job.vm).parse().expect("a UUID is valid in a name");
    spec.nvram = spec.nvram.map(|_| dir.join("nvram.fd"));
    spec.nics.clear();
    spec.cdroms.iter_mut().for_each(|drive| drive.path = None);
    spec.disks.retain(|disk| disk.name.is_some());
    for disk in &mut spec.disks {
        let name = disk.name.as_ref().map_or("", |name| name.as_str());
        *disk = DomainDisk {
            location: dir.join(format!("{name}.qcow2")).into(),
            format: DiskFormat::Qcow2,
            is_shared: false,
            cache: DiskCache::Writeback,
            ..disk.clone()
        };
    }
    Ok(spec)
}

fn await_boot(
    job: &ImportContext,
    test: &BootTest,
    has_written: &dyn Fn() -> bool,
) -> SourceResult {
    let (hypervisor, domain) = (&job.copier.hypervisor, test_domain(job.vm));
    let (started, text) = (Instant::now(), test.expect.as_deref().unwrap_or(LOGIN_PROMPT));
    while started.elapsed() < Duration::from(test.timeout) {
        job.sleep(POLL)?;
        let domains = hypervisor.domains().map_err(local)?;
        let console = job.copier.vms.console_tail(job.vm, u32::MAX).unwrap_or_default();
        let has_agent = || hypervisor.guest().and_then(|guest| guest.identity(domain)).is_ok();
        if String::from_utf8_lossy(&console).contains(text)
            || (test.expect.is_none() && (has_written() || has_agent()))
        {
            return Ok(());
        }
        if !domains.iter().any(|it| it.id == domain && it.state != DomainState::Off) {
            return Err(SourceError::Refused("the guest stopped while it booted".to_owned()));
        }
    }
    let others =
        if test.expect.is_none() { ", start its guest agent or write to its disks" } else { "" };
    let timeout = test.timeout;
    Err(SourceError::Refused(format!(
        "the guest did not print {text:?} on its serial console{others} within {timeout}"
    )))
}
