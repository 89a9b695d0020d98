//! Unpacks an incoming archive or converts another hypervisor's disk, then stores the result.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use novacron_import::disk::{self, TargetFormat};
use novacron_import::{ImportError, Workspace};
use novacron_protocol::limits::CHUNK_BYTES;
use novacron_protocol::storage::image::ManifestFile;
use tempfile::TempDir;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::disk::DiskWriter;
use super::upload::RESERVED_BYTES;
use super::{BlobError, BlobStore, disk_error};

/// Name of the received file. Error messages start with it.
const SOURCE_NAME: &str = "the file";

/// Receives the file for a new image.
#[derive(Debug)]
pub(crate) struct IncomingDisk {
    store: BlobStore,
    disk: DiskWriter,
    /// Holds the file until it is complete, if it is to be converted.
    spool: Option<(TempDir, File)>,
}

impl IncomingDisk {
    /// Starts a file that is stored unchanged. With `is_raw`, its format is not checked.
    pub(crate) fn unchanged(store: BlobStore, is_raw: bool) -> Self {
        Self { disk: DiskWriter::new(store.clone(), is_raw), store, spool: None }
    }

    /// Starts a file that is unpacked and converted as needed.
    pub(crate) async fn converted(store: BlobStore) -> Result<Self, BlobError> {
        let dir = TempDir::new_in(store.inner.root.join("tmp")).map_err(disk_error)?;
        let file = File::create(dir.path().join(SOURCE_NAME)).await.map_err(disk_error)?;
        Ok(Self { spool: Some((dir, file)), ..Self::unchanged(store, false) })
    }

    /// Appends to the file. Fails if it does not fit.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), BlobError> {
        let Some((dir, file)) = &mut self.spool else { return self.disk.write(bytes).await };
        if usable_bytes(dir.path()) < bytes.len() as u64 {
            return Err(BlobError::Full);
        }
        file.write_all(bytes).await.map_err(disk_error)
    }

    /// Validates the disk, and returns its entry for an image manifest.
    pub(crate) async fn finish(self) -> Result<ManifestFile, BlobError> {
        let Self { store, mut disk, spool } = self;
        if let Some((dir, mut file)) = spool {
            file.flush().await.map_err(disk_error)?;
            drop(file);
            let permit = Arc::clone(&store.inner.conversion).lock_owned().await;
            let request = Arc::new(());
            let waiter = Arc::downgrade(&request);
            let converted = store.blocking(move |_| {
                let _permit = permit;
                convert(dir.path(), &waiter)
            });
            let mut converted = File::from_std(converted.await?);
            let mut buffer = vec![0; CHUNK_BYTES as usize];
            while let len @ 1.. = converted.read(&mut buffer).await.map_err(disk_error)? {
                disk.write(&buffer[..len]).await?;
            }
        }
        disk.finish().await
    }
}

/// Converts the file in `dir`, and opens the result, which stays readable after `dir` is deleted.
/// Unpacking stops once the request behind `waiter` is dropped.
fn convert(dir: &Path, waiter: &Weak<()>) -> Result<std::fs::File, BlobError> {
    // The other half is for the result's blobs.
    let space = || if waiter.strong_count() == 0 { 0 } else { usable_bytes(dir) / 2 };
    let ignore_progress = |_: String, _: String| {};
    let workspace = Workspace::new(PathBuf::from(dir), &ignore_progress).limit_space(&space);
    match disk::load(&workspace, &dir.join(SOURCE_NAME), TargetFormat::RawOrQcow2, |_| {}) {
        Ok(path) => std::fs::File::open(path).map_err(disk_error),
        Err(ImportError::Write { error, .. }) => Err(disk_error(error)),
        Err(error @ ImportError::Sandbox(_)) => Err(BlobError::Invalid(format!(
            "{error}; install qemu-img on this member, or use `novacron image import`"
        ))),
        Err(error) => Err(BlobError::Invalid(error.to_string())),
    }
}

/// Returns the free space in `dir` that is not reserved for the Raft log.
fn usable_bytes(dir: &Path) -> u64 {
    let free = rustix::fs::statvfs(dir).map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize));
    free.saturating_sub(RESERVED_BYTES)
}
