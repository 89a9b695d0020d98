//! Selects a cached image file, usually an older version, as the base for delta downloads.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use novacron_protocol::Digest;
use novacron_protocol::limits::CHUNK_BYTES;
use novacron_protocol::storage::image::{ImageChunk, ManifestFile};

/// A cached image file against which a new file is downloaded as a delta.
#[derive(Debug, Clone)]
pub(super) struct DeltaBase {
    path: PathBuf,
}

impl DeltaBase {
    /// Selects a cached image file in `dir` that probably resembles `wanted`, so that only the
    /// differences need downloading. Picks the file closest in size, and the newest one in a tie.
    pub(super) fn closest(dir: &Path, wanted: &ManifestFile) -> io::Result<Option<Self>> {
        let mut best = None;
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let digest: Option<Digest> = name.to_str().and_then(|name| name.parse().ok());
            if digest.is_none_or(|digest| digest == wanted.file.digest) {
                continue;
            }
            let metadata = entry.metadata()?;
            let far = metadata.len().abs_diff(wanted.file.size.0);
            let rank = (far, Reverse(metadata.modified().ok()));
            if metadata.is_file() && best.as_ref().is_none_or(|(least, _)| rank < *least) {
                best = Some((rank, entry.path()));
            }
        }
        Ok(best.map(|(_, path)| Self { path }))
    }

    /// Reads this cached image file at the offset of chunk `index`. The new image's chunk is then
    /// downloaded as a delta against these bytes. A read error yields an empty buffer, so the chunk
    /// is downloaded in full.
    pub(super) fn chunk(&self, index: usize, chunk: ImageChunk) -> Bytes {
        let read = || -> io::Result<Vec<u8>> {
            let file = File::open(&self.path)?;
            let start = index as u64 * CHUNK_BYTES;
            let len = file.metadata()?.len().saturating_sub(start).min(chunk.len.into());
            let mut content = vec![0; len as usize];
            file.read_exact_at(&mut content, start)?;
            Ok(content)
        };
        read().unwrap_or_default().into()
    }
}
