//! Writes data received from the peer to a local socket.

use std::io;

use bytes::Bytes;
use futures_util::FutureExt as _;
use novacron_hde::Rope;
use novacron_hde::delta::DedupDecoder;
use novacron_transport::ChannelReader;
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::watch;

use super::PIECE_BYTES;
use crate::blocking;
use crate::migration::cache::CacheEntry;

/// Coalesces small received chunks into larger socket writes. Flushes when the buffer is full or no
/// more data is ready.
pub(super) struct SocketSink {
    local: OwnedWriteHalf,
    gathered: Rope,
    /// The migration source sends short references in place of pages that this host has cached.
    /// This decoder replaces each reference with the cached page.
    restorer: Option<DedupDecoder<CacheEntry>>,
    /// Bytes written to the socket so far.
    consumed: watch::Sender<u64>,
}

impl SocketSink {
    pub(super) fn new(
        local: OwnedWriteHalf,
        cache_entry: Option<CacheEntry>,
        consumed: watch::Sender<u64>,
    ) -> Self {
        let restorer = cache_entry.map(DedupDecoder::new);
        Self { local, gathered: Rope::default(), restorer, consumed }
    }

    /// Returns the next chunk from the peer. Writes buffered data to the local socket before
    /// waiting for the chunk.
    pub(super) async fn next(&mut self, remote: &mut ChannelReader) -> io::Result<Option<Bytes>> {
        let ready = if self.is_full() { None } else { remote.chunk().now_or_never() };
        let chunk = match ready {
            Some(Ok(Some(chunk))) => return Ok(Some(chunk)),
            ready => {
                self.flush().await?;
                match ready {
                    Some(end) => end,
                    None => remote.chunk().await,
                }
            }
        };
        chunk.map_err(io::Error::other)
    }

    pub(super) async fn put(&mut self, bytes: Bytes) -> io::Result<()> {
        self.gathered.push(bytes);
        if self.is_full() { self.flush().await } else { Ok(()) }
    }

    /// Writes `len` copies of `byte`.
    pub(super) async fn fill(&mut self, mut len: usize, byte: u8) -> io::Result<()> {
        while len > 0 {
            let part = len.min(PIECE_BYTES);
            self.put(vec![byte; part].into()).await?;
            len -= part;
        }
        Ok(())
    }

    /// Flushes the buffer and shuts the socket down.
    pub(super) async fn finish(mut self) -> io::Result<()> {
        self.flush().await?;
        if let Some(restorer) = &self.restorer {
            restorer.finish().map_err(invalid_data)?;
        }
        self.local.shutdown().await
    }

    fn is_full(&self) -> bool {
        self.gathered.len() >= PIECE_BYTES
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.gathered.is_empty() {
            return Ok(());
        }
        let Some(mut restorer) = self.restorer.take() else {
            let len = self.gathered.len();
            self.local.write_all_buf(&mut self.gathered).await?;
            self.count_consumed(len);
            return Ok(());
        };
        while let Some(piece) = self.gathered.take_front() {
            restorer.push(piece);
        }
        loop {
            let polled;
            let poll = move || (restorer.poll(), restorer);
            (polled, restorer) = blocking::run(poll).await;
            match polled.map_err(invalid_data)? {
                Some(content) => {
                    self.local.write_all(&content).await?;
                    self.count_consumed(content.len());
                }
                None => break,
            }
        }
        self.restorer = Some(restorer);
        Ok(())
    }

    fn count_consumed(&self, len: usize) {
        self.consumed.send_modify(|consumed| *consumed += len as u64);
    }
}

/// Wraps `error` as [`io::ErrorKind::InvalidData`]. Callers take this error kind to mean that the
/// pages cached for the migrating VM are corrupt.
fn invalid_data(error: novacron_hde::delta::DeltaError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
