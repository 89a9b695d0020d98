//! The steps of a restore, and its retries.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use novacron_protocol::backup::catalog::{BackupMetadata, NVRAM_ATTACHMENT, TPM_ATTACHMENT};
use novacron_protocol::backup::restore::RestorePurpose;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_repository::access::StoreClient;
use novacron_repository::{Manifest, Progress, Repository};

use super::context::{JobContext, RestoreError, RestoreResult};
use super::image::{self, DiskLayout, ImageWriter};
use super::live::LiveRestore;
use crate::backup::server;
use crate::disk::DiskLocation;
use crate::disk::nbd::QemuNbd;
use crate::storage::layout::{FirmwareState, RestoredDisk, VmFiles};

const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// Short, because a guest may be waiting for its data.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);
/// Delay after an error that needs an operator. Each attempt may download whole disks.
const FAILURE_DELAY: Duration = Duration::from_secs(120);

/// Writes data at a guest address of a new disk.
type WriteAt<'a> = dyn Fn(u64, &[u8]) -> io::Result<()> + Sync + 'a;

/// Runs the restore until it has ended or left the desired state.
pub(super) fn run(job: &JobContext, client: &StoreClient) {
    let (vm, files) = (job.vm, &job.copier.vms);
    let _hold = job.copier.hold(vm);
    let (mut live, mut delay) = (LiveRestore::new(job), Duration::ZERO);
    while job.sleep(delay).is_ok() {
        let Err(error) = attempt(job, client, &mut live) else {
            job.is_usable.send_replace(true);
            return job.report(true, None);
        };
        tracing::warn!(%vm, %error, "restore attempt failed");
        // Frees the space of partly written disks. The next attempt reports any error.
        let _ = files.install_restore(vm);
        if job.reject_later(&error) {
            delay = Duration::ZERO;
            continue;
        }
        let is_unchanged = files.committed_restore(vm).is_ok_and(|it| it != Some(job.restore.id));
        let may_end = match job.restore.purpose {
            RestorePurpose::InPlace | RestorePurpose::NewVm | RestorePurpose::MissingDisks => {
                is_unchanged
            }
            RestorePurpose::Recovery => false,
            RestorePurpose::BootTest(_) => true,
        };
        let has_ended = may_end && (!error.is_transient() || job.is_cancelled());
        job.report(has_ended, Some(error.to_string()));
        if has_ended {
            return;
        }
        delay = match error.is_transient() || job.restore.live {
            true => (delay * 2).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
            false => FAILURE_DELAY,
        };
    }
}

pub(super) fn attempt(
    job: &JobContext,
    client: &StoreClient,
    live: &mut LiveRestore<'_>,
) -> RestoreResult<()> {
    let (files, restore) = (&job.copier.vms, &job.restore);
    let vm = job.input.lock().vm.clone();
    let mut installed = files.install_restore(vm.id)?;
    if files.committed_restore(vm.id)? != Some(restore.id) {
        check_not_cancelled(job)?;
        let (repository, manifest) = open_backup(job, client)?;
        let mut disks = files.restorable_disks(&vm)?;
        disks.retain(|disk| match restore.disks.as_slice() {
            [] => manifest.disks.iter().any(|saved| saved.name == disk.name),
            chosen => chosen.iter().any(|name| name.as_str() == disk.name),
        });
        check_replaceable(&disks)?;
        let firmware = match restore.purpose {
            _ if restore.disks.is_empty() => Some(read_firmware(&repository, &manifest)?),
            RestorePurpose::MissingDisks => complete_firmware(files, &vm, &repository, &manifest)?,
            _ => None,
        };
        stage(job, &repository, &manifest, &disks)?;
        check_replaceable(&disks)?;
        check_not_cancelled(job)?;
        // Even `virsh start` must not continue a saved guest on the new disks.
        if files.saved_revision(vm.id)?.is_some() && job.copier.hypervisor.is_saved(vm.id)? {
            job.copier.hypervisor.discard_saved(vm.id)?;
        }
        // The snapshots of a VM with a missing disk are still in its other disks.
        if restore.purpose != RestorePurpose::MissingDisks {
            files.release_snapshots(vm.id, &*job.copier.hypervisor)?;
        }
        files.commit_restore(vm.id, restore.id, &disks, firmware)?;
        job.confirm_later();
        installed = files.install_restore(vm.id)?;
    }
    if restore.live {
        let mut backup = None;
        for disk in files.restorable_disks(&vm)? {
            let location = disk.stored.location();
            if let Some(path) = location.file().filter(|_| installed.contains(&location))
                && !image::is_complete(path)?
            {
                let opened = backup.take().map_or_else(|| open_backup(job, client), Ok)?;
                let (repository, manifest) = &*backup.insert(opened);
                live.serve(repository.disk_reader(manifest, &disk.name)?, disk.name, path)?;
            }
        }
        match &restore.purpose {
            RestorePurpose::BootTest(test) => return live.await_boot(test),
            _ => live.complete()?,
        }
    }
    // Only a restore in place is a request to discard the previous disks.
    files.mark_state_changed(vm.id)?;
    Ok(files.trash_replaced(&vm, restore.purpose != RestorePurpose::InPlace)?)
}

fn open_backup(job: &JobContext, client: &StoreClient) -> RestoreResult<(Repository, Manifest)> {
    let (planned, restore) = (job.input.lock().access.clone(), &job.restore);
    let planned = planned
        .map(|it| (it.in_scope(restore.stored.scope), restore.manifest, restore.stored.digest));
    let later = job.choose_later(client).map(|it| (it.access, it.id, Some(it.digest)));
    let (access, id, digest) = later.or(planned).ok_or(RestoreError::NoAccess)?;
    let repository = novacron_repository::access::open(&access, client)?;
    let manifest = repository.pinned_manifest(&id.to_string(), digest)?;
    Ok((repository, manifest))
}

fn check_not_cancelled(job: &JobContext) -> RestoreResult<()> {
    if job.is_cancelled() { Err(RestoreError::Cancelled) } else { Ok(()) }
}

fn check_replaceable(disks: &[RestoredDisk]) -> RestoreResult<()> {
    for RestoredDisk { name, stored, .. } in disks {
        if stored.location().file().is_some_and(Path::is_symlink) {
            return Err(RestoreError::Adopted(name.clone()));
        }
        if stored.exists()? && stored.backend.is_open(&stored.key) {
            return Err(RestoreError::InUse(name.clone()));
        }
    }
    Ok(())
}

fn read_firmware(repository: &Repository, manifest: &Manifest) -> RestoreResult<FirmwareState> {
    let read = |name: &str| {
        let is_saved = manifest.attachments.iter().any(|it| it.name == name);
        is_saved.then(|| repository.attachment(manifest, name)).transpose()
    };
    Ok(FirmwareState { nvram: read(NVRAM_ATTACHMENT)?, tpm: read(TPM_ATTACHMENT)? })
}

/// Adds to the VM's firmware state the parts that its host has lost. `None` if there are none.
fn complete_firmware(
    files: &VmFiles,
    vm: &DesiredVm,
    repository: &Repository,
    manifest: &Manifest,
) -> RestoreResult<Option<FirmwareState>> {
    let (own, saved) = (files.firmware(vm.id)?, read_firmware(repository, manifest)?);
    // Variables without Secure Boot keys would let the firmware boot unsigned code.
    let is_safe = !vm.spec.platform().secure_boot
        || BackupMetadata::from_bytes(&manifest.metadata)
            .is_ok_and(|it| it.spec.platform().secure_boot);
    let nvram = saved.nvram.filter(|_| own.nvram.is_none() && is_safe);
    let tpm = saved.tpm.filter(|_| own.tpm.is_none());
    Ok((nvram.is_some() || tpm.is_some())
        .then(|| FirmwareState { nvram: own.nvram.or(nvram), tpm: own.tpm.or(tpm) }))
}

/// Writes the new disks beside the current ones.
fn stage(
    job: &JobContext,
    repository: &Repository,
    manifest: &Manifest,
    disks: &[RestoredDisk],
) -> RestoreResult<()> {
    let mut layouts = Vec::new();
    for disk in disks {
        layouts.push(DiskLayout::of(&repository.disk_reader(manifest, &disk.name)?)?);
    }
    let total_bytes = layouts.iter().map(DiskLayout::data_bytes).sum();
    let (done_bytes, progress) = (AtomicU64::new(0), Progress::default());
    let is_test = matches!(job.restore.purpose, RestorePurpose::BootTest(_));
    for (disk, layout) in disks.iter().zip(&layouts) {
        let download = |write_at: &WriteAt<'_>| {
            let sink = |offset, data: &[u8]| {
                if job.is_cancelled() {
                    progress.cancel();
                }
                let done = done_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
                job.advance(done, total_bytes);
                write_at(offset, data)
            };
            repository.restore(manifest, &disk.name, &sink, &progress)
        };
        let staged = disk.staged();
        let DiskLocation::File(path) = staged.location() else {
            layout.check_fits(staged.backend.space()?.free)?;
            let size = layout.size().max(disk.size.unwrap_or_default());
            staged.backend.create(&staged.key, None, size)?;
            let server = QemuNbd::writable(&staged.location())?;
            let client = server.connect()?;
            download(&|offset, data| client.write_at(offset, data))?;
            client.flush()?;
            continue;
        };
        if !is_test {
            layout.check_free_space(&path)?;
        }
        // An overlay depends on this agent, but any host must be able to start from a shared disk.
        if job.restore.live && (is_test || !staged.backend.is_shared()) {
            image::create_overlay(&path, layout, disk.size, &server::uri(&server::new_socket()))?;
            continue;
        }
        let writer = ImageWriter::create(&path, layout, disk.size)?;
        download(&|offset, data| writer.write_at(offset, data))?;
    }
    Ok(())
}
