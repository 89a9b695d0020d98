//! Runs the benchmark's traffic over any transport that offers bidirectional byte streams, such as
//! QUIC.

use anyhow::{Context, Result};
use bytes::Bytes;

use crate::bulk::{BULK, COMMANDS, Feed, HEADER_BYTES};
use crate::command::{Splitter, response};
use crate::meter::Meter;
use crate::sender::{Carrier, Incoming, Outgoing};

/// A connection on which streams can be opened. Clones share the connection.
pub trait Streams: Clone + Send + Sync + 'static {
    type Writer: Writer;
    type Reader: Reader;

    /// Opens a bidirectional stream.
    ///
    /// # Errors
    /// If the connection fails.
    fn open(&self) -> impl Future<Output = Result<(Self::Writer, Self::Reader)>> + Send;
}

/// The sending half of a stream.
pub trait Writer: Send + 'static {
    /// Writes all of `bytes`, waiting if the stream applies backpressure.
    ///
    /// # Errors
    /// If the stream is closed or the connection fails.
    fn write(&mut self, bytes: Bytes) -> impl Future<Output = Result<()>> + Send;
}

/// The receiving half of a bidirectional byte stream.
pub trait Reader: Send + 'static {
    /// Reads the next chunk, or `None` at the end of the stream. Cancel-safe.
    ///
    /// # Errors
    /// If the stream or its connection fails.
    fn read(&mut self) -> impl Future<Output = Result<Option<Bytes>>> + Send;
}

/// Wraps a connection that offers byte streams ([`Streams`]) in the interface that the benchmark
/// client uses ([`Carrier`]).
#[derive(Debug, Clone)]
pub struct OverStreams<S>(pub S);

/// The receiving half of a stream of messages.
#[derive(Debug)]
pub struct MessageReader<R> {
    reader: R,
    splitter: Splitter,
}

impl<S: Streams> Carrier for OverStreams<S> {
    type Outgoing = S::Writer;
    type Incoming = MessageReader<S::Reader>;

    async fn bulk(&self, feed: Feed) -> Result<()> {
        let (mut writer, _reader) = self.0.open().await?;
        for chunk in feed {
            writer.write(chunk).await?;
        }
        Ok(())
    }

    async fn messages(&self) -> Result<(Self::Outgoing, Self::Incoming)> {
        let (mut writer, reader) = self.0.open().await?;
        writer.write(Bytes::from_static(&[COMMANDS, 0])).await?;
        Ok((writer, MessageReader { reader, splitter: Splitter::default() }))
    }
}

impl<W: Writer> Outgoing for W {
    async fn send(&mut self, message: Bytes) -> Result<()> {
        self.write(message).await
    }
}

impl<R: Reader> Incoming for MessageReader<R> {
    async fn recv(&mut self) -> Result<Bytes> {
        loop {
            if let Some(message) = self.splitter.pop() {
                return Ok(message);
            }
            let bytes = self.reader.read().await?.context("response stream ended")?;
            self.splitter.push(&bytes);
        }
    }
}

/// Serves one bulk or command stream until it ends.
///
/// # Errors
/// If the stream fails or has an unknown type.
pub async fn serve(mut writer: impl Writer, mut reader: impl Reader, meter: Meter) -> Result<()> {
    let mut first = Vec::new();
    while first.len() < HEADER_BYTES {
        let Some(bytes) = reader.read().await? else { return Ok(()) };
        first.extend_from_slice(&bytes);
    }
    match first[0] {
        BULK => {
            let mut counter = meter.counter();
            counter.take(&first);
            while let Some(bytes) = reader.read().await? {
                counter.take(&bytes);
            }
            Ok(())
        }
        COMMANDS => {
            let mut splitter = Splitter::default();
            splitter.push(&first[HEADER_BYTES..]);
            loop {
                while let Some(command) = splitter.pop() {
                    writer.write(response(&command)?).await?;
                }
                let Some(bytes) = reader.read().await? else { return Ok(()) };
                splitter.push(&bytes);
            }
        }
        other => anyhow::bail!("unknown stream type {other:#04x}"),
    }
}
