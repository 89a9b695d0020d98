//! Wire format of a redundant ("hedged") copy of an urgent message. The copy is sent as a QUIC
//! datagram in case the original is lost.
//!
//! ```text
//!   traffic class, u8 | sequence number within the class, u64 big-endian | message
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::hedge::UrgentCopy;

/// Size of the datagram header: one byte for the traffic class and eight for the sequence number.
const HEADER_BYTES: usize = 1 + 8;

/// Encodes the redundant copy of an urgent message as a QUIC datagram.
pub(crate) fn encode(copy: &UrgentCopy<Bytes>) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + copy.message.len());
    out.put_u8(copy.class as u8);
    out.put_u64(copy.seq);
    out.extend_from_slice(&copy.message);
    out.freeze()
}

/// Decodes a datagram built by [`encode`] into its traffic class, sequence number and message.
/// Returns `None` if it is invalid.
pub(crate) fn parse(datagram: &Bytes) -> Option<(TrafficClass, u64, Bytes)> {
    let (class, rest) = datagram.split_first()?;
    let class =
        TrafficClass::ALL.get(usize::from(*class)).copied().filter(|class| class.is_urgent())?;
    let seq = u64::from_be_bytes(*rest.first_chunk()?);
    // Copy the message. A `Bytes` slice would keep the whole receive buffer allocated until the
    // application reads the message.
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
            prop_assert_eq!(parse(&encode(&copy)), Some((TrafficClass::Command, seq, message)));
        }

        #[test]
        fn only_well_formed_datagrams_are_parsed(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let parsed = parse(&Bytes::from(bytes.clone()));
            prop_assert_eq!(parsed.is_some(), bytes.len() >= HEADER_BYTES && bytes[0] < 2);
        }
    }
}
