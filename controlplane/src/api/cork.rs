//! Many small writes as one.
//!
//! HTTP/2's library flushes after each body, and each flush is a record of TLS and a call to the kernel.
//! Here it writes to memory, which is sent on when it has no more to say. No timer is involved:
//! a lone answer waits for nothing.
//!
//! Nor does the library read on while the peer takes nothing. It would keep something of each request for its answer,
//! without a bound.

use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, Join, ReadHalf,
};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

/// What is gathered at most: two records of TLS.
const GATHERED_BYTES_MAX: usize = 32 << 10;
/// A peer that takes longer to make room for that has vanished, or does not mean to read.
const STALL_MAX: Duration = Duration::from_secs(60);

/// `S`, whose writes are gathered.
pub type Corked<S> = Join<ReadHalf<S>, DuplexStream>;

/// Has `speak` use `stream`, and shuts that down after the last of its words. Fails with `speak`, with the stream, and
/// with [`io::ErrorKind::TimedOut`] when the peer does not read for a minute.
pub async fn corked<S: AsyncRead + AsyncWrite, F: Future<Output = io::Result<()>>>(
    stream: S,
    speak: impl FnOnce(Corked<S>) -> F,
) -> io::Result<()> {
    let (from_peer, mut to_peer) = tokio::io::split(stream);
    let (written, mut gathered) = tokio::io::duplex(GATHERED_BYTES_MAX);
    let mut words = Vec::with_capacity(GATHERED_BYTES_MAX);
    let spoken = {
        let mut speaking = pin!(speak(tokio::io::join(from_peer, written)));
        loop {
            tokio::select! {
                biased;
                spoken = &mut speaking => break spoken,
                // Also when a flood of requests has used up this task's turn.
                read = unconstrained(gathered.read_buf(&mut words)) => match read? {
                    0 => break Ok(()),
                    _ => send(&mut to_peer, &mut words).await?,
                },
            }
        }
    };
    // What was said last may be why it failed.
    gathered.read_to_end(&mut words).await?;
    send(&mut to_peer, &mut words).await?;
    spoken.and(timeout(STALL_MAX, to_peer.shutdown()).await?)
}

async fn send(to_peer: &mut (impl AsyncWrite + Unpin), words: &mut Vec<u8>) -> io::Result<()> {
    let sending = async {
        to_peer.write_all(words).await?;
        to_peer.flush().await
    };
    timeout(STALL_MAX, sending).await??;
    words.clear();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn the_last_words_of_who_fails_arrive() {
        let (near, mut far) = tokio::io::duplex(64);
        let ended = corked(near, async |mut stream| {
            stream.write_all(b"go away").await?;
            Err(io::ErrorKind::InvalidData.into())
        });
        assert_eq!(ended.await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        let mut heard = Vec::new();
        far.read_to_end(&mut heard).await.unwrap();
        assert_eq!(heard, b"go away");
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_does_not_read_is_not_listened_to_and_then_given_up() {
        const SENT_BYTES: usize = 1 << 20;
        let ((near, mut far), heard) = (tokio::io::duplex(1 << 10), Cell::new(0));
        let ended = corked(near, async |mut stream| {
            stream.write_all(&[0; 2 << 10]).await?;
            loop {
                heard.set(heard.get() + stream.read(&mut [0; 1]).await?);
            }
        });
        let flood = vec![0; SENT_BYTES];
        let (ended, _) = tokio::join!(timeout(2 * STALL_MAX, ended), far.write_all(&flood));
        assert_eq!(ended.expect("it ends by itself").unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(heard.get() < SENT_BYTES / 100, "{}", heard.get());
    }
}
