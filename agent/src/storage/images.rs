//! This host's image cache. Files are fetched in chunks from the control plane and stored by
//! digest.
//!
//! `<dir>/<digest>` is a complete, verified and immutable file. `<dir>/partial/<digest>` is a
//! download in progress; an interrupted one resumes after its last valid chunk. VMs that need the
//! same file share one download. If a similar image is cached, only the differences are fetched.
//! Every received blob is bounded in decompressed size and verified against its digest.
//! Other hosts in the same site are asked before the control plane.

mod delta_base;
mod site;

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use delta_base::DeltaBase;
use futures_util::StreamExt as _;
use novacron_protocol::ByteCount;
use novacron_protocol::limits::{BLOB_BYTES_MAX, CHUNK_BYTES};
use novacron_protocol::storage::image::{
    FileRole, ImageBoot, ImageChunk, ImageFile, ImageManifest, ManifestFile,
};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Digest, ImageId};
use novacron_transport::Session;
use parking_lot::Mutex;
use site::DownloadProgress;
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::disk::{StorageError, StorageResult};
use crate::transfers::Transfer;
use crate::{blocking, files};

/// Intervals at which a download that waits for the uplink checks it, and asks the site's hosts instead.
const UPLINK_POLL: Duration = Duration::from_secs(1);
const ASK_PEERS_INTERVAL: Duration = Duration::from_secs(60);

/// A source of image blobs, normally the control-plane members.
pub trait BlobSource: Send + Sync {
    /// Announces a download of at most `size`, if it crosses the uplink.
    fn begin_transfer(&self, _size: ByteCount) -> Option<Transfer> {
        None
    }

    /// Whether large downloads must wait for the uplink.
    fn is_deferred(&self) -> bool {
        false
    }

    /// Fetches the zstd-compressed blob whose content has `digest`, accepting at most `max` bytes.
    ///
    /// # Errors
    /// If no member can provide the blob.
    fn fetch(
        &self,
        digest: Digest,
        max: usize,
    ) -> impl Future<Output = StorageResult<Bytes>> + Send;

    /// Downloads one chunk of a VM image. `base` is similar data that this host already has, so an
    /// implementation may download only the differences.
    ///
    /// # Errors
    /// If no control-plane member can provide the chunk.
    fn fetch_delta(
        &self,
        chunk: ImageChunk,
        base: Bytes,
    ) -> impl Future<Output = StorageResult<FetchedChunk>> + Send {
        drop(base);
        async move { self.fetch(chunk.digest, stored_max(chunk)).await.map(FetchedChunk::Stored) }
    }

    /// Starts connecting to the other hosts in this host's site that use `image`. The task of an
    /// unreachable host yields `None`.
    fn site_peers(&self, _image: ImageId) -> impl Future<Output = JoinSet<Option<Session>>> + Send {
        async { JoinSet::new() }
    }
}

/// A fetched image chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchedChunk {
    /// The image chunk as compressed with zstd. Its digest has not been checked yet.
    Stored(Bytes),
    /// Decompressed content, verified against the digest.
    Content(Vec<u8>),
}

/// Returns the maximum compressed size of `chunk`, in bytes.
pub fn stored_max(chunk: ImageChunk) -> usize {
    chunk.len as usize + STORED_SLACK_BYTES
}

/// This host's cache of image files.
#[derive(Debug)]
pub struct ImageStore {
    dir: PathBuf,
    /// Per-file locks of the downloads in progress.
    download_lock: Mutex<HashMap<Digest, Arc<tokio::sync::Mutex<()>>>>,
    downloads: site::ActiveDownloads,
    /// The package of the latest upgrade, which other hosts of the site may still need.
    package: Mutex<Option<Digest>>,
}

/// Number of chunks requested concurrently; enough to saturate 100 MB/s at 40 ms RTT.
const CHUNKS_AHEAD: usize = 4;
/// Generous allowance for zstd's overhead: a header, and 3 bytes per 128 KiB of incompressible
/// data.
const STORED_SLACK_BYTES: usize = 64 << 10;
/// Log2 of the largest zstd window accepted in a blob. The limit of 16 MiB is twice the largest
/// window that zstd uses without `--ultra`.
const WINDOW_LOG_MAX: u32 = 24;
const PARTIAL: &str = "partial";

impl ImageStore {
    /// Opens the image cache in `dir`.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(dir.join(PARTIAL))?;
        Ok(Self {
            dir,
            download_lock: Mutex::default(),
            downloads: site::ActiveDownloads::default(),
            package: Mutex::default(),
        })
    }

    /// Returns the cache directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the file with `digest`, which exists after [`Self::ensure`] succeeds.
    pub fn path(&self, digest: Digest) -> PathBuf {
        self.dir.join(digest.to_string())
    }

    /// Whether all files of the image `boot` are there.
    pub fn is_complete(&self, boot: &ImageBoot) -> bool {
        boot.files.iter().all(|file| self.has(file).unwrap_or(false))
    }

    /// Whether the download of an image of `vm` waits for the data budget or an unmetered uplink.
    pub fn awaits_uplink(&self, vm: &DesiredVm) -> bool {
        vm.images().flat_map(|it| &it.files).any(|file| self.downloads.is_held(file.digest))
    }

    /// Downloads any missing files of the boot image and ISO of `vm`. Cancel safe.
    ///
    /// # Errors
    /// See [`Self::ensure`].
    pub async fn ensure_all(&self, vm: &DesiredVm, source: &impl BlobSource) -> StorageResult<()> {
        for boot in vm.images() {
            self.ensure(boot, source).await?;
        }
        Ok(())
    }

    /// Downloads any missing files of the image `boot`. Cancel safe.
    ///
    /// # Errors
    /// [`StorageError::Unavailable`] if a blob is missing or corrupt; [`StorageError::Refused`] if
    /// the image is invalid or cannot be written.
    pub async fn ensure(&self, boot: &ImageBoot, source: &impl BlobSource) -> StorageResult<()> {
        let mut manifest = None;
        for file in &boot.files {
            let download_guard = self.download_lock(file.digest).lock_owned().await;
            if self.has(file)? {
                continue;
            }
            if manifest.is_none() {
                manifest = Some(fetch_manifest(boot.image, source).await?);
            }
            let manifest = manifest.as_ref().expect("fetched just before");
            let wanted = manifest.files.iter().find(|candidate| candidate.file == *file);
            let wanted = wanted.ok_or_else(|| {
                StorageError::Refused(format!("image {} has no file {}", boot.image, file.digest))
            })?;
            Box::pin(self.download(boot.image, wanted, source, download_guard)).await?;
        }
        self.forget_idle();
        Ok(())
    }

    /// Exempts a package from [`Self::collect`], until the next package or the agent's restart.
    pub fn keep_package(&self, digest: Digest) {
        *self.package.lock() = Some(digest);
    }

    /// Deletes all cached files that are not in `in_use`, and returns their number.
    ///
    /// # Errors
    /// If the cache cannot be listed or a file cannot be removed.
    pub fn collect(&self, in_use: &[Digest]) -> io::Result<usize> {
        let mut removed = 0;
        for dir in [&self.dir, &self.dir.join(PARTIAL)] {
            for entry in fs::read_dir(dir)? {
                let entry = entry?;
                let digest = entry.file_name().to_str().and_then(|name| name.parse().ok());
                if digest.is_some_and(|digest: Digest| !in_use.contains(&digest))
                    && digest != *self.package.lock()
                {
                    fs::remove_file(entry.path())?;
                    removed += 1;
                }
            }
        }
        Ok(removed)
    }

    fn download_lock(&self, digest: Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut download_lock = self.download_lock.lock();
        Arc::clone(download_lock.entry(digest).or_default())
    }

    fn forget_idle(&self) {
        let mut download_lock = self.download_lock.lock();
        download_lock.retain(|_, download_guard| Arc::strong_count(download_guard) > 1);
    }

    fn has(&self, file: &ImageFile) -> StorageResult<bool> {
        let found = files::optional(fs::metadata(self.path(file.digest))).map_err(disk)?;
        Ok(found.is_some_and(|found| found.len() == file.size.0))
    }

    async fn download(
        &self,
        image: ImageId,
        wanted: &ManifestFile,
        source: &impl BlobSource,
        download_guard: OwnedMutexGuard<()>,
    ) -> StorageResult<()> {
        let partial = self.dir.join(PARTIAL).join(wanted.file.digest.to_string());
        let chunks = wanted.chunks.clone();
        let progress = self.downloads.register(wanted.file.digest);
        let mut in_progress = blocking::run(move || {
            PartialDownload::open(&partial, &chunks, progress, download_guard)
        })
        .await?;
        loop {
            in_progress =
                site::copy_from_peers(in_progress, wanted, source.site_peers(image).await).await?;
            if !source.is_deferred() {
                in_progress.progress.set_held(false);
                in_progress = self.fetch_rest(in_progress, wanted, source).await?;
            }
            if in_progress.progress.chunks_done() == wanted.chunks.len() {
                break;
            }
            // Another host of the site may have a working uplink. It must not wait for this one.
            tracing::info!(%image, "the download waits for the data budget or for an unmetered uplink");
            in_progress.progress.set_held(true);
            let ask_again = Instant::now() + ASK_PEERS_INTERVAL;
            while source.is_deferred() && Instant::now() < ask_again {
                sleep(UPLINK_POLL).await;
            }
        }
        let (file, path) = (wanted.file.clone(), self.path(wanted.file.digest));
        blocking::run(move || in_progress.finish(&file, &path)).await
    }

    /// Appends the missing chunks from the members. Stops early if downloads are deferred.
    async fn fetch_rest(
        &self,
        mut in_progress: PartialDownload,
        wanted: &ManifestFile,
        source: &impl BlobSource,
    ) -> StorageResult<PartialDownload> {
        let (dir, like) = (self.dir.clone(), wanted.clone());
        let delta_base =
            blocking::run(move || DeltaBase::closest(&dir, &like).map_err(disk)).await?;
        let rest =
            wanted.chunks.iter().copied().enumerate().skip(in_progress.progress.chunks_done());
        let rest = Vec::from_iter(rest);
        let transfer =
            source.begin_transfer(ByteCount(rest.iter().map(|(_, it)| u64::from(it.len)).sum()));
        let fetches = rest.into_iter().map(|(index, chunk)| {
            let delta_base = delta_base.clone();
            async move { (chunk, fetch_chunk(index, chunk, delta_base, source).await) }
        });
        let mut fetched = futures_util::stream::iter(fetches).buffered(CHUNKS_AHEAD);
        while !source.is_deferred()
            && let Some((chunk, blob)) = fetched.next().await
        {
            let blob = blob?;
            // The size of a delta is not known here, so it counts as other traffic.
            if let (Some(transfer), FetchedChunk::Stored(bytes)) = (&transfer, &blob) {
                transfer.pace(ByteCount(bytes.len() as u64)).await;
            }
            in_progress = blocking::run(move || in_progress.append(chunk, blob)).await?;
        }
        Ok(in_progress)
    }
}

/// An image file that is being downloaded.
struct PartialDownload {
    path: PathBuf,
    file: File,
    progress: DownloadProgress,
    hasher: blake3::Hasher,
    /// Lock that keeps a second download from writing to this file. A background write can outlast
    /// a cancelled download, so the lock is stored with the open file.
    _download_guard: OwnedMutexGuard<()>,
}

impl PartialDownload {
    /// Opens the partial file at `path` and truncates it after its last valid chunk.
    fn open(
        path: &Path,
        chunks: &[ImageChunk],
        progress: DownloadProgress,
        download_guard: OwnedMutexGuard<()>,
    ) -> StorageResult<Self> {
        let open = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let mut file = open.map_err(disk)?;
        let mut hasher = blake3::Hasher::new();
        let mut content = Vec::new();
        let mut good_bytes = 0;
        for chunk in chunks {
            content.clear();
            let read = (&mut file).take(u64::from(chunk.len)).read_to_end(&mut content);
            read.map_err(disk)?;
            if content.len() != chunk.len as usize || Digest::of(&content) != chunk.digest {
                break;
            }
            hasher.update(&content);
            progress.advance();
            good_bytes += u64::from(chunk.len);
        }
        file.set_len(good_bytes).map_err(disk)?;
        file.seek(SeekFrom::Start(good_bytes)).map_err(disk)?;
        Ok(Self { path: path.to_owned(), file, progress, hasher, _download_guard: download_guard })
    }

    fn append(mut self, chunk: ImageChunk, blob: FetchedChunk) -> StorageResult<Self> {
        let content = match blob {
            FetchedChunk::Stored(stored) => decompress(chunk.digest, &stored, chunk.len as usize)?,
            FetchedChunk::Content(content) => content,
        };
        if content.len() != chunk.len as usize {
            return Err(damaged(chunk.digest));
        }
        self.hasher.update(&content);
        let zeros = content.iter().all(|byte| *byte == 0);
        let written = if zeros {
            // Seek past an all-zero chunk instead of writing it. The file becomes sparse: the gap
            // reads as zeros and uses no disk space.
            self.file.seek(SeekFrom::Current(i64::from(chunk.len))).map(drop)
        } else {
            self.file.write_all(&content)
        };
        written.map_err(disk)?;
        // Extend the file over a final hole, so that other hosts can read the chunk.
        self.file.stream_position().and_then(|end| self.file.set_len(end)).map_err(disk)?;
        self.progress.advance();
        Ok(self)
    }

    /// Verifies the digest of the whole file and renames it to `path`.
    fn finish(self, file: &ImageFile, path: &Path) -> StorageResult<()> {
        let found = Digest(*self.hasher.finalize().as_bytes());
        if found != file.digest {
            // Every chunk matched its digest but the whole file does not, so the image manifest is
            // inconsistent and a retry cannot help.
            let _ = fs::remove_file(&self.path);
            let text = format!("the manifest's chunks do not match file digest {}", file.digest);
            return Err(StorageError::Refused(text));
        }
        if matches!(file.role, FileRole::Qcow2Disk | FileRole::DataDisk) {
            crate::disk::qemu_img::check_base(&self.path)?;
        }
        self.file.sync_all().map_err(disk)?;
        files::rename_durably(&self.path, path).map_err(disk)
    }
}

/// Returns an image chunk. Reads it from the cached file `delta_base` if that file has identical
/// data at the same offset, and otherwise fetches it from `source`.
async fn fetch_chunk(
    index: usize,
    chunk: ImageChunk,
    delta_base: Option<DeltaBase>,
    source: &impl BlobSource,
) -> StorageResult<FetchedChunk> {
    let base = match delta_base {
        Some(delta_base) => blocking::run(move || delta_base.chunk(index, chunk)).await,
        None => Bytes::new(),
    };
    if base.len() == chunk.len as usize {
        let copy = base.clone();
        if blocking::run(move || Digest::of(&copy)).await == chunk.digest {
            return Ok(FetchedChunk::Content(base.into()));
        }
    }
    source.fetch_delta(chunk, base).await
}

async fn fetch_manifest(image: ImageId, source: &impl BlobSource) -> StorageResult<ImageManifest> {
    let stored = source.fetch(image.0, BLOB_BYTES_MAX).await?;
    blocking::run(move || {
        let content = decompress(image.0, &stored, BLOB_BYTES_MAX)?;
        ImageManifest::from_blob(&content)
            .map_err(|error| StorageError::Refused(format!("image {image}: {error}")))
    })
    .await
}

/// Decompresses `stored`, verifying that the content has `digest` and at most `max` bytes.
fn decompress(digest: Digest, stored: &[u8], max: usize) -> StorageResult<Vec<u8>> {
    let bad = |_| damaged(digest);
    let mut decoder = zstd::stream::read::Decoder::with_buffer(stored).map_err(bad)?;
    decoder.window_log_max(WINDOW_LOG_MAX).map_err(bad)?;
    let mut content = Vec::with_capacity(max.min(CHUNK_BYTES as usize));
    decoder.take(max as u64 + 1).read_to_end(&mut content).map_err(bad)?;
    if content.len() > max || Digest::of(&content) != digest {
        return Err(damaged(digest));
    }
    Ok(content)
}

/// Builds the error for a corrupt blob. The error is retryable, because another control-plane
/// member may have an intact copy.
fn damaged(digest: Digest) -> StorageError {
    StorageError::Unavailable(format!("received a damaged blob for {digest}"))
}

fn disk(error: io::Error) -> StorageError {
    StorageError::Refused(format!("cannot store image: {error}"))
}

#[cfg(test)]
mod tests;
