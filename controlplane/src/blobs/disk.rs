//! Splits a disk into blobs while it arrives, without a temporary copy.

use bytes::{Bytes, BytesMut};
use novacron_import::NativeDisk;
use novacron_protocol::limits::{CHUNK_BYTES, CHUNKS_MAX};
use novacron_protocol::storage::image::{FileRole, ImageChunk, ImageFile, ManifestFile};
use novacron_protocol::{ByteCount, Digest};

use super::{BlobError, BlobStore, disk_error, verify};

/// Stores one disk. If it is dropped early, garbage collection removes the stored chunks.
#[derive(Debug)]
pub(crate) struct DiskWriter {
    store: BlobStore,
    /// `None` until the first chunk has arrived.
    format: Option<NativeDisk>,
    /// Bytes that do not fill a chunk yet.
    pending: BytesMut,
    chunks: Vec<ImageChunk>,
    hasher: Box<blake3::Hasher>,
}

impl BlobStore {
    /// Compresses and stores `content` unless it is already present, and returns its digest.
    pub(crate) async fn put_content(&self, content: Bytes) -> Result<Digest, BlobError> {
        let prepared = self.blocking(move |inner| {
            let digest = Digest::of(&content);
            let frames = (!inner.touch(&digest)?).then(|| zstd::bulk::compress(&content, 3));
            Ok((digest, frames.transpose().map_err(disk_error)?))
        });
        let (digest, frames) = prepared.await?;
        if let Some(frames) = frames {
            let mut upload = self.upload(digest).await?;
            upload.write(frames.into()).await?;
            upload.finish().await?;
        }
        Ok(digest)
    }
}

impl DiskWriter {
    /// Starts a disk. With `is_raw`, any content is accepted as a raw disk.
    pub(crate) fn new(store: BlobStore, is_raw: bool) -> Self {
        let format = is_raw.then_some(NativeDisk::Raw { bytes_min: 0 });
        Self { store, format, pending: BytesMut::new(), chunks: Vec::new(), hasher: Box::default() }
    }

    /// Appends to the disk. Fails if its format is unsupported or it does not fit.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), BlobError> {
        self.pending.extend_from_slice(bytes);
        while self.pending.len() >= CHUNK_BYTES as usize {
            self.store_chunk(CHUNK_BYTES as usize).await?;
        }
        Ok(())
    }

    /// Validates the disk, and returns its entry for an image manifest.
    pub(crate) async fn finish(mut self) -> Result<ManifestFile, BlobError> {
        if !self.pending.is_empty() {
            self.store_chunk(self.pending.len()).await?;
        }
        let size = ByteCount(self.chunks.iter().map(|chunk| u64::from(chunk.len)).sum());
        let role = match self.format.filter(|_| size > ByteCount::ZERO) {
            None => return Err(BlobError::Invalid("the file is empty".to_owned())),
            Some(NativeDisk::Raw { bytes_min }) if size.0 < bytes_min => {
                let missing = ByteCount(bytes_min - size.0);
                let message = format!("the disk is truncated: {missing} are missing");
                return Err(BlobError::Invalid(message));
            }
            Some(NativeDisk::Raw { .. }) => FileRole::RawDisk,
            Some(NativeDisk::Qcow2) => FileRole::Qcow2Disk,
        };
        // During a very slow transfer, garbage collection can remove the first chunks.
        let digests = self.chunks.iter().map(|chunk| chunk.digest).collect();
        if !self.store.missing(digests).await?.is_empty() {
            return Err(BlobError::Interrupted("its first chunks have expired".to_owned()));
        }
        let digest = Digest(*self.hasher.finalize().as_bytes());
        let file = ImageFile { role, digest, size, virtual_size: size };
        let mut disk = ManifestFile { file, chunks: self.chunks };
        let validated = self.store.blocking(move |inner| {
            if role == FileRole::Qcow2Disk {
                disk.file.virtual_size = ByteCount(verify::qcow2_virtual_size(inner, &disk)?);
            }
            Ok(disk)
        });
        validated.await
    }

    async fn store_chunk(&mut self, len: usize) -> Result<(), BlobError> {
        if self.chunks.len() == CHUNKS_MAX {
            return Err(BlobError::TooLarge { max: ByteCount(CHUNKS_MAX as u64 * CHUNK_BYTES) });
        }
        let content = self.pending.split_to(len).freeze();
        self.format = self.format.or_else(|| NativeDisk::detect(&content));
        if self.format.is_none() {
            let message = "the file is not a qcow2, raw or ISO image; to unpack or convert it, \
                           turn on conversion or use `novacron image import`";
            return Err(BlobError::Invalid(message.to_owned()));
        }
        self.hasher.update(&content);
        let digest = self.store.put_content(content).await?;
        self.chunks.push(ImageChunk { digest, len: len as u32 });
        Ok(())
    }
}
