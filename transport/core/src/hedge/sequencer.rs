//! Delivers each message once and in order, although it may arrive both on a stream and as a
//! datagram.
//!
//! The stream carries every message in order. Datagram copies may be early, reordered, repeated or
//! lost. The version that arrives first is used. Out-of-order copies wait in a bounded buffer.
//! Copies that do not fit are dropped, because the stream will deliver the same messages.

use std::collections::VecDeque;

use super::COPY_BYTES_MAX;

/// Capacity of the buffer for messages that arrive out of order as datagrams. A sender queues at
/// most 64 such datagrams, and the buffer holds four times as many. Each is at most 1 KiB, so the
/// buffer needs at most 256 KiB.
pub(super) const WINDOW: usize = 256;
/// A message is invalid if its sequence number is this far ahead of the expected one. QUIC flow
/// control does not allow that many messages in flight.
const SEQ_AHEAD_MAX: u64 = 1 << 22;

/// Deduplicates and reorders the received messages of one class.
#[derive(Debug, Clone)]
pub struct Sequencer<M> {
    /// Sequence number of the next message to deliver.
    next: u64,
    /// Sequence number of the next message that will arrive on the QUIC stream. It is behind `next`
    /// if copies of the messages arrived earlier as datagrams.
    stream_next: u64,
    /// Received messages that are not delivered yet. Index `i` holds the message with sequence
    /// number `next + i`. The buffer grows on demand, up to [`WINDOW`] entries.
    early: VecDeque<Option<M>>,
}

/// The peer sent a copy of an urgent message as a datagram, but its size or sequence number is
/// invalid. The caller must close the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SequenceError {
    #[error("hedged message has sequence number {seq}, too far ahead of the expected {next}")]
    OutOfRange { seq: u64, next: u64 },
    #[error("hedged message of {bytes} bytes exceeds the limit of {COPY_BYTES_MAX}")]
    TooLong { bytes: usize },
}

/// Iterator over the messages that are ready for in-order delivery.
#[derive(Debug)]
#[must_use = "undelivered messages fill the reorder window"]
pub struct ReadyMessages<'a, M> {
    sequencer: &'a mut Sequencer<M>,
}

impl<M> Sequencer<M> {
    pub const fn new() -> Self {
        Self { next: 0, stream_next: 0, early: VecDeque::new() }
    }

    /// Adds a message that arrived on the QUIC stream, and returns the messages that can now be
    /// delivered in order. The caller must consume all of them before it adds another message.
    pub fn push_stream(&mut self, message: M) -> ReadyMessages<'_, M> {
        let seq = self.stream_next;
        self.stream_next += 1;
        // The stream is ordered, so this message is either a duplicate or the next one to deliver.
        assert!(seq <= self.next, "ready messages must be drained after each push");
        self.put(seq, message);
        ReadyMessages { sequencer: self }
    }

    /// Adds a message duplicate that arrived in a datagram. Drain the returned iterator before
    /// adding another message.
    ///
    /// # Errors
    /// [`SequenceError`] if the message is too large or `seq` is too far ahead.
    pub fn push_copy(&mut self, seq: u64, message: M) -> Result<ReadyMessages<'_, M>, SequenceError>
    where
        M: AsRef<[u8]>,
    {
        let bytes = message.as_ref().len();
        if bytes > COPY_BYTES_MAX {
            return Err(SequenceError::TooLong { bytes });
        }
        if seq.saturating_sub(self.next) >= SEQ_AHEAD_MAX {
            return Err(SequenceError::OutOfRange { seq, next: self.next });
        }
        self.put(seq, message);
        Ok(ReadyMessages { sequencer: self })
    }

    fn put(&mut self, seq: u64, message: M) {
        let Some(ahead) = seq.checked_sub(self.next) else { return };
        if ahead >= WINDOW as u64 {
            return;
        }
        let ahead = ahead as usize;
        if self.early.len() <= ahead {
            self.early.resize_with(ahead + 1, || None);
        }
        self.early[ahead].get_or_insert(message);
    }
}

impl<M> Default for Sequencer<M> {
    fn default() -> Self {
        Self::new()
    }
}

impl<M> Iterator for ReadyMessages<'_, M> {
    type Item = M;

    fn next(&mut self) -> Option<M> {
        let message = self.sequencer.early.front_mut()?.take()?;
        self.sequencer.early.pop_front();
        self.sequencer.next += 1;
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn text(seq: u64) -> Vec<u8> {
        seq.to_be_bytes().to_vec()
    }

    fn copied(sequencer: &mut Sequencer<Vec<u8>>, seq: u64) -> usize {
        sequencer.push_copy(seq, text(seq)).unwrap().count()
    }

    #[test]
    fn first_arrival_is_delivered_and_duplicate_dropped() {
        let mut sequencer = Sequencer::new();
        assert_eq!(copied(&mut sequencer, 0), 1);
        assert_eq!(sequencer.push_stream(text(0)).count(), 0);
        assert_eq!(copied(&mut sequencer, 0), 0);
        assert_eq!(sequencer.push_stream(text(1)).count(), 1);
    }

    #[test]
    fn out_of_order_copy_waits_for_earlier_messages() {
        let mut sequencer = Sequencer::new();
        assert_eq!(copied(&mut sequencer, 2), 0);
        assert_eq!(copied(&mut sequencer, 1), 0);
        let all: Vec<_> = sequencer.push_stream(text(0)).collect();
        assert_eq!(all, [text(0), text(1), text(2)]);
    }

    #[test]
    fn copies_beyond_window_are_dropped() {
        let mut sequencer = Sequencer::new();
        for seq in 1..3 * WINDOW as u64 {
            assert_eq!(copied(&mut sequencer, seq), 0);
            assert!(sequencer.early.len() <= WINDOW);
        }
        assert_eq!(sequencer.push_stream(text(0)).count(), WINDOW);
        let rest: usize =
            (1..3 * WINDOW as u64).map(|s| sequencer.push_stream(text(s)).count()).sum();
        assert_eq!(rest, 2 * WINDOW);
    }

    #[test]
    fn out_of_range_and_oversized_copies_are_rejected() {
        let mut sequencer = Sequencer::new();
        for seq in [SEQ_AHEAD_MAX, u64::MAX] {
            let result = sequencer.push_copy(seq, text(seq)).map(|_| ());
            assert_eq!(result, Err(SequenceError::OutOfRange { seq, next: 0 }));
        }
        let long = vec![0; COPY_BYTES_MAX + 1];
        let result = sequencer.push_copy(0, long).map(|_| ());
        assert_eq!(result, Err(SequenceError::TooLong { bytes: COPY_BYTES_MAX + 1 }));
        assert_eq!((sequencer.next, copied(&mut sequencer, 0)), (0, 1));
    }

    proptest! {
        #[test]
        fn messages_are_delivered_once_in_order_without_delay(
            copies in proptest::collection::vec((0_u64..200, 0_u64..200), 0..600),
        ) {
            let mut sequencer = Sequencer::new();
            let mut arrived = [false; 200];
            let mut delivered = Vec::new();
            for step in 0..200 {
                // Deliver datagram copies of some random messages before the next message arrives
                // on the QUIC stream.
                for (_, seq) in copies.iter().filter(|(at, _)| *at == step) {
                    arrived[*seq as usize] = true;
                    delivered.extend(sequencer.push_copy(*seq, text(*seq)).unwrap());
                    let contiguous = arrived.iter().take_while(|here| **here).count();
                    prop_assert_eq!(delivered.len(), contiguous);
                }
                arrived[step as usize] = true;
                delivered.extend(sequencer.push_stream(text(step)));
                let contiguous = arrived.iter().take_while(|here| **here).count();
                prop_assert_eq!(delivered.len(), contiguous);
            }
            let all: Vec<_> = (0..200).map(text).collect();
            prop_assert_eq!(delivered, all);
        }
    }
}
