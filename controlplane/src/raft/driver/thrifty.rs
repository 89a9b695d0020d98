//! Thrifty replication (Moraru, Andersen and Kaminsky, "There is more consensus in egalitarian
//! parliaments", SOSP 2013).
//!
//! The leader sends appends and heartbeats immediately to its fastest followers, just enough of
//! them for a quorum. The other followers are called *spare*. Under load, their appends are delayed
//! and merged, which saves fsyncs and responses. The first append after an idle period goes to all
//! followers immediately.
//!
//! To Raft the merging looks like network delay, so safety is unaffected.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

use super::APPEND_BYTES_MAX;

/// Maximum delay of messages to a follower that is not needed for a quorum. If a faster follower
/// stalls, commits take at most this much longer.
const SEND_INTERVAL: Duration = Duration::from_millis(5);

/// Reduces the number of messages that the Raft leader sends. The fastest followers, just enough
/// for a quorum, get each message immediately. Messages to the other followers are delayed briefly
/// and merged.
#[derive(Debug, Default)]
pub(super) struct ThriftySender {
    /// Follower IDs, fastest first. A follower moves to the front when its response helps to reach
    /// a quorum. Appends and heartbeats have separate rankings, because a stalled disk slows only
    /// appends.
    append_ranking: Vec<u64>,
    heartbeat_ranking: Vec<u64>,
    buffers: BTreeMap<u64, HeldMessages>,
}

/// Raft messages to one follower that are delayed for up to [`SEND_INTERVAL`] so that they can be
/// merged.
#[derive(Debug)]
struct HeldMessages {
    until: Instant,
    append: Option<Message>,
    heartbeat: Option<Message>,
}

impl ThriftySender {
    /// Ranks the follower that sent `response` as the fastest one. Call this only if the leader was
    /// still waiting for a quorum when the response arrived.
    pub(super) fn handle_timely_response(&mut self, response: &Message) {
        let fastest = match response.get_msg_type() {
            MessageType::MsgAppendResponse => &mut self.append_ranking,
            _ => &mut self.heartbeat_ranking,
        };
        fastest.retain(|other| *other != response.from);
        fastest.insert(0, response.from);
    }

    /// Returns whether `message` may be delayed. This is the case if the leader can reach a quorum
    /// using only followers that are faster than the recipient.
    pub(super) fn is_spare(
        &self,
        message: &Message,
        is_quorum: impl FnOnce(&[u64]) -> bool,
    ) -> bool {
        let fastest = match message.get_msg_type() {
            MessageType::MsgAppend => &self.append_ranking,
            MessageType::MsgHeartbeat => &self.heartbeat_ranking,
            _ => return false,
        };
        let rank = fastest.iter().position(|other| *other == message.to);
        is_quorum(&fastest[..rank.unwrap_or(fastest.len())])
    }

    /// Accepts an outgoing Raft message for a follower. Returns the messages to send to that
    /// follower now, in order, including any that were delayed earlier.
    ///
    /// `is_spare` means that the follower is not needed for a quorum. In that case `message` may be
    /// delayed so that it can be merged with later ones, and the result is then empty.
    pub(super) fn submit(
        &mut self,
        now: Instant,
        message: Message,
        is_spare: bool,
    ) -> impl Iterator<Item = Message> + use<> {
        let buffer = self.buffers.entry(message.to).or_insert_with(|| HeldMessages::until(now));
        let unmerged = buffer.merge(message);
        let waits = is_spare && unmerged.is_none() && now < buffer.until;
        (!waits).then(|| buffer.flush(now)).into_iter().flatten().chain(unmerged)
    }

    /// Returns the delayed Raft messages that are now due to be sent.
    pub(super) fn poll_due(&mut self, now: Instant) -> Vec<Message> {
        let due =
            self.buffers.values_mut().filter(|buffer| buffer.has_messages() && buffer.until <= now);
        due.flat_map(|buffer| buffer.flush(now)).collect()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.buffers
            .values()
            .filter(|buffer| buffer.has_messages())
            .map(|buffer| buffer.until)
            .min()
    }
}

impl HeldMessages {
    fn until(until: Instant) -> Self {
        Self { until, append: None, heartbeat: None }
    }

    fn has_messages(&self) -> bool {
        self.append.is_some() || self.heartbeat.is_some()
    }

    /// Adds `message` to the Raft messages waiting to be sent to this follower. A heartbeat
    /// replaces the waiting heartbeat, and an append extends the waiting append. Returns the
    /// message unchanged if it cannot be merged.
    fn merge(&mut self, mut message: Message) -> Option<Message> {
        match (message.get_msg_type(), &mut self.append) {
            // The response to the latest heartbeat also acknowledges all earlier ones.
            (MessageType::MsgHeartbeat, _) => self.heartbeat = Some(message),
            (MessageType::MsgAppend, None) => self.append = Some(message),
            (MessageType::MsgAppend, Some(before)) if continues(before, &message) => {
                before.entries.extend(message.take_entries());
                before.commit = message.commit;
            }
            _ => return Some(message),
        }
        None
    }

    /// Removes and returns the Raft messages waiting to be sent to this follower. Later messages
    /// may be delayed until [`SEND_INTERVAL`] after `now`.
    fn flush(&mut self, now: Instant) -> impl Iterator<Item = Message> + use<> {
        let Self { append, heartbeat, .. } =
            std::mem::replace(self, Self::until(now + SEND_INTERVAL));
        append.into_iter().chain(heartbeat)
    }
}

/// Returns whether two append messages can be merged: they have the same term, their entries are
/// consecutive, and the total is within the size limit.
fn continues(before: &Message, next: &Message) -> bool {
    let bytes = before.entries.iter().chain(&next.entries).map(|entry| entry.data.len() as u64);
    before.term == next.term
        && before.index + before.entries.len() as u64 == next.index
        && bytes.sum::<u64>() <= APPEND_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    fn message(kind: MessageType) -> Message {
        Message { msg_type: kind, to: 2, term: 1, ..Message::default() }
    }

    /// Builds a Raft append message for the log entry at `index`, with `bytes` bytes of data. The
    /// message marks all earlier entries as committed.
    fn append(index: u64, bytes: usize) -> Message {
        let entries = vec![Entry { index, data: vec![0; bytes].into(), ..Entry::default() }];
        let before = index - 1;
        Message {
            index: before,
            commit: before,
            entries: entries.into(),
            ..message(MessageType::MsgAppend)
        }
    }

    fn heartbeat(context: &'static [u8]) -> Message {
        Message { context: context.into(), ..message(MessageType::MsgHeartbeat) }
    }

    /// Returns a `ThriftySender` that has just sent log entry 1 to a follower. The follower is not
    /// needed for a quorum, so the sender will delay the next messages to it.
    fn busy(now: Instant) -> ThriftySender {
        let mut sender = ThriftySender::default();
        assert_eq!(sender.submit(now, append(1, 9), true).count(), 1, "first message is not held");
        sender
    }

    #[test]
    fn rounds_for_spare_member_are_merged() {
        let now = Instant::now();
        let mut sender = busy(now);
        for message in [append(2, 9), heartbeat(b"a"), append(3, 9), heartbeat(b"b")] {
            assert_eq!(sender.submit(now, message, true).count(), 0);
        }
        assert_eq!(sender.poll_timeout(), Some(now + SEND_INTERVAL));
        assert_eq!(sender.poll_due(now + SEND_INTERVAL / 2), []);
        let mut both = Message { commit: 2, ..append(2, 9) };
        both.entries.extend(append(3, 9).take_entries());
        assert_eq!(sender.poll_due(now + SEND_INTERVAL), [both, heartbeat(b"b")]);
        assert_eq!(sender.poll_timeout(), None);
    }

    #[test]
    fn unmergeable_or_urgent_message_flushes_held_ones() {
        let cases = [
            (message(MessageType::MsgReadIndexResp), true),
            (message(MessageType::MsgTimeoutNow), true),
            (append(2, 9), true),
            (append(3, APPEND_BYTES_MAX as usize), true),
            (Message { term: 2, ..append(3, 9) }, true),
            (heartbeat(b"it is needed now"), false),
        ];
        for (next, is_spare) in cases {
            let now = Instant::now();
            let mut sender = busy(now);
            assert_eq!(sender.submit(now, append(2, 9), true).count(), 0);
            let sent: Vec<_> = sender.submit(now, next.clone(), is_spare).collect();
            assert_eq!(sent, [append(2, 9), next]);
        }
    }

    #[test]
    fn timely_responder_replaces_slow_member_in_quorum() {
        use MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse};
        let mut sender = ThriftySender::default();
        let spare = |sender: &ThriftySender, kind| -> Vec<u64> {
            let is_spare =
                |to| sender.is_spare(&Message { to, ..message(kind) }, |it| it.len() >= 2);
            (2..=5).filter(|member| is_spare(*member)).collect()
        };
        let response = |from, kind| Message { from, ..message(kind) };
        sender.handle_timely_response(&response(2, MsgAppendResponse));
        assert_eq!(spare(&sender, MsgAppend), [0; 0], "no majority is known yet");
        sender.handle_timely_response(&response(3, MsgAppendResponse));
        assert_eq!(spare(&sender, MsgAppend), [4, 5]);
        sender.handle_timely_response(&response(5, MsgAppendResponse));
        assert_eq!(spare(&sender, MsgAppend), [2, 4]);

        sender.handle_timely_response(&response(2, MsgHeartbeatResponse));
        sender.handle_timely_response(&response(4, MsgHeartbeatResponse));
        assert_eq!(spare(&sender, MsgHeartbeat), [3, 5]);
        assert_eq!(spare(&sender, MsgAppend), [2, 4], "heartbeats must not affect append ranking");
    }
}
