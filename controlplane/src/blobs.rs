//! Content-addressed on-disk store for image chunks and manifests.
//!
//! A blob is stored as the uploaded zstd frames at `blobs/<first two digits>/<digest>`. It is
//! verified, fsynced and then atomically renamed, so a stored blob is always complete. Partial
//! uploads stay in `blobs/tmp` and are removed at startup. File I/O runs on blocking threads.

mod convert;
mod disk;
mod gc;
mod project;
mod replicate;
mod serve;
mod upload;
mod verify;

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use novacron_protocol::limits::BLOB_BYTES_MAX;
use novacron_protocol::storage::image::ImageManifest;
use novacron_protocol::{ByteCount, Digest, ImageId};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

pub(crate) use convert::IncomingDisk;
pub use replicate::replicate;
pub use upload::BlobUpload;

/// Handle to this member's blob store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct BlobStore {
    inner: Arc<BlobDir>,
}

#[derive(Debug)]
struct BlobDir {
    root: PathBuf,
    /// Counter for unique temporary file names.
    uploads: AtomicU64,
    slots: Arc<Semaphore>,
    /// Held while a disk is converted, so that only one converter uses memory and disk space.
    conversion: Arc<tokio::sync::Mutex<()>>,
    recent: Mutex<project::RecentUploads>,
}

/// An open blob file.
#[derive(Debug)]
pub struct StoredBlob {
    pub file: tokio::fs::File,
    pub len: u64,
    /// Decompressed size in bytes, if the zstd frame header records it.
    pub content_len: Option<u64>,
}

/// Maximum size of a zstd frame header, in bytes.
const FRAME_HEAD_BYTES: usize = 18;

/// Error from storing or reading a blob.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlobError {
    #[error(
        "cannot store the blob: this member's disk is full, except for space reserved for the \
     Raft log"
    )]
    Full,
    #[error("blob digest mismatch: expected {expected}, found {found}")]
    WrongDigest { expected: Digest, found: Digest },
    #[error("invalid zstd frames: {0}")]
    Malformed(String),
    #[error("the content is larger than {max}")]
    TooLarge { max: ByteCount },
    /// The uploading client disconnected before sending the whole blob.
    #[error("the upload ended early: {0}")]
    Interrupted(String),
    #[error("there is no blob {0}")]
    Missing(Digest),
    /// The blobs are intact but do not form a valid image.
    #[error("{0}")]
    Invalid(String),
    #[error("cannot access the blob store: {0}")]
    Disk(String),
}

/// Maximum concurrent uploads. Each uses a blocking thread and one zstd window of memory.
const UPLOADS_MAX: usize = 8;
/// Log2 of the largest accepted zstd window (8 MiB), enough for levels up to 19. Without this limit
/// one upload could allocate 2 GiB.
const WINDOW_LOG_MAX: u32 = 23;
/// Maximum size of a blob after decompression. A blob is either a 1 MiB chunk of a VM image or a
/// manifest that lists an image's chunks. The limit allows for the manifest of the largest image.
const CONTENT_BYTES_MAX: u64 = BLOB_BYTES_MAX as u64;

impl BlobStore {
    /// Opens the store under `data_dir` and removes partial uploads.
    ///
    /// # Errors
    /// If the directory cannot be cleaned or created.
    pub fn open(data_dir: &Path) -> Result<Self, BlobError> {
        let root = data_dir.join("blobs");
        let temporary = root.join("tmp");
        match fs::remove_dir_all(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(disk_error(error)),
            _ => fs::create_dir_all(&temporary).map_err(disk_error)?,
        }
        let slots = Arc::new(Semaphore::new(UPLOADS_MAX));
        Ok(Self {
            inner: Arc::new(BlobDir {
                root,
                uploads: AtomicU64::new(0),
                slots,
                conversion: Arc::default(),
                recent: Mutex::default(),
            }),
        })
    }

    /// Returns a blob's size on disk, or `None` if it is not stored.
    ///
    /// # Errors
    /// [`BlobError::Disk`] on an I/O error.
    pub async fn size(&self, digest: Digest) -> Result<Option<ByteCount>, BlobError> {
        self.blocking(move |inner| inner.size(&digest)).await
    }

    /// Returns those `digests` whose blobs are missing from this store, in input order and without
    /// duplicates.
    ///
    /// Also postpones garbage collection of the blobs that are present. A client that is importing
    /// an image will not upload them again, so they must survive until the import finishes.
    ///
    /// # Errors
    /// [`BlobError::Disk`] on an I/O error.
    pub async fn missing(&self, digests: Vec<Digest>) -> Result<Vec<Digest>, BlobError> {
        self.blocking(move |inner| {
            let mut seen = std::collections::BTreeSet::new();
            let mut missing = Vec::new();
            for digest in digests {
                if seen.insert(digest) && !inner.touch(&digest)? {
                    missing.push(digest);
                }
            }
            Ok(missing)
        })
        .await
    }

    /// Opens a blob's compressed file.
    ///
    /// # Errors
    /// [`BlobError::Missing`] if the blob is not stored.
    pub async fn stored(&self, digest: Digest) -> Result<StoredBlob, BlobError> {
        self.blocking(move |inner| {
            let file = inner.file(&digest)?;
            let len = file.metadata().map_err(disk_error)?.len();
            let mut head = [0; FRAME_HEAD_BYTES];
            let head_len = file.read_at(&mut head, 0).map_err(disk_error)?;
            let content_len = zstd::zstd_safe::get_frame_content_size(&head[..head_len]);
            let content_len = content_len.ok().flatten();
            Ok(StoredBlob { file: tokio::fs::File::from_std(file), len, content_len })
        })
        .await
    }

    /// Reads and validates an image's manifest.
    ///
    /// # Errors
    /// If the manifest is missing, corrupt or inconsistent.
    pub async fn manifest(&self, image: ImageId) -> Result<ImageManifest, BlobError> {
        self.blocking(move |inner| {
            let content = inner.content(&image.0)?;
            ImageManifest::from_blob(&content)
                .map_err(|error| BlobError::Invalid(error.to_string()))
        })
        .await
    }

    /// Reads the content of a small image, such as a package, into memory.
    ///
    /// # Errors
    /// If a blob is missing or corrupt.
    pub async fn read_image(&self, image: ImageId) -> Result<Vec<u8>, BlobError> {
        let manifest = self.manifest(image).await?;
        self.blocking(move |inner| {
            manifest.chunks().try_fold(Vec::new(), |mut content, chunk| {
                content.append(&mut inner.content(&chunk.digest)?);
                Ok(content)
            })
        })
        .await
    }

    /// Verifies an image's chunk digests, file digests and disk formats, and returns the manifest.
    ///
    /// # Errors
    /// If a blob is missing or does not match the manifest.
    pub async fn verify(&self, manifest: ImageManifest) -> Result<ImageManifest, BlobError> {
        self.blocking(move |inner| {
            verify::image(inner, &manifest)?;
            Ok(manifest)
        })
        .await
    }

    /// Starts a blob upload, first waiting if the maximum number of concurrent uploads is reached.
    ///
    /// # Errors
    /// None at present: [`BlobUpload::write`] and [`BlobUpload::finish`] report upload failures.
    pub async fn upload(&self, digest: Digest) -> Result<BlobUpload, BlobError> {
        let slot = self.inner.slots.clone().acquire_owned().await;
        let slot = slot.expect("the semaphore is never closed");
        Ok(BlobUpload::begin(self.inner.clone(), digest, slot))
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BlobDir) -> Result<T, BlobError> + Send + 'static,
    ) -> Result<T, BlobError> {
        let inner = self.inner.clone();
        let done = tokio::task::spawn_blocking(move || work(&inner)).await;
        done.unwrap_or_else(|error| Err(BlobError::Disk(error.to_string())))
    }
}

impl BlobDir {
    fn path(&self, digest: &Digest) -> PathBuf {
        let name = digest.to_string();
        self.root.join(&name[..2]).join(name)
    }

    fn temporary_path(&self) -> PathBuf {
        let number = self.uploads.fetch_add(1, Ordering::Relaxed);
        self.root.join("tmp").join(number.to_string())
    }

    fn size(&self, digest: &Digest) -> Result<Option<ByteCount>, BlobError> {
        match fs::metadata(self.path(digest)) {
            Ok(metadata) => Ok(Some(ByteCount(metadata.len()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(disk_error(error)),
        }
    }

    /// Resets a blob's age for garbage collection. Returns whether the blob exists.
    fn touch(&self, digest: &Digest) -> Result<bool, BlobError> {
        match gc::touch(&self.path(digest)) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(disk_error(error)),
        }
    }

    fn file(&self, digest: &Digest) -> Result<File, BlobError> {
        File::open(self.path(digest)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => BlobError::Missing(*digest),
            _ => disk_error(error),
        })
    }

    /// Reads, decompresses and verifies a blob. A corrupt blob is removed so that it can be
    /// uploaded again.
    fn content(&self, digest: &Digest) -> Result<Vec<u8>, BlobError> {
        let mut content = Vec::new();
        let read = decompress(self.file(digest)?)
            .and_then(|stream| stream.take(CONTENT_BYTES_MAX + 1).read_to_end(&mut content));
        if read.is_ok() && Digest::of(&content) == *digest {
            return Ok(content);
        }
        let reason = match read {
            Ok(_) => "its content does not match its digest".to_owned(),
            // An I/O error may be transient and does not prove that the blob is corrupt, so do not
            // delete the blob.
            Err(error) if error.raw_os_error().is_some() => return Err(disk_error(error)),
            Err(error) => error.to_string(),
        };
        tracing::error!("removing corrupt blob {digest}: {reason}");
        fs::remove_file(self.path(digest)).map_err(disk_error)?;
        Err(BlobError::Invalid(format!("blob {digest} was damaged on disk; upload it again")))
    }
}

/// Decompresses zstd frames with bounded memory.
fn decompress<R: Read>(frames: R) -> io::Result<zstd::Decoder<'static, io::BufReader<R>>> {
    let mut stream = zstd::Decoder::new(frames)?;
    stream.window_log_max(WINDOW_LOG_MAX)?;
    Ok(stream)
}

fn disk_error(error: io::Error) -> BlobError {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => BlobError::Full,
        _ => BlobError::Disk(error.to_string()),
    }
}

#[cfg(test)]
mod tests;
