//! Copies image files between the hosts of a site, so that they cross the site's link once.
//!
//! A download takes all it can from one peer after another, and the rest from the members. Each
//! download has a ticket that sorts by start time. A host that lacks a chunk makes the caller wait
//! only if its own ticket is lower, so only the earliest download reaches the members. Tickets are
//! totally ordered: clock skew can duplicate a download, but cannot make hosts wait in a cycle.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::time::Duration;

use futures_util::StreamExt as _;
use novacron_protocol::Digest;
use novacron_protocol::limits::CHUNK_BYTES;
use novacron_protocol::storage::image::{ImageChunk, ManifestFile};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_transport::{IncomingCall, Session, SessionError};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::{
    CHUNKS_AHEAD, FetchedChunk, ImageStore, PARTIAL, PartialDownload, decompress, stored_max,
};
use crate::blocking;
use crate::disk::{StorageError, StorageResult};

/// Timeout for one chunk from a peer. The peer may have to download the chunk first, trying up to
/// five members for a minute each.
const PEER_TIMEOUT: Duration = Duration::from_secs(300);
/// A fast zstd level, because hosts of one site share a fast network.
const ZSTD_LEVEL: i32 = -1;

/// The ticket and the progress of each file that this host is downloading.
#[derive(Debug, Default)]
pub(super) struct ActiveDownloads(Mutex<HashMap<Digest, (u128, watch::Receiver<DownloadState>)>>);

#[derive(Debug, Default)]
struct DownloadState {
    chunks: usize,
    /// Whether the download waits for the uplink.
    is_held: bool,
}

/// Publishes the progress of one download. Dropping it releases the hosts that wait for it.
pub(super) struct DownloadProgress {
    ticket: u128,
    chunks_tx: watch::Sender<DownloadState>,
}

impl ActiveDownloads {
    pub(super) fn register(&self, file: Digest) -> DownloadProgress {
        let (ticket, (chunks_tx, chunks_rx)) =
            (Uuid::now_v7().as_u128(), watch::channel(DownloadState::default()));
        let mut downloads = self.0.lock();
        downloads.retain(|_, (_, chunks_rx)| chunks_rx.has_changed().is_ok());
        downloads.insert(file, (ticket, chunks_rx));
        DownloadProgress { ticket, chunks_tx }
    }

    /// Whether a running download of `file` waits for the uplink.
    pub(super) fn is_held(&self, file: Digest) -> bool {
        let downloads = self.0.lock();
        downloads.get(&file).is_some_and(|(_, it)| it.has_changed().is_ok() && it.borrow().is_held)
    }

    /// Returns whether a download of `file` has stored chunk `index`. Waits for the chunk if that
    /// download is older than `ticket`, and is not held.
    async fn has_chunk(&self, file: Digest, index: usize, ticket: u128) -> bool {
        let download = self.0.lock().get(&file).cloned();
        let Some((own, mut chunks_rx)) = download else { return false };
        let done = chunks_rx.wait_for(|it| it.chunks > index || it.is_held || own >= ticket).await;
        done.is_ok_and(|it| it.chunks > index)
    }
}

impl DownloadProgress {
    pub(super) fn chunks_done(&self) -> usize {
        self.chunks_tx.borrow().chunks
    }

    pub(super) fn advance(&self) {
        self.chunks_tx.send_modify(|state| state.chunks += 1);
    }

    pub(super) fn set_held(&self, is_held: bool) {
        self.chunks_tx.send_modify(|state| state.is_held = is_held);
    }
}

impl ImageStore {
    /// Responds to another host's [`CallRequest::ImageChunk`].
    pub(crate) async fn serve_chunk(
        &self,
        call: IncomingCall,
        file: Digest,
        index: u32,
        ticket: u128,
    ) -> Result<(), SessionError> {
        match self.compressed_chunk(file, index, ticket).await {
            Ok(stored) => {
                let response = CallResponse::Blob { stored_len: stored.len() as u64 };
                call.respond_with_bytes(&response, stored.into()).await
            }
            Err(error) => {
                call.respond(&CallResponse::Rejected(CallRejection::NotFound(error.to_string())))
                    .await
            }
        }
    }

    pub(super) async fn compressed_chunk(
        &self,
        file: Digest,
        index: u32,
        ticket: u128,
    ) -> io::Result<Vec<u8>> {
        let has_chunk = self.downloads.has_chunk(file, index as usize, ticket).await;
        let partial = has_chunk.then(|| self.dir.join(PARTIAL).join(file.to_string()));
        let complete = self.path(file);
        blocking::run(move || {
            // Try the partial file first, because it may be renamed at any moment.
            let partial = partial.and_then(|path| File::open(path).ok());
            let mut file = partial.map_or_else(|| File::open(complete), Ok)?;
            file.seek(SeekFrom::Start(u64::from(index) * CHUNK_BYTES))?;
            zstd::encode_all(file.take(CHUNK_BYTES), ZSTD_LEVEL)
        })
        .await
    }
}

/// Appends all chunks that `peers` can supply, asking them in the order in which they connect.
/// Fails only if the chunks cannot be stored.
pub(super) async fn copy_from_peers(
    mut download: PartialDownload,
    wanted: &ManifestFile,
    mut peers: JoinSet<Option<Session>>,
) -> StorageResult<PartialDownload> {
    let (file, ticket) = (wanted.file.digest, download.progress.ticket);
    while download.progress.chunks_done() < wanted.chunks.len()
        && let Some(connected) = peers.join_next().await
    {
        let Ok(Some(session)) = connected else { continue };
        let first = download.progress.chunks_done();
        let fetches = (first..wanted.chunks.len()).map(|index| {
            let request = CallRequest::ImageChunk { file, index: index as u32, ticket };
            fetch_verified(session.clone(), request, wanted.chunks[index])
        });
        let mut fetched = futures_util::stream::iter(fetches).buffered(CHUNKS_AHEAD);
        while let Some(result) = fetched.next().await {
            let result = result.inspect_err(|error| {
                tracing::warn!(peer = %session.peer(), %file, %error, "cannot copy image from site peer");
            });
            let Ok(Some(content)) = result else { break };
            let chunk = wanted.chunks[download.progress.chunks_done()];
            download = blocking::run(move || download.append(chunk, content)).await?;
        }
        if let chunks @ 1.. = download.progress.chunks_done() - first {
            tracing::info!(peer = %session.peer(), %file, chunks, "copied image chunks from site peer");
        }
    }
    Ok(download)
}

/// Fetches one chunk and verifies its digest. Returns `None` if the peer lacks the chunk.
async fn fetch_verified(
    session: Session,
    request: CallRequest,
    chunk: ImageChunk,
) -> StorageResult<Option<FetchedChunk>> {
    let lost = |error: SessionError| StorageError::Unavailable(error.to_string());
    let called = session.call_within(TrafficClass::Bulk, &request, PEER_TIMEOUT).await;
    let (CallResponse::Blob { .. }, mut body) = called.map_err(lost)? else { return Ok(None) };
    let stored = body.read_to_end(stored_max(chunk)).await.map_err(lost)?;
    let content =
        blocking::run(move || decompress(chunk.digest, &stored, chunk.len as usize)).await?;
    Ok(Some(FetchedChunk::Content(content)))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_a_later_download_waits_and_only_while_the_earlier_one_runs() {
        let (downloads, file) = (ActiveDownloads::default(), Digest::of(b"file"));
        let progress = downloads.register(file);
        let (earlier, later) = (progress.ticket - 1, progress.ticket + 1);
        let ask = |index, ticket| downloads.has_chunk(file, index, ticket).now_or_never();
        assert_eq!((ask(0, earlier), ask(0, later)), (Some(false), None));
        progress.advance();
        assert_eq!((ask(0, earlier), ask(0, later), ask(1, later)), (Some(true), Some(true), None));
        progress.set_held(true);
        assert_eq!((ask(0, later), ask(1, later)), (Some(true), Some(false)));
        progress.set_held(false);
        drop(progress);
        assert_eq!(ask(1, later), Some(false));
    }

    #[test]
    fn cancelled_download_is_no_longer_held() {
        let (downloads, file) = (ActiveDownloads::default(), Digest::of(b"file"));
        let progress = downloads.register(file);
        progress.set_held(true);
        assert!(downloads.is_held(file));
        drop(progress);
        assert!(!downloads.is_held(file));
    }
}
