//! Bytes between a local socket and another machine.

mod coded;
mod outlet;

use std::io;

use bytes::BytesMut;
use novacron_transport::{Channel, ChannelReader, ChannelWriter};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;

pub(crate) use coded::{Past, receive, send};
use outlet::Outlet;

/// Bytes moved at once: what a unix socket holds by default.
const PIECE_BYTES: usize = 208 << 10;

/// Carries bytes both ways until both have ended, or one has broken.
pub(crate) async fn carry(local: UnixStream, remote: Channel) -> io::Result<()> {
    let (from_there, to_there) = remote.split();
    let (from_here, to_here) = local.into_split();
    tokio::try_join!(carry_out(from_here, to_there), carry_in(from_there, to_here)).map(drop)
}

/// Carries bytes to the other machine until they end.
pub(crate) async fn carry_out(mut here: OwnedReadHalf, mut there: ChannelWriter) -> io::Result<()> {
    loop {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        if here.read_buf(&mut piece).await? == 0 {
            there.finish();
            return Ok(());
        }
        there.write(piece.freeze()).await.map_err(io::Error::other)?;
    }
}

async fn carry_in(mut there: ChannelReader, here: OwnedWriteHalf) -> io::Result<()> {
    let mut outlet = Outlet::new(here, None, watch::Sender::default());
    while let Some(chunk) = outlet.next(&mut there).await? {
        outlet.put(chunk).await?;
    }
    outlet.finish().await
}
