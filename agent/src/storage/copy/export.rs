//! Makes self-contained copies of a VM's disks and streams them as an archive.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::storage::export::ExportFile;
use novacron_protocol::storage::image::FileRole;
use novacron_protocol::storage::replica::ReplicaFileRole;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, VmId};
use tokio_util::sync::CancellationToken;

use super::claims::DiskClaim;
use super::{DiskCopier, check_free_space, disk};
use crate::blocking;
use crate::disk::{DiskLocation, StorageError, StorageResult, free_in, qemu_img};

const CLAIM_POLL: Duration = Duration::from_millis(200);
/// Free space that an export leaves, because a full file system would stall other guests.
const FREE_MIN: ByteCount = ByteCount::mib(256);

/// The open files of an export. The disk copies are already unlinked, so closing them frees their
/// space, also if the agent crashes.
#[derive(Debug)]
pub(crate) struct ExportArchive(Vec<(ExportFile, File)>);

impl DiskCopier {
    /// Waits until no other operation uses the disks of `vm`, and locks them. A later operation,
    /// such as a start, takes priority and fires `cancellation`.
    pub(crate) async fn claim_for_export(
        &self,
        vm: VmId,
        cancellation: &CancellationToken,
    ) -> DiskClaim {
        loop {
            if let Some(claim) = self.claims.copy(vm, cancellation) {
                return claim;
            }
            tokio::time::sleep(CLAIM_POLL).await;
        }
    }

    /// Copies the disks of `vm`, or `only` one file. Blocks until the copy is complete.
    pub(crate) fn export(
        &self,
        vm: &DesiredVm,
        only: Option<&ExportFile>,
        claim: DiskClaim,
        cancellation: &CancellationToken,
    ) -> StorageResult<ExportArchive> {
        let refuse = |text: &str| Err(StorageError::Refused(text.to_owned()));
        if self.vms.copied_from(vm.id).is_some() {
            return refuse("its disks are still being cloned");
        }
        self.vms.remove_export(vm.id).map_err(disk)?;
        let claim = Arc::new(claim);
        let archive = self.copy_for_export(vm, only, &claim, cancellation);
        self.vms.remove_export(vm.id).map_err(disk)?;
        match archive {
            _ if cancellation.is_cancelled() => {
                refuse("another operation on the VM interrupted the copy")
            }
            Ok(archive) if archive.0.is_empty() => refuse("it has no such file to export"),
            archive => archive,
        }
    }

    fn copy_for_export(
        &self,
        vm: &DesiredVm,
        only: Option<&ExportFile>,
        claim: &Arc<DiskClaim>,
        cancellation: &CancellationToken,
    ) -> StorageResult<ExportArchive> {
        let is_wanted = |name: &ExportFile| only.is_none_or(|only| only == name);
        let disks = self.vms.export_copies(vm, &self.images)?.into_iter();
        let (names, copies): (Vec<_>, Vec<_>) = disks
            .filter_map(|(file, copy)| match file.role {
                ReplicaFileRole::Root => Some((ExportFile::RootDisk, copy)),
                ReplicaFileRole::Data(name) => Some((ExportFile::DataDisk(name), copy)),
                _ => None,
            })
            .filter(|(name, _)| is_wanted(name))
            .unzip();
        check_free_space(&copies, FREE_MIN)?;
        // The amount of data in a native disk is not known in advance.
        let dir = self.vms.dirs().default_dir();
        let has_native = copies.iter().any(|copy| copy.from.location().file().is_none());
        let is_full = || has_native && free_in(dir).is_ok_and(|free| free < FREE_MIN.0);
        let was_full = Cell::new(false);
        let should_stop = || {
            was_full.set(is_full());
            was_full.get()
        };
        let filled = self.fill(&copies, claim, vm.id, cancellation, &should_stop);
        filled.map_err(|error| if was_full.get() { no_space() } else { error.into() })?;
        let mut files = Vec::new();
        for (name, copy) in names.into_iter().zip(&copies) {
            files.push((name, flatten(&copy.to.location(), &|| cancellation.is_cancelled())?));
        }
        for (name, role) in
            [(ExportFile::Kernel, FileRole::Kernel), (ExportFile::Initrd, FileRole::Initrd)]
        {
            if is_wanted(&name)
                && let Some(file) = vm.boot.as_ref().and_then(|boot| boot.file(role))
            {
                files.push((name, File::open(self.images.path(file.digest)).map_err(disk)?));
            }
        }
        Ok(ExportArchive(files))
    }
}

/// Replaces `copy` with a disk that has no backing file or zeroed clusters, and opens it.
fn flatten(copy: &DiskLocation, should_abort: &dyn Fn() -> bool) -> StorageResult<File> {
    let path = copy.require_file()?;
    // The backing image may be compressed, so its size does not tell how much space is needed.
    let is_full = || free_in(path).is_ok_and(|free| free < FREE_MIN.0);
    let flat = path.with_extension("flat");
    let converted = qemu_img::copy(copy, &flat, None, &|| should_abort() || is_full());
    if converted.is_err() && is_full() {
        return Err(no_space());
    }
    converted?;
    fs::remove_file(path).and_then(|()| File::open(flat)).map_err(disk)
}

fn no_space() -> StorageError {
    StorageError::Refused("not enough disk space on its host for a copy".to_owned())
}

impl ExportArchive {
    /// Compresses the archive on another thread. If that fails, the returned stream ends within the
    /// zstd frame, which every decoder reports.
    pub(crate) fn into_stream(self) -> io::Result<tokio::net::UnixStream> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        tokio::spawn(blocking::run_long(move || {
            if let Err(error) = self.write(writer) {
                tracing::info!(%error, "export ended early");
            }
        }));
        tokio::net::UnixStream::from_std(reader)
    }

    fn write(self, out: impl Write) -> io::Result<()> {
        let mut encoder = zstd::Encoder::new(out, 1)?;
        encoder.include_checksum(true)?;
        let mut archive = tar::Builder::new(encoder);
        for (name, file) in self.0 {
            let mut header = tar::Header::new_gnu();
            header.set_size(file.metadata()?.len());
            header.set_mode(0o600);
            archive.append_data(&mut header, name.to_string(), file)?;
        }
        archive.into_inner()?.finish().map(drop)
    }
}
