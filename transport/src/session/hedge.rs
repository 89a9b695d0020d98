//! Removes duplicates of urgent messages on the receiving side.
//!
//! To hide packet loss, the peer may send an urgent message twice: on a QUIC stream, and shortly
//! afterwards as a QUIC datagram. This is called hedging. This module delivers whichever copy
//! arrives first, and keeps the messages in order. The sender's logic is in
//! `novacron_transport_core::hedge`.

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
    /// Handles a message that arrived on the QUIC stream of traffic class `class`. Adds it to
    /// `inbox`, unless its redundant copy was already delivered.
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

    /// Handles a QUIC datagram that carries a redundant copy of an urgent message. The message
    /// reaches `inbox` in order, unless it was already delivered.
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
