//! Garbage collection of blobs from deleted images and abandoned imports.
//!
//! An import uploads or reuses chunks first, and creates the image that references them last.
//! Unreferenced blobs are therefore kept if they were stored or reused recently.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use novacron_protocol::{ByteCount, Digest, ImageId};

use super::{BlobDir, BlobError, BlobStore, disk_error};

/// Number and total size of the blobs removed by one garbage collection pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct GcStats {
    pub(super) blobs: u64,
    pub(super) size: ByteCount,
}

impl BlobStore {
    /// Returns the digests of all manifests and chunks of `images`. Fails if a manifest is missing.
    pub(crate) async fn blobs_of(
        &self,
        images: impl IntoIterator<Item = ImageId>,
    ) -> Result<BTreeSet<Digest>, BlobError> {
        let mut needed = BTreeSet::new();
        for image in images {
            needed.insert(image.0);
            needed.extend(self.manifest(image).await?.chunks().map(|chunk| chunk.digest));
        }
        Ok(needed)
    }

    /// Returns each blob's size on disk, and sets its modification time to now. Garbage collection
    /// skips recently modified blobs, so it will not remove these blobs during a backup.
    pub(crate) async fn touch_all(
        &self,
        digests: BTreeSet<Digest>,
    ) -> Result<Vec<(Digest, ByteCount)>, BlobError> {
        self.blocking(move |inner| {
            let touch_one = |digest: Digest| match inner.touch(&digest)? {
                true => inner.size(&digest)?.ok_or(BlobError::Missing(digest)),
                false => Err(BlobError::Missing(digest)),
            };
            digests.into_iter().map(|digest| Ok((digest, touch_one(digest)?))).collect()
        })
        .await
    }

    /// Removes blobs that are not in `needed` and were last stored or touched before `since`.
    pub(super) async fn collect(
        &self,
        needed: BTreeSet<Digest>,
        since: SystemTime,
    ) -> Result<GcStats, BlobError> {
        self.blocking(move |inner| inner.collect(&needed, since).map_err(disk_error)).await
    }
}

impl BlobDir {
    fn collect(&self, needed: &BTreeSet<Digest>, since: SystemTime) -> io::Result<GcStats> {
        let mut collected = GcStats::default();
        for subdir in fs::read_dir(&self.root)? {
            let subdir = subdir?.path();
            if subdir == self.root.join("tmp") || !subdir.is_dir() {
                continue;
            }
            for blob in fs::read_dir(subdir)? {
                let blob = blob?;
                let digest: Option<Digest> =
                    blob.file_name().to_str().and_then(|name| name.parse().ok());
                let is_unreferenced = |digest: &Digest| !needed.contains(digest);
                let metadata = blob.metadata()?;
                if digest.as_ref().is_some_and(is_unreferenced) && metadata.modified()? < since {
                    fs::remove_file(blob.path())?;
                    collected.blobs += 1;
                    collected.size += ByteCount(metadata.len());
                }
            }
        }
        Ok(collected)
    }
}

/// Sets the blob's modification time to now.
pub(super) fn touch(path: &Path) -> io::Result<()> {
    use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, utimensat};
    let at = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps { last_access: at(UTIME_OMIT), last_modification: at(UTIME_NOW) };
    Ok(utimensat(CWD, path, &times, AtFlags::empty())?)
}
