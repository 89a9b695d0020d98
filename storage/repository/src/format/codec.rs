//! Compression and encryption of blobs, with buffers that one thread reuses.

use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::CParameter;

use super::key::{BlobId, Cipher, SEAL_BYTES};
use super::layout::MAX_BLOB_BYTES;
use super::pack::BlobRef;
use crate::error::Result;

/// On disk images, this compresses as well as level 2 in about three quarters of the time.
const ZSTD_PARAMETERS: [CParameter; 3] =
    [CParameter::CompressionLevel(1), CParameter::MinMatch(5), CParameter::HashLog(15)];

pub(crate) struct BlobEncoder {
    zstd: Compressor<'static>,
    sealed: Vec<u8>,
}

impl Default for BlobEncoder {
    fn default() -> Self {
        let mut zstd = Compressor::default();
        for parameter in ZSTD_PARAMETERS {
            zstd.set_parameter(parameter).expect("a valid parameter");
        }
        Self { zstd, sealed: Vec::new() }
    }
}

impl BlobEncoder {
    pub(crate) fn seal(&mut self, cipher: &Cipher, id: &BlobId, data: &[u8]) -> &[u8] {
        self.sealed.clear();
        self.sealed.reserve(zstd::zstd_safe::compress_bound(data.len()) + SEAL_BYTES);
        self.zstd.compress_to_buffer(data, &mut self.sealed).expect("room for the worst case");
        cipher.seal(id, &mut self.sealed);
        &self.sealed
    }
}

#[derive(Default)]
pub(crate) struct BlobDecoder {
    zstd: Decompressor<'static>,
    plain: Vec<u8>,
}

impl BlobDecoder {
    /// Decodes `blob` from `bytes`, the part of its pack from `start` on, which it overwrites.
    pub(crate) fn open(
        &mut self,
        cipher: &Cipher,
        blob: &BlobRef,
        start: u32,
        bytes: &mut [u8],
    ) -> Result<&[u8]> {
        let offset = (blob.location.offset - start) as usize;
        let sealed = bytes
            .get_mut(offset..offset + blob.location.length as usize)
            .ok_or_else(|| blob.damaged("is truncated"))?;
        let frame =
            cipher.open(&blob.id, sealed).ok_or_else(|| blob.damaged("fails authentication"))?;
        self.plain.clear();
        self.plain.reserve(MAX_BLOB_BYTES);
        self.zstd
            .decompress_to_buffer(frame, &mut self.plain)
            .map_err(|_| blob.damaged("cannot be decompressed"))?;
        // Any holder of the key can seal other data under this id, and memory can be faulty.
        if cipher.blob_id(&self.plain) != blob.id {
            return Err(blob.damaged("does not match its hash"));
        }
        Ok(&self.plain)
    }
}
