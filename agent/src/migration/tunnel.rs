//! Forwards bytes between a local Unix socket and a transport channel.

mod compressed;
mod sink;

use std::io;

use bytes::BytesMut;
use futures_util::stream;
use novacron_transport::{Channel, ChannelReader, ChannelWriter};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio_util::io::StreamReader;

pub(crate) use compressed::{StreamContext, receive, send};
use sink::SocketSink;

/// Maximum bytes per socket read, equal to the default buffer size of a Unix socket.
const PIECE_BYTES: usize = 208 << 10;

/// Forwards bytes between `local` and `remote` in both directions, until both directions end or one
/// fails.
pub(crate) async fn forward(local: UnixStream, remote: Channel) -> io::Result<()> {
    let (from_remote, to_remote) = remote.split();
    let (from_local, to_local) = local.into_split();
    tokio::try_join!(forward_out(from_local, to_remote), forward_in(from_remote, to_local))
        .map(drop)
}

/// Forwards bytes from the local socket to the peer until end of stream.
pub(crate) async fn forward_out(
    mut local: OwnedReadHalf,
    mut remote: ChannelWriter,
) -> io::Result<()> {
    loop {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        if local.read_buf(&mut piece).await? == 0 {
            remote.finish();
            return Ok(());
        }
        remote.write(piece.freeze()).await.map_err(io::Error::other)?;
    }
}

/// Returns the bytes that the peer sends through `remote`.
pub(super) fn reader(remote: ChannelReader) -> impl AsyncRead + Unpin {
    StreamReader::new(Box::pin(stream::try_unfold(remote, |mut remote| async {
        let chunk = remote.chunk().await.map_err(io::Error::other)?;
        io::Result::Ok(chunk.map(|chunk| (chunk, remote)))
    })))
}

async fn forward_in(mut remote: ChannelReader, local: OwnedWriteHalf) -> io::Result<()> {
    let mut sink = SocketSink::new(local, None, watch::Sender::default());
    while let Some(chunk) = sink.next(&mut remote).await? {
        sink.put(chunk).await?;
    }
    sink.finish().await
}
