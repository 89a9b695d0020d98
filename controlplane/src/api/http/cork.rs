//! Coalesces small HTTP/2 writes into fewer TLS records.
//!
//! The `h2` library flushes after each body, and each flush costs a TLS record and a system call.
//! This module puts a buffer between `h2` and TLS, and flushes it when the connection task goes
//! idle. There is no timer, so a single response is not delayed.
//!
//! If the peer stops reading, the HTTP connection is not polled until the peer resumes. Otherwise
//! pending responses would use unbounded memory.

use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, Join, ReadHalf,
};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

/// Size of the write buffer, enough to fill two TLS records of the maximum size (16 KiB).
const BUFFER_BYTES_MAX: usize = 32 << 10;
/// The connection is closed if the peer does not read for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Wraps the stream `S` so that small writes are buffered and sent together. Reads are unaffected.
pub type Corked<S> = Join<ReadHalf<S>, DuplexStream>;

/// Runs `serve` on `stream` with small writes coalesced, then flushes and shuts down the stream.
///
/// # Errors
/// Errors of `serve` and of the stream, or [`io::ErrorKind::TimedOut`] if the peer does not read
/// for a minute.
pub async fn corked<S: AsyncRead + AsyncWrite, F: Future<Output = io::Result<()>>>(
    stream: S,
    serve: impl FnOnce(Corked<S>) -> F,
) -> io::Result<()> {
    let (from_peer, mut to_peer) = tokio::io::split(stream);
    let (written, mut buffered) = tokio::io::duplex(BUFFER_BYTES_MAX);
    let mut buffer = Vec::with_capacity(BUFFER_BYTES_MAX);
    let result = {
        let mut serving = pin!(serve(tokio::io::join(from_peer, written)));
        loop {
            tokio::select! {
                biased;
                result = &mut serving => break result,
                // Bypass Tokio's cooperative scheduling budget, so that responses are flushed even
                // when a flood of requests has exhausted it.
                read = unconstrained(buffered.read_buf(&mut buffer)) => match read? {
                    0 => break Ok(()),
                    _ => send(&mut to_peer, &mut buffer).await?,
                },
            }
        }
    };
    // Flush after an error too, because the last HTTP/2 frame may tell the peer why the connection
    // is closing.
    buffered.read_to_end(&mut buffer).await?;
    send(&mut to_peer, &mut buffer).await?;
    result.and(timeout(WRITE_TIMEOUT, to_peer.shutdown()).await?)
}

async fn send(to_peer: &mut (impl AsyncWrite + Unpin), buffer: &mut Vec<u8>) -> io::Result<()> {
    let sending = async {
        to_peer.write_all(buffer).await?;
        to_peer.flush().await
    };
    timeout(WRITE_TIMEOUT, sending).await??;
    buffer.clear();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn buffered_bytes_are_flushed_after_an_error() {
        let (local, mut remote) = tokio::io::duplex(64);
        let ended = corked(local, async |mut stream| {
            stream.write_all(b"go away").await?;
            Err(io::ErrorKind::InvalidData.into())
        });
        assert_eq!(ended.await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        let mut received = Vec::new();
        remote.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"go away");
    }

    #[tokio::test(start_paused = true)]
    async fn peer_that_does_not_read_gets_backpressure_then_times_out() {
        const SENT_BYTES: usize = 1 << 20;
        let ((local, mut remote), received) = (tokio::io::duplex(1 << 10), Cell::new(0));
        let ended = corked(local, async |mut stream| {
            stream.write_all(&[0; 2 << 10]).await?;
            loop {
                received.set(received.get() + stream.read(&mut [0; 1]).await?);
            }
        });
        let flood = vec![0; SENT_BYTES];
        let (ended, _) = tokio::join!(timeout(2 * WRITE_TIMEOUT, ended), remote.write_all(&flood));
        assert_eq!(
            ended.expect("the write timeout fires").unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
        assert!(received.get() < SENT_BYTES / 100, "{}", received.get());
    }
}
