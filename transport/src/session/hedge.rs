//! Hedged messages: urgent messages sent on their stream and again, shortly after, as a datagram.
//!
//! ```text
//!   class u8 | number of the message on its class's stream, u64 big-endian | message
//! ```
//!
//! Each message is delivered once, in order, from the first copy. When and whether a copy is sent is decided in
//! `novacron_transport_core::hedge`.

use bytes::{BufMut, Bytes, BytesMut};
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::hedge::{Sequencer, UrgentCopy};
use tokio::sync::Mutex;

use super::SessionError;
use super::connection::PeerConnection;
use super::inbox::Inbox;

/// Size of the class and sequence number that precede the message.
const HEADER_BYTES: usize = 1 + 8;

/// Encodes a hedged copy as a datagram.
pub(crate) fn datagram(copy: &UrgentCopy<Bytes>) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + copy.message.len());
    out.put_u8(copy.class as u8);
    out.put_u64(copy.seq);
    out.extend_from_slice(&copy.message);
    out.freeze()
}

/// Merges stream messages and their hedged copies into one ordered sequence per class.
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
        let Some((class, seq, message)) = parse(&datagram) else {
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

fn parse(datagram: &Bytes) -> Option<(TrafficClass, u64, Bytes)> {
    let (class, rest) = datagram.split_first()?;
    let class =
        TrafficClass::ALL.get(usize::from(*class)).copied().filter(|class| class.is_urgent())?;
    let seq = u64::from_be_bytes(*rest.first_chunk()?);
    // Copy, because a slice would pin the whole receive buffer while the message is queued.
    Some((class, seq, Bytes::copy_from_slice(&datagram[HEADER_BYTES..])))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn hedged_copies_round_trip(seq in any::<u64>(), message in prop::collection::vec(any::<u8>(), 0..64)) {
            let message = Bytes::from(message);
            let copy = UrgentCopy { class: TrafficClass::Command, seq, message: message.clone() };
            prop_assert_eq!(parse(&datagram(&copy)), Some((TrafficClass::Command, seq, message)));
        }

        #[test]
        fn only_well_formed_datagrams_are_parsed(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let parsed = parse(&Bytes::from(bytes.clone()));
            prop_assert_eq!(parsed.is_some(), bytes.len() >= HEADER_BYTES && bytes[0] < 2);
        }
    }
}
