//! Uploads the chunks and manifest of an already hashed image, skipping those that the member has.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::{io, thread};

use novacron_api::blob::{BLOB_QUERY_DIGESTS_MAX, MissingBlobs, MissingBlobsResponse};
use novacron_client::{Client, ClientError};
use novacron_import::GrowingFile;
use novacron_protocol::limits::CHUNK_BYTES;
use novacron_protocol::{ByteCount, Digest};

use super::{PreparedImage, SourceFile, open};
use crate::error::CliError;

/// Number of image chunks uploaded concurrently, so that compression overlaps with transfer.
const UPLOADS_MAX: usize = 3;
/// zstd level for chunks. On 300 MB of Debian, levels 1, 3, 6 and 9 compress to 41, 37, 35 and 35 %
/// at 240, 175, 61 and 38 MB/s per core. Above 3, compression becomes the bottleneck for little
/// gain.
const ZSTD_LEVEL: i32 = 3;
/// zstd level at which one core keeps up with `qemu-img` converting a compressed VMDK.
const ZSTD_LEVEL_CONVERTING: i32 = 1;

/// Counts of the blobs (chunks and manifest) in an image upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UploadStats {
    /// Distinct blobs in the image, including the manifest.
    pub(crate) blobs: usize,
    /// Number of image blobs that the member already had and that need no upload.
    pub(crate) known: usize,
}

/// Failure of an upload.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) enum UploadError {
    /// The member was unreachable or rejected a request.
    Member(#[from] ClientError),
    /// An error on this machine, such as an unreadable file, which trying another member cannot
    /// fix.
    Local(#[from] CliError),
}

/// Position of a chunk in the source files.
#[derive(Debug, Clone, Copy)]
struct ChunkLocation {
    file: usize,
    offset: u64,
    len: u32,
}

/// Uploads the image chunks that the server lacks, followed by the manifest that lists all chunks.
///
/// `client` must have a single endpoint, so that all chunks reach the same control-plane member.
/// `on_progress` receives the number of chunks that the server has so far.
pub(crate) fn upload(
    client: &Client,
    prepared: &PreparedImage,
    on_progress: impl Fn(UploadStats, usize) + Sync,
) -> Result<UploadStats, UploadError> {
    let locations = locations(prepared);
    let missing = missing_of(client, &Vec::from_iter(locations.keys().copied()))?;
    let blobs = locations.len() + 1;
    let uploaded = UploadStats { blobs, known: locations.len().saturating_sub(missing.len()) };
    on_progress(uploaded, uploaded.known);
    let location = |digest: &Digest| Some((*digest, *locations.get(digest)?));
    let work: Vec<(Digest, ChunkLocation)> = missing.iter().filter_map(location).collect();
    send_chunks(client, &prepared.sources, &work, |sent| {
        on_progress(uploaded, uploaded.known + sent);
    })?;
    if missing_of(client, &[prepared.id.0])?.is_empty() {
        return Ok(UploadStats { known: uploaded.known + 1, ..uploaded });
    }
    let frames = zstd::bulk::compress(&prepared.encoded, ZSTD_LEVEL).map_err(compressing)?;
    client.put_blob(prepared.id.0, frames)?;
    on_progress(uploaded, blobs);
    Ok(uploaded)
}

/// Uploads the chunks of a disk during its conversion, so that [`upload`] finds few missing.
///
/// Chunks are stored by digest, so one that changes afterwards is never referenced and is
/// garbage-collected. Errors are left for [`upload`] to report. `on_progress` receives the
/// position.
pub(crate) fn upload_ahead(
    client: &Client,
    disk: &GrowingFile,
    on_progress: impl Fn(ByteCount) + Sync,
) {
    // Chunk 0 holds the qcow2 L1 table, which changes until the end.
    let next = AtomicU64::new(1);
    let seen = Mutex::new(BTreeSet::new());
    let send_next = || {
        let index = next.fetch_add(1, Ordering::Relaxed);
        let content = disk.chunk(index)?;
        on_progress(ByteCount(index * CHUNK_BYTES));
        let digest = Digest::of(&content);
        let is_new = seen.lock().ok()?.insert(digest);
        if is_new && !missing_of(client, &[digest]).ok()?.is_empty() {
            let frames = zstd::bulk::compress(&content, ZSTD_LEVEL_CONVERTING).ok()?;
            client.put_blob(digest, frames).ok()?;
        }
        Some(())
    };
    thread::scope(|scope| {
        for _ in 0..UPLOADS_MAX {
            scope.spawn(|| while send_next().is_some() {});
        }
    });
}

/// Maps each distinct chunk digest to one file position at which that chunk occurs.
fn locations(prepared: &PreparedImage) -> BTreeMap<Digest, ChunkLocation> {
    let mut locations = BTreeMap::new();
    for (file, content) in prepared.manifest.files.iter().enumerate() {
        for (at, chunk) in content.chunks.iter().enumerate() {
            let offset = at as u64 * CHUNK_BYTES;
            locations.insert(chunk.digest, ChunkLocation { file, offset, len: chunk.len });
        }
    }
    locations
}

/// Asks the server which image chunks or manifests in `digests` still need to be uploaded.
fn missing_of(client: &Client, digests: &[Digest]) -> Result<Vec<Digest>, UploadError> {
    let mut missing = Vec::new();
    for batch in digests.chunks(BLOB_QUERY_DIGESTS_MAX) {
        let request = MissingBlobs { digests: batch.to_vec() };
        missing
            .extend(client.query::<MissingBlobsResponse>("/blobs/missing", &request)?.view.missing);
    }
    Ok(missing)
}

/// Uploads the image chunks in `work` on [`UPLOADS_MAX`] threads, and stops at the first error.
fn send_chunks(
    client: &Client,
    sources: &[SourceFile],
    work: &[(Digest, ChunkLocation)],
    on_progress: impl Fn(usize) + Sync,
) -> Result<(), UploadError> {
    let next = AtomicUsize::new(0);
    let sent = AtomicUsize::new(0);
    let send = || {
        let files: Vec<File> = sources.iter().map(|it| open(&it.path)).collect::<Result<_, _>>()?;
        while let Some((digest, location)) = work.get(next.fetch_add(1, Ordering::Relaxed)) {
            let path = &sources[location.file].path;
            send_chunk(client, path, &files[location.file], *digest, *location)?;
            on_progress(sent.fetch_add(1, Ordering::Relaxed) + 1);
        }
        Ok(())
    };
    // After an error, skip all remaining chunks so that the other upload threads stop.
    let worker = || send().inspect_err(|_| next.store(work.len(), Ordering::Relaxed));
    thread::scope(|scope| {
        let workers = [worker; UPLOADS_MAX].map(|worker| scope.spawn(worker));
        workers.into_iter().try_for_each(|worker| worker.join().expect("an upload thread panicked"))
    })
}

fn send_chunk(
    client: &Client,
    path: &Path,
    file: &File,
    digest: Digest,
    location: ChunkLocation,
) -> Result<(), UploadError> {
    let mut content = vec![0; location.len as usize];
    let changed = || {
        CliError::new(format!("{} changed while it was imported", path.display()))
            .hint("stop writing to the file and import it again")
    };
    file.read_exact_at(&mut content, location.offset).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => changed(),
        _ => CliError::unreadable(path, &error),
    })?;
    if Digest::of(&content) != digest {
        return Err(changed().into());
    }
    let frames = zstd::bulk::compress(&content, ZSTD_LEVEL).map_err(compressing)?;
    Ok(client.put_blob(digest, frames)?)
}

fn compressing(error: io::Error) -> CliError {
    CliError::new(format!("cannot compress: {error}"))
}
