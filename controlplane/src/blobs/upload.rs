//! Streams an uploaded blob to disk while decompressing and hashing it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write as _};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use novacron_protocol::{ByteCount, Digest};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinHandle;

use super::{BlobDir, BlobError, CONTENT_BYTES_MAX, decompress, disk_error};

/// An upload in progress. Dropping it before [`BlobUpload::finish`] discards the data.
#[derive(Debug)]
pub struct BlobUpload {
    bytes_tx: mpsc::Sender<Bytes>,
    writer: JoinHandle<Result<ByteCount, BlobError>>,
}

/// Disk space in bytes that blob uploads must leave free for the Raft log. A member exits if it
/// cannot write its log, so full disks could cost the cluster its quorum. Hosts could then no
/// longer renew the leases that their HA VMs need.
pub(super) const RESERVED_BYTES: u64 = 1 << 30;
/// Bytes written between checks of free disk space.
const SPACE_CHECK_BYTES: u64 = 16 << 20;
/// Number of buffers queued for the disk writer thread before [`BlobUpload::write`] waits. Each
/// buffer is one socket read, up to about 64 KiB.
const QUEUE_CHUNKS: usize = 8;

impl BlobUpload {
    pub(super) fn begin(inner: Arc<BlobDir>, digest: Digest, slot: OwnedSemaphorePermit) -> Self {
        let (bytes_tx, bytes_rx) = mpsc::channel(QUEUE_CHUNKS);
        let writer = tokio::task::spawn_blocking(move || {
            let stored = store(&inner, digest, bytes_rx);
            drop(slot);
            stored
        });
        Self { bytes_tx, writer }
    }

    /// Appends compressed bytes to the upload.
    ///
    /// # Errors
    /// If the data so far is invalid or cannot be written.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), BlobError> {
        if self.bytes_tx.send(bytes).await.is_ok() {
            return Ok(());
        }
        // The channel is closed, so the disk writer thread has exited early. Return that thread's
        // error.
        match (&mut self.writer).await {
            Ok(Err(error)) => Err(error),
            Ok(Ok(_)) => Err(BlobError::Malformed("bytes after the end".to_owned())),
            Err(error) => Err(BlobError::Disk(error.to_string())),
        }
    }

    /// Verifies and persists the blob, and returns its size on disk.
    ///
    /// # Errors
    /// If the content does not match the digest or cannot be written.
    pub async fn finish(self) -> Result<ByteCount, BlobError> {
        drop(self.bytes_tx);
        self.writer.await.unwrap_or_else(|error| Err(BlobError::Disk(error.to_string())))
    }
}

/// Receives one blob, verifies it against `digest` and saves it to disk. An aborted upload needs no
/// special handling: the partial data fails verification and is discarded.
fn store(
    inner: &BlobDir,
    digest: Digest,
    chunks: mpsc::Receiver<Bytes>,
) -> Result<ByteCount, BlobError> {
    let temporary = inner.temporary_path();
    let file = OpenOptions::new().write(true).create_new(true).open(&temporary);
    let stored = receive(file.map_err(disk_error)?, digest, chunks).and_then(|stored| {
        persist(&temporary, &inner.path(&digest)).map_err(disk_error)?;
        Ok(stored)
    });
    if stored.is_err() {
        // Best effort: leftover temporary files are removed at startup.
        let _ = fs::remove_file(&temporary);
    }
    stored
}

fn receive(
    file: File,
    digest: Digest,
    chunks: mpsc::Receiver<Bytes>,
) -> Result<ByteCount, BlobError> {
    let mut tee = TeeReader {
        chunks,
        current: Bytes::new(),
        file,
        stored: 0,
        checked_at: None,
        failed: None,
    };
    let hashed = hash_content(&mut tee);
    if let Some(error) = tee.failed {
        return Err(disk_error(error));
    }
    let found = hashed?;
    if found != digest {
        return Err(BlobError::WrongDigest { expected: digest, found });
    }
    tee.file.sync_all().map_err(disk_error)?;
    Ok(ByteCount(tee.stored))
}

/// Computes the digest of the decompressed content.
fn hash_content(tee: &mut TeeReader) -> Result<Digest, BlobError> {
    let malformed = |error: io::Error| BlobError::Malformed(error.to_string());
    let mut content = decompress(tee).map_err(malformed)?;
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; 64 << 10];
    let mut total = 0_u64;
    loop {
        let len = content.read(&mut buffer).map_err(malformed)?;
        if len == 0 {
            return Ok(Digest(*hasher.finalize().as_bytes()));
        }
        total += len as u64;
        if total > CONTENT_BYTES_MAX {
            return Err(BlobError::TooLarge { max: ByteCount(CONTENT_BYTES_MAX) });
        }
        hasher.update(&buffer[..len]);
    }
}

/// Reads the uploaded bytes and copies them to a file, like `tee`.
struct TeeReader {
    chunks: mpsc::Receiver<Bytes>,
    current: Bytes,
    file: File,
    stored: u64,
    /// Number of bytes that had been written when free disk space was last checked.
    checked_at: Option<u64>,
    /// The error from writing to `file`, if any. The caller checks this field to tell a local disk
    /// failure from a corrupt upload, because both make `read` calls on the decompressor fail.
    failed: Option<io::Error>,
}

impl Read for TeeReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(chunk) = self.chunks.blocking_recv() else { return Ok(0) };
            if let Err(error) = self.check_free_space().and_then(|()| self.file.write_all(&chunk)) {
                self.failed = Some(error);
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            self.stored += chunk.len() as u64;
            self.current = chunk;
        }
        let len = out.len().min(self.current.len());
        out[..len].copy_from_slice(&self.current.split_to(len));
        Ok(len)
    }
}

impl TeeReader {
    fn check_free_space(&mut self) -> io::Result<()> {
        if self.checked_at.is_some_and(|at| self.stored - at < SPACE_CHECK_BYTES) {
            return Ok(());
        }
        self.checked_at = Some(self.stored);
        let found = rustix::fs::fstatvfs(&self.file)?;
        match found.f_bavail.saturating_mul(found.f_frsize) {
            free if free < RESERVED_BYTES => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }
}

/// Renames an fsynced file into place and fsyncs the directory.
fn persist(temporary: &Path, path: &Path) -> io::Result<()> {
    // Keep an existing blob: a backup relies on its size, which depends on the compression.
    if super::gc::touch(path).is_ok() {
        return fs::remove_file(temporary);
    }
    let directory = path.parent().expect("a blob's path has a directory");
    if !directory.exists() {
        fs::create_dir_all(directory)?;
        novacron_atomic_file::sync_parent(directory)?;
    }
    novacron_atomic_file::rename_durably(temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_not_reported_as_invalid_content() {
        let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let (bytes_tx, bytes_rx) = mpsc::channel(1);
        let content = b"content";
        let stored = zstd::encode_all(&content[..], 1).unwrap();
        bytes_tx.try_send(stored.into()).unwrap();
        drop(bytes_tx);
        assert_eq!(receive(full, Digest::of(content), bytes_rx), Err(BlobError::Full));
    }
}
