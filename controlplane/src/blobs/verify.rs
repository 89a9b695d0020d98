//! Verifies an image's blobs against its manifest, including qcow2 metadata.

use std::sync::mpsc;
use std::thread;

use novacron_protocol::Digest;
use novacron_protocol::limits::CHUNK_BYTES;
use novacron_protocol::storage::image::{FileRole, ImageManifest, ManifestFile};
use novacron_qcow2 as qcow2;

use super::{BlobDir, BlobError};

/// Number of threads that read and decompress the chunks of a file. Each holds one chunk.
const READERS: usize = 4;

/// Verifies all files of an image.
pub(super) fn image(inner: &BlobDir, manifest: &ImageManifest) -> Result<(), BlobError> {
    manifest.files.iter().try_for_each(|file| check_file(inner, file))
}

fn check_file(inner: &BlobDir, file: &ManifestFile) -> Result<(), BlobError> {
    let found = file_digest(inner, file)?;
    if found != file.file.digest {
        let message = format!(
            "the {:?} file has the digest {found}, not {}",
            file.file.role, file.file.digest
        );
        return Err(BlobError::Invalid(message));
    }
    check_disk(inner, file)
}

/// Verifies each chunk of a file, and returns the digest of their concatenation.
fn file_digest(inner: &BlobDir, file: &ManifestFile) -> Result<Digest, BlobError> {
    thread::scope(|scope| {
        let readers: [_; READERS] = std::array::from_fn(|first| {
            let (sender, contents) = mpsc::sync_channel(0);
            let mut chunks = file.chunks.iter().skip(first).step_by(READERS);
            scope.spawn(move || chunks.all(|it| sender.send(inner.content(&it.digest)).is_ok()));
            contents
        });
        let mut hasher = blake3::Hasher::new();
        for (chunk, reader) in file.chunks.iter().zip(readers.iter().cycle()) {
            let content = reader.recv().expect("a reader sends each of its chunks")?;
            if content.len() as u64 != u64::from(chunk.len) {
                let message = format!(
                    "chunk {} has {} bytes, not {}",
                    chunk.digest,
                    content.len(),
                    chunk.len
                );
                return Err(BlobError::Invalid(message));
            }
            hasher.update(&content);
        }
        Ok(Digest(*hasher.finalize().as_bytes()))
    })
}

/// Checks that a disk image has the virtual size that its manifest declares. The scheduler and the
/// hosts trust the declared size.
fn check_disk(inner: &BlobDir, whole: &ManifestFile) -> Result<(), BlobError> {
    let file = &whole.file;
    let expected = match file.role {
        FileRole::RawDisk => file.size.0,
        FileRole::Qcow2Disk | FileRole::DataDisk => qcow2_virtual_size(inner, whole)?,
        FileRole::Kernel | FileRole::Initrd => 0,
    };
    if file.virtual_size.0 == expected {
        return Ok(());
    }
    let message = format!(
        "the {:?} file has a virtual size of {expected}, not {}",
        file.role, file.virtual_size.0
    );
    Err(BlobError::Invalid(message))
}

/// Validates a qcow2 disk and returns its virtual size in bytes.
pub(super) fn qcow2_virtual_size(inner: &BlobDir, file: &ManifestFile) -> Result<u64, BlobError> {
    // The disk image is stored in chunks. Cache the last chunk read, with its chunk number.
    let (mut content, mut number) = (Vec::new(), None);
    let inspected = qcow2::inspect(file.file.size.0, |mut at, mut buffer| {
        while !buffer.is_empty() {
            let wanted = (at / CHUNK_BYTES) as usize;
            if number != Some(wanted) {
                (content, number) = (inner.content(&file.chunks[wanted].digest)?, Some(wanted));
            }
            let rest = &content[(at % CHUNK_BYTES) as usize..];
            let len = rest.len().min(buffer.len());
            buffer[..len].copy_from_slice(&rest[..len]);
            (at, buffer) = (at + len as u64, &mut buffer[len..]);
        }
        Ok(())
    });
    inspected.map(|size| size.0).map_err(|error| match error {
        qcow2::InspectError::InvalidDisk(reason) => {
            BlobError::Invalid(format!("the disk {reason}"))
        }
        qcow2::InspectError::Read(error) => error,
    })
}
