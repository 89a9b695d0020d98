//! Hedged messages: urgent messages sent on their stream and again, shortly after, as a datagram.
//!
//! Each message is delivered once, in order, from the first copy. When and whether a copy is sent
//! is decided in `novacron_transport_core::hedge`.

use bytes::Bytes;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::hedge::Sequencer;
use tokio::sync::Mutex;

use super::SessionError;
use super::connection::PeerConnection;
use super::inbox::Inbox;
use crate::driver::hedge_datagram;

/// Delivers each message of a traffic class once and in order, whether it arrives on the QUIC
/// stream, as a redundant datagram, or both.
#[derive(Debug, Default)]
pub(crate) struct HedgeMerger {
    classes: [Mutex<Sequencer<Bytes>>; TrafficClass::ALL.len()],
}

impl HedgeMerger {
    /// Delivers the next message from a class's stream.
    pub(crate) async fn push_stream(
        &self,
        inbox: &Inbox,
        class: TrafficClass,
        message: Bytes,
    ) -> Result<(), SessionError> {
        // Hold the lock until the messages are in the inbox, to preserve their order.
        let mut sequencer = self.classes[class as usize].lock().await;
        for message in sequencer.push_stream(message) {
            inbox.push(class, message).await?;
        }
        Ok(())
    }

    /// Delivers a hedged copy received as a datagram.
    pub(crate) async fn push_datagram(
        &self,
        connection: &PeerConnection,
        inbox: &Inbox,
        datagram: Bytes,
    ) -> Result<(), SessionError> {
        let Some((class, seq, message)) = hedge_datagram::parse(&datagram) else {
            return Err(connection.protocol_violation("malformed datagram"));
        };
        let mut sequencer = self.classes[class as usize].lock().await;
        let messages = sequencer.push_copy(seq, message);
        for message in messages.map_err(|error| connection.protocol_violation(error))? {
            inbox.push(class, message).await?;
        }
        Ok(())
    }
}
