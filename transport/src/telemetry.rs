//! Channels that carry encoded telemetry to a member, as length-prefixed frames.
//!
//! Frames are not acknowledged individually. After the sender finishes, the member finishes its
//! side once it has stored every frame. If it cannot store one, it aborts the channel.

use bytes::{Bytes, BytesMut};
use novacron_protocol::Timestamp;
use novacron_protocol::encoding::frame::{FrameDecoder, FrameTooLong, put_frame};
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::telemetry::{Coverage, TelemetryRequest, TelemetryResponse};

use crate::session::channel::{Channel, ChannelReader, ChannelWriter};
use crate::session::{Session, SessionError};

/// [`PushReceiver::frames`] stops collecting frames after reading this many bytes.
const READ_BYTES: usize = 16 << 10;

/// The sending end of a telemetry channel.
#[derive(Debug)]
pub struct PushChannel {
    reader: ChannelReader,
    writer: ChannelWriter,
}

/// The member's end of a telemetry channel. Dropping it aborts the channel.
#[derive(Debug)]
pub struct PushReceiver {
    reader: ChannelReader,
    writer: ChannelWriter,
    decoder: FrameDecoder,
    has_ended: bool,
}

impl PushChannel {
    /// Opens a channel for this host's samples. Also returns the member's time, and the time spans
    /// for which it needs no rows.
    ///
    /// # Errors
    /// If the session fails or the member refuses, as it does while it catches up after a start.
    pub async fn open(
        session: &Session,
        class: TrafficClass,
    ) -> Result<(Self, Timestamp, Coverage), SessionError> {
        match Self::request(session, class, TelemetryRequest::Push).await? {
            (channel, TelemetryResponse::Push { now, have }) => Ok((channel, now, have)),
            _ => Err(SessionError::NoResponse),
        }
    }

    /// Opens a channel on which one member relays samples to another.
    ///
    /// # Errors
    /// If the session fails or the member refuses.
    pub async fn open_relay(session: &Session) -> Result<Self, SessionError> {
        Ok(Self::request(session, TrafficClass::Telemetry, TelemetryRequest::Relay).await?.0)
    }

    async fn request(
        session: &Session,
        class: TrafficClass,
        request: TelemetryRequest,
    ) -> Result<(Self, TelemetryResponse), SessionError> {
        let request = CallRequest::Telemetry(request);
        let (response, channel) = session.open_channel(class, &request).await?;
        let (reader, writer) = channel.split();
        match response {
            CallResponse::Telemetry(response) => Ok((Self { reader, writer }, response)),
            CallResponse::Rejected(rejection) => Err(SessionError::BadBody(rejection.to_string())),
            _ => Err(SessionError::NoResponse),
        }
    }

    /// Queues one message, waiting while the send queue is full.
    ///
    /// # Errors
    /// If the message is too large, the member aborted the channel or the session ended.
    pub async fn send(&mut self, message: &[u8]) -> Result<(), SessionError> {
        let mut frame = BytesMut::new();
        put_frame(&mut frame, message, FRAME_BYTES_MAX)
            .map_err(|error| SessionError::TooLong(error.to_string()))?;
        self.writer.write(frame.freeze()).await
    }

    /// Like [`Self::send`], but the message waits for the session's next packet, such as a heartbeat.
    ///
    /// # Errors
    /// As for [`Self::send`].
    pub async fn send_deferred(&mut self, message: &[u8]) -> Result<(), SessionError> {
        self.writer.set_deferred(true);
        let sent = self.send(message).await;
        self.writer.set_deferred(false);
        sent
    }

    /// Waits until the send queue is empty.
    ///
    /// # Errors
    /// If the member aborted the channel or the session ended.
    pub async fn drained(&mut self) -> Result<(), SessionError> {
        tokio::select! {
            () = self.writer.drained(0) => Ok(()),
            end = self.reader.chunk() => Err(end.err().unwrap_or(SessionError::NoResponse)),
        }
    }

    /// Waits until the member aborts the channel or the session ends. Cancel-safe.
    pub async fn closed(&mut self) -> SessionError {
        self.reader.chunk().await.err().unwrap_or(SessionError::NoResponse)
    }

    /// Closes the channel and waits until the member has stored every message.
    ///
    /// # Errors
    /// If the member aborted the channel or the session ended.
    pub async fn finish(mut self) -> Result<(), SessionError> {
        self.writer.finish();
        self.reader.chunk().await.map(drop)
    }
}

impl PushReceiver {
    pub fn new(channel: Channel) -> Self {
        let (reader, writer) = channel.split();
        Self { reader, writer, decoder: FrameDecoder::new(FRAME_BYTES_MAX), has_ended: false }
    }

    /// Waits for a frame, and returns it with others that have already arrived. Returns `None`
    /// once the sender has finished.
    ///
    /// # Errors
    /// If a frame is too large or truncated, the sender aborted or the session ended.
    pub async fn frames(&mut self) -> Result<Option<Vec<Bytes>>, SessionError> {
        let too_long = |error: FrameTooLong| SessionError::BadBody(error.to_string());
        let (mut frames, mut read_bytes) = (Vec::new(), 0);
        while !self.has_ended && (frames.is_empty() || read_bytes < READ_BYTES) {
            let chunk = tokio::select! {
                biased;
                chunk = self.reader.chunk() => chunk?,
                () = std::future::ready(()), if !frames.is_empty() => break,
            };
            self.has_ended = chunk.is_none();
            let chunk = chunk.unwrap_or_default();
            read_bytes += chunk.len();
            self.decoder.push(&chunk);
            while let Some(frame) = self.decoder.poll_frame().map_err(too_long)? {
                frames.push(frame);
            }
        }
        if self.has_ended && self.decoder.buffered_bytes() > 0 {
            return Err(SessionError::BadBody("the channel ended inside a frame".to_owned()));
        }
        Ok((!frames.is_empty()).then_some(frames))
    }

    /// Tells the sender that every frame is stored.
    pub fn finish(self) {
        self.writer.finish();
    }
}
