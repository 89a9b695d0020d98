//! Many small writes as one.
//!
//! HTTP/2's library flushes after each body, and that is a record of TLS and a call to the kernel which cost as much as
//! all else in a request. Here it writes to memory, which is sent on when it has no more to say. No timer is involved:
//! a lone answer waits for nothing.

use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{
    AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, DuplexStream, Join, ReadHalf,
};
use tokio::time::timeout;

/// What is gathered at most: two records of TLS.
const GATHERED_BYTES_MAX: usize = 32 << 10;
/// How long a peer may take to read what was written last.
const LINGER: Duration = Duration::from_secs(30);

/// `S`, whose writes are gathered.
pub type Corked<S> = Join<ReadHalf<S>, DuplexStream>;

/// Has `speak` use `stream`, and shuts that down after the last of its words.
pub async fn corked<S: AsyncRead + AsyncWrite, F: Future<Output = io::Result<()>>>(
    stream: S,
    speak: impl FnOnce(Corked<S>) -> F,
) -> io::Result<()> {
    let (from_peer, mut to_peer) = tokio::io::split(stream);
    let (written, gathered) = tokio::io::duplex(GATHERED_BYTES_MAX);
    let mut sending = pin!(async {
        let mut gathered = BufReader::with_capacity(GATHERED_BYTES_MAX, gathered);
        tokio::io::copy_buf(&mut gathered, &mut to_peer).await?;
        to_peer.shutdown().await
    });
    let spoken = tokio::select! {
        biased;
        spoken = speak(tokio::io::join(from_peer, written)) => spoken,
        sent = &mut sending => return sent,
    };
    // What was said last may be why it failed.
    let sent = timeout(LINGER, sending).await;
    spoken.and(sent?)
}
