//! Who has to hear of a round at once: a majority (*thriftiness* in Moraru, Andersen and Kaminsky, "There is more consensus
//! in egalitarian parliaments", 2013; decision 30).
//!
//! While rounds follow each other closely, members that the majority does not need get several of them in one message, for
//! one sync and one answer. A round after a pause goes to all. To Raft that is a network which takes its time, so safety
//! does not rest on anything here.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

use super::APPEND_BYTES_MAX;

/// Between two messages to a spare member: what it is behind at most, and what one round takes longer when a member
/// that is needed stalls.
const PAUSE: Duration = Duration::from_millis(5);

/// What a leader keeps back.
#[derive(Debug, Default)]
pub(super) struct Thrift {
    /// Members whose answers came in time to count, the latest first: to entries, and to heartbeats. These are answered
    /// also by a member whose disk hangs.
    quickest_writers: Vec<u64>,
    quickest_hearers: Vec<u64>,
    pauses: BTreeMap<u64, Pause>,
}

/// What waits for a member that has just been sent something.
#[derive(Debug)]
struct Pause {
    until: Instant,
    append: Option<Message>,
    heartbeat: Option<Message>,
}

impl Thrift {
    /// `answer` has come before its round was over.
    pub(super) fn handle_in_time(&mut self, answer: &Message) {
        let quickest = match answer.get_msg_type() {
            MessageType::MsgAppendResponse => &mut self.quickest_writers,
            _ => &mut self.quickest_hearers,
        };
        quickest.retain(|other| *other != answer.from);
        quickest.insert(0, answer.from);
    }

    /// Whether those are enough for the leader who were quicker than the receiver of `message`, in answering such a one.
    pub(super) fn is_spare(
        &self,
        message: &Message,
        are_enough: impl FnOnce(&[u64]) -> bool,
    ) -> bool {
        let quickest = match message.get_msg_type() {
            MessageType::MsgAppend => &self.quickest_writers,
            MessageType::MsgHeartbeat => &self.quickest_hearers,
            _ => return false,
        };
        let place = quickest.iter().position(|other| *other == message.to);
        are_enough(&quickest[..place.unwrap_or(quickest.len())])
    }

    /// Gives what leaves now, in order: nothing when `message` waits.
    pub(super) fn pass(
        &mut self,
        now: Instant,
        message: Message,
        is_spare: bool,
    ) -> impl Iterator<Item = Message> + use<> {
        let pause = self.pauses.entry(message.to).or_insert_with(|| Pause::until(now));
        let unkept = pause.keep(message);
        let waits = is_spare && unkept.is_none() && now < pause.until;
        (!waits).then(|| pause.end(now)).into_iter().flatten().chain(unkept)
    }

    /// Gives what has waited for long enough.
    pub(super) fn poll_due(&mut self, now: Instant) -> Vec<Message> {
        let due = self.pauses.values_mut().filter(|pause| pause.keeps() && pause.until <= now);
        due.flat_map(|pause| pause.end(now)).collect()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.pauses.values().filter(|pause| pause.keeps()).map(|pause| pause.until).min()
    }
}

impl Pause {
    fn until(until: Instant) -> Self {
        Self { until, append: None, heartbeat: None }
    }

    fn keeps(&self) -> bool {
        self.append.is_some() || self.heartbeat.is_some()
    }

    /// Makes one message of this and the one before it. Gives it back where that cannot be done.
    fn keep(&mut self, mut message: Message) -> Option<Message> {
        match (message.get_msg_type(), &mut self.append) {
            // Its answer is one to all earlier ones.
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

    /// Gives what it kept, and begins the next.
    fn end(&mut self, now: Instant) -> impl Iterator<Item = Message> + use<> {
        let Self { append, heartbeat, .. } = std::mem::replace(self, Self::until(now + PAUSE));
        append.into_iter().chain(heartbeat)
    }
}

/// Whether the entries of `next` come right after those of `before`, and all fit one message.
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

    /// Of one entry, after all before it are committed.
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

    /// Just after the first entry has left for a spare member.
    fn busy(now: Instant) -> Thrift {
        let mut thrift = Thrift::default();
        assert_eq!(thrift.pass(now, append(1, 9), true).count(), 1, "after a rest nothing waits");
        thrift
    }

    #[test]
    fn a_spare_member_gets_the_rounds_of_a_pause_at_once() {
        let now = Instant::now();
        let mut thrift = busy(now);
        for message in [append(2, 9), heartbeat(b"a"), append(3, 9), heartbeat(b"b")] {
            assert_eq!(thrift.pass(now, message, true).count(), 0);
        }
        assert_eq!(thrift.poll_timeout(), Some(now + PAUSE));
        assert_eq!(thrift.poll_due(now + PAUSE / 2), []);
        let mut both = Message { commit: 2, ..append(2, 9) };
        both.entries.extend(append(3, 9).take_entries());
        assert_eq!(thrift.poll_due(now + PAUSE), [both, heartbeat(b"b")]);
        assert_eq!(thrift.poll_timeout(), None);
    }

    #[test]
    fn what_cannot_wait_takes_along_what_did() {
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
            let mut thrift = busy(now);
            assert_eq!(thrift.pass(now, append(2, 9), true).count(), 0);
            let sent: Vec<_> = thrift.pass(now, next.clone(), is_spare).collect();
            assert_eq!(sent, [append(2, 9), next]);
        }
    }

    #[test]
    fn who_answers_in_time_takes_the_place_of_who_did_not() {
        use MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse};
        let mut thrift = Thrift::default();
        let spare = |thrift: &Thrift, kind| -> Vec<u64> {
            let is_spare =
                |to| thrift.is_spare(&Message { to, ..message(kind) }, |it| it.len() >= 2);
            (2..=5).filter(|member| is_spare(*member)).collect()
        };
        let answer = |from, kind| Message { from, ..message(kind) };
        thrift.handle_in_time(&answer(2, MsgAppendResponse));
        assert_eq!(spare(&thrift, MsgAppend), [0; 0], "no majority is known yet");
        thrift.handle_in_time(&answer(3, MsgAppendResponse));
        assert_eq!(spare(&thrift, MsgAppend), [4, 5]);
        thrift.handle_in_time(&answer(5, MsgAppendResponse));
        assert_eq!(spare(&thrift, MsgAppend), [2, 4]);

        thrift.handle_in_time(&answer(2, MsgHeartbeatResponse));
        thrift.handle_in_time(&answer(4, MsgHeartbeatResponse));
        assert_eq!(spare(&thrift, MsgHeartbeat), [3, 5]);
        assert_eq!(spare(&thrift, MsgAppend), [2, 4], "that says nothing of their disks");
    }
}
