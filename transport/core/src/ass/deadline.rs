//! Send deadlines for the messages of one traffic class.
//!
//! Streams are ordered, so a message's deadline also applies to all earlier bytes. If a new message
//! is due sooner than an earlier one, the earlier message's entry is redundant and is removed. The
//! entries are thus sorted by both offset and deadline. Each entry has a latest start time:
//!
//! ```text
//! latest start = deadline - 2 * (unsent bytes up to the message's end) / bandwidth - 5 ms
//! ```
//!
//! From that time, the class has priority until the message is sent. Sending data can only move
//! this time later, so the scheduler need not check the entry earlier.

/// Maximum number of deadlines tracked per traffic class. When the list is full, a new message
/// takes the deadline of the last entry. The message may then be sent earlier than necessary.
const ENTRIES_MAX: usize = 32;
/// To meet a deadline, the scheduler multiplies the message's estimated transmission time by this
/// factor. The message is then on time even if other traffic classes take half of the bandwidth.
const SAFETY_FACTOR: u64 = 2;
/// Safety margin for meeting a message's deadline, in nanoseconds. It covers late timers and the
/// wait for another traffic class to finish its turn.
const MARGIN_NS: u64 = 5_000_000;

/// Send deadlines of the queued messages of one traffic class. A message is identified by its end
/// offset in the sequence of all bytes ever queued in the class.
#[derive(Debug, Clone)]
pub(super) struct DeadlineQueue {
    /// A ring of [`ENTRIES_MAX`] entries. Empty until the first deadline, which most never get.
    entries: Vec<DeadlineEntry>,
    head: usize,
    len: usize,
    /// End offset of the queued data that is close to its deadline. The scheduler gives this
    /// traffic class priority until it has sent all bytes before this offset.
    ahead_to: u64,
    /// Time at which [`Self::check`] must next look for messages near their deadline, in
    /// nanoseconds.
    check_at: u64,
    met: u64,
    missed: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct DeadlineEntry {
    end: u64,
    due_ns: u64,
}

/// Expected send rate of a traffic class while it has priority to meet a deadline.
#[derive(Debug, Clone, Copy)]
pub(super) struct SendRate {
    pub(super) nanos_per_kib: u64,
}

impl DeadlineQueue {
    pub(super) const fn new() -> Self {
        Self {
            entries: Vec::new(),
            head: 0,
            len: 0,
            ahead_to: 0,
            check_at: u64::MAX,
            met: 0,
            missed: 0,
        }
    }

    /// Adds a deadline for the message that ends at offset `end`.
    pub(super) fn push(&mut self, now_ns: u64, sent: u64, end: u64, due_ns: u64, pace: SendRate) {
        self.entries.resize(ENTRIES_MAX, DeadlineEntry::default());
        while self.last().is_some_and(|last| last.due_ns >= due_ns) {
            self.len -= 1;
        }
        if self.len == ENTRIES_MAX {
            let at = self.at(self.len - 1);
            self.entries[at].end = end;
        } else {
            let at = self.at(self.len);
            self.entries[at] = DeadlineEntry { end, due_ns };
            self.len += 1;
        }
        let start = latest_start(self.entries[self.at(self.len - 1)], sent, pace);
        if start <= now_ns {
            self.ahead_to = end;
        } else {
            self.check_at = self.check_at.min(start);
        }
    }

    /// Gives priority to all queued messages that must start sending now to meet their deadlines.
    pub(super) fn check(&mut self, now_ns: u64, sent: u64, pace: SendRate) {
        self.check_at = u64::MAX;
        for index in 0..self.len {
            let entry = self.entries[self.at(index)];
            let start = latest_start(entry, sent, pace);
            if start <= now_ns {
                self.ahead_to = entry.end;
            } else {
                self.check_at = self.check_at.min(start);
            }
        }
    }

    /// Removes the deadlines of fully sent messages and counts each as met or missed. `sent` is the
    /// offset after the last sent byte.
    pub(super) fn handle_sent(&mut self, now_ns: u64, sent: u64) {
        while self.len > 0 && self.entries[self.head].end <= sent {
            if now_ns <= self.entries[self.head].due_ns {
                self.met += 1;
            } else {
                self.missed += 1;
            }
            self.head = self.at(1);
            self.len -= 1;
        }
    }

    /// Updates the message deadlines after queued data was discarded. The remaining data ends at
    /// offset `end`.
    ///
    /// The scheduler knows only how many bytes were discarded, and assumes that they were at the
    /// end of the queue. If they were not, the remaining messages take over the earlier deadlines
    /// of the discarded ones. That is safe, because those messages are only sent sooner.
    pub(super) fn handle_dropped(&mut self, sent: u64, end: u64) {
        while self.len > 0 {
            let before = match self.len {
                1 => sent,
                len => self.entries[self.at(len - 2)].end,
            };
            let at = self.at(self.len - 1);
            self.entries[at].end = self.entries[at].end.min(end);
            if before < end {
                break;
            }
            self.len -= 1;
        }
        self.ahead_to = self.ahead_to.min(end);
    }

    /// Returns whether the traffic class is sent ahead of the fair queueing order because a message
    /// is near its deadline.
    pub(super) const fn is_ahead(&self, sent: u64) -> bool {
        sent < self.ahead_to
    }

    /// Returns the time at which [`Self::check`] must next be called, in nanoseconds.
    pub(super) const fn check_at(&self) -> u64 {
        self.check_at
    }

    /// Returns the earliest pending deadline.
    pub(super) fn due_ns(&self) -> Option<u64> {
        (self.len > 0).then(|| self.entries[self.head].due_ns)
    }

    pub(super) const fn met(&self) -> u64 {
        self.met
    }

    pub(super) const fn missed(&self) -> u64 {
        self.missed
    }

    fn last(&self) -> Option<DeadlineEntry> {
        self.len.checked_sub(1).map(|index| self.entries[self.at(index)])
    }

    const fn at(&self, index: usize) -> usize {
        (self.head + index) % ENTRIES_MAX
    }
}

fn latest_start(entry: DeadlineEntry, sent: u64, pace: SendRate) -> u64 {
    let ahead = entry.end.saturating_sub(sent);
    let span = ahead.saturating_mul(pace.nanos_per_kib) >> 10;
    entry.due_ns.saturating_sub(span.saturating_mul(SAFETY_FACTOR)).saturating_sub(MARGIN_NS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MS: u64 = 1_000_000;
    /// A send rate of 8 Mbit/s, at which 1,000 bytes take one millisecond.
    const PACE: SendRate = SendRate { nanos_per_kib: 1_024_000 };

    #[test]
    fn class_has_priority_from_latest_start_to_message_end() {
        let mut deadlines = DeadlineQueue::new();
        deadlines.push(0, 0, 10_000, 100 * MS, PACE);
        assert_eq!(deadlines.check_at(), (100 - 20 - 5) * MS);
        assert!(!deadlines.is_ahead(0));
        deadlines.check(75 * MS, 0, PACE);
        assert!(deadlines.is_ahead(0) && deadlines.is_ahead(9_999) && !deadlines.is_ahead(10_000));
    }

    #[test]
    fn earlier_deadline_applies_to_preceding_messages() {
        let mut deadlines = DeadlineQueue::new();
        deadlines.push(0, 0, 10_000, 900 * MS, PACE);
        deadlines.push(0, 0, 20_000, 50 * MS, PACE);
        assert_eq!(deadlines.due_ns(), Some(50 * MS));
        deadlines.check(10 * MS, 0, PACE);
        assert!(deadlines.is_ahead(0) && deadlines.is_ahead(19_999));
    }

    #[test]
    fn excess_deadlines_merge_into_last_entry() {
        let mut deadlines = DeadlineQueue::new();
        for index in 1..=2 * ENTRIES_MAX as u64 {
            deadlines.push(0, 0, index * 100, index * 100 * MS, PACE);
        }
        assert_eq!(deadlines.len, ENTRIES_MAX);
        let last = deadlines.last().unwrap();
        assert_eq!((last.end, last.due_ns), (6_400, 3_200 * MS));
    }

    #[test]
    fn met_and_missed_deadlines_are_counted() {
        let mut deadlines = DeadlineQueue::new();
        deadlines.push(0, 0, 100, 50 * MS, PACE);
        deadlines.push(0, 0, 200, 60 * MS, PACE);
        deadlines.handle_sent(50 * MS, 199);
        deadlines.handle_sent(70 * MS, 200);
        assert_eq!((deadlines.met(), deadlines.missed(), deadlines.due_ns()), (1, 1, None));
    }

    #[test]
    fn dropped_messages_lose_their_deadlines() {
        let mut deadlines = DeadlineQueue::new();
        deadlines.push(0, 0, 10_000, 20 * MS, PACE);
        deadlines.push(0, 0, 20_000, 25 * MS, PACE);
        assert!(deadlines.is_ahead(10_000));
        deadlines.handle_dropped(4_000, 10_000);
        assert_eq!((deadlines.len, deadlines.is_ahead(10_000)), (1, false));
        deadlines.handle_dropped(4_000, 4_000);
        deadlines.handle_sent(90 * MS, 5_000);
        assert_eq!((deadlines.due_ns(), deadlines.met(), deadlines.missed()), (None, 0, 0));
    }

    proptest! {
        /// [`DeadlineQueue`] merges the deadlines of several messages. This test compares it with a
        /// simple model that keeps one deadline per message.
        #[test]
        fn no_byte_starts_later_than_its_own_deadline_allows(
            messages in proptest::collection::vec((1_u64..5_000, 1_u64..2_000), 1..60),
            sends in proptest::collection::vec((0_u64..3_000, 0_u64..40), 1..60),
            dropped in 0_u64..8_000,
        ) {
            let mut deadlines = DeadlineQueue::new();
            let mut model: Vec<DeadlineEntry> = Vec::new();
            let mut end = 0;
            for (bytes, due_ms) in messages {
                end += bytes;
                deadlines.push(0, 0, end, due_ms * MS, PACE);
                model.push(DeadlineEntry { end, due_ns: due_ms * MS });
            }
            let dropped = dropped.min(end);
            end -= dropped;
            deadlines.handle_dropped(0, end);
            model.retain(|entry| entry.end <= end);
            let (mut now, mut sent) = (0, 0);
            for (bytes, wait_ms) in sends {
                now += wait_ms * MS;
                sent = (sent + bytes).min(end);
                deadlines.handle_sent(now, sent);
                if now >= deadlines.check_at() {
                    deadlines.check(now, sent, PACE);
                }
                for entry in model.iter().filter(|entry| entry.end > sent) {
                    let late = latest_start(*entry, sent, PACE) <= now;
                    prop_assert!(!late || deadlines.ahead_to >= entry.end);
                }
            }
        }
    }
}
