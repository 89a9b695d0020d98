//! Reads single files of backups, and keeps the VM of a disk running while a user browses it.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_daemon::systemd;
use novacron_guest_files::{FileError, FileOutput, FileReader, ReaderDisk, WorkerConnection};
use novacron_protocol::backup::files::BackupFileRequest;
use novacron_protocol::{Name, ObjectId};
use novacron_repository::access;
use novacron_repository::access::StoreClient;
use parking_lot::Mutex;

use super::server::{self, DiskServer};

/// The socket of `novacron-files.socket`. QEMU must neither run as root nor see the agent's keys.
const SERVICE_SOCKET: &str = "/run/novacron-files.sock";
/// Each open disk takes memory that the scheduler does not know of.
const OPEN_DISKS_MAX: usize = 2;
/// Time without a query after which a disk is closed.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The disks of backups that are open on this host, the most recently requested last.
#[derive(Debug, Clone, Default)]
pub(crate) struct OpenDisks(Arc<Mutex<Vec<Arc<DiskSlot>>>>);

/// The right to have one disk open. Queries of that disk take turns.
#[derive(Debug)]
pub(crate) struct DiskSlot {
    /// The repository, the manifest and the disk.
    key: (ObjectId, ObjectId, Name),
    open: Mutex<Option<OpenDisk>>,
}

#[derive(Debug)]
struct OpenDisk {
    reader: FileReader,
    server: DiskServer,
    used_at: Instant,
}

impl OpenDisks {
    /// Returns the slot for the disk of `request`, or `None` while other disks are being read. Blocks.
    pub(crate) fn slot(&self, request: &BackupFileRequest) -> Option<Arc<DiskSlot>> {
        let (mut all, key) =
            (self.0.lock(), (request.repository.id, request.manifest, request.disk.clone()));
        let own = all.iter().position(|slot| slot.key == key).map(|at| all.remove(at));
        if all.len() >= OPEN_DISKS_MAX {
            let unused = all.iter().position(|slot| Arc::strong_count(slot) == 1)?;
            all.remove(unused);
        }
        all.push(own.unwrap_or_else(|| Arc::new(DiskSlot { key, open: Mutex::default() })));
        all.last().cloned()
    }

    /// Closes the disks that have had no query for [`IDLE_TIMEOUT`]. Blocks.
    pub(crate) fn close_idle(&self) {
        self.0.lock().retain(|slot| {
            Arc::strong_count(slot) > 1
                || slot.open.lock().as_ref().is_some_and(|it| it.used_at.elapsed() < IDLE_TIMEOUT)
        });
    }
}

impl DiskSlot {
    /// Answers `request` like [`FileReader::query`]. Blocks.
    pub(crate) fn query(
        &self,
        request: &BackupFileRequest,
        client: &StoreClient,
        uses_kvm: impl FnOnce() -> bool,
        mut output: impl FnMut(FileOutput) -> bool,
    ) -> Result<(), FileError> {
        let mut slot = self.open.lock();
        let OpenDisk { mut reader, server, .. } =
            slot.take().map_or_else(|| open(request, client, uses_kvm()), Ok)?;
        // Linux takes a disk that it cannot read for one without partitions or file systems.
        let check = || server.state.lock().error.as_ref().map_or(Ok(()), |it| Err(disk_error(it)));
        let result = reader.query(&request.query, |part| check().is_ok() && output(part));
        check()?;
        *slot = reader.is_usable().then(|| OpenDisk { reader, server, used_at: Instant::now() });
        result
    }
}

fn open(
    request: &BackupFileRequest,
    client: &StoreClient,
    uses_kvm: bool,
) -> Result<OpenDisk, FileError> {
    let repository = access::open(&request.repository, client).map_err(disk_error)?;
    let manifest = repository
        .pinned_manifest(&request.manifest.to_string(), request.digest)
        .map_err(disk_error)?;
    let disk = repository.disk_reader(&manifest, request.disk.as_str()).map_err(disk_error)?;
    let server = DiskServer::start(server::new_socket(), disk).map_err(disk_error)?;
    let disk = ReaderDisk { uri: server::uri(&server.socket), uses_kvm };
    Ok(OpenDisk { reader: start_worker()?.open(disk)?, server, used_at: Instant::now() })
}

/// Gets a process that may open a guest's file systems.
pub(crate) fn start_worker() -> Result<WorkerConnection, FileError> {
    if systemd::is_service() {
        return WorkerConnection::connect(Path::new(SERVICE_SOCKET));
    }
    // This path names the running version even after a package upgrade.
    let mut worker = Command::new("/proc/self/exe");
    worker.arg("read-guest-files");
    WorkerConnection::spawn(worker)
}

fn disk_error(error: impl ToString) -> FileError {
    FileError::Disk(error.to_string())
}
