//! Answers to try-once requests, so that a repeat is answered and not done again.

mod finder;

use bincode::{Decode, Encode};
use novacron_protocol::limits::REQUESTS_KEPT;
use novacron_protocol::{Digest, LogIndex, RequestId};

use self::finder::Finder;
use crate::command::RequestKey;
use crate::outcome::{Applied, Refusal, RefusalCode};
use crate::queue::Queue;

/// The newest [`REQUESTS_KEPT`] answers.
#[derive(Debug, Clone, Default)]
pub struct RequestLog {
    answers: Queue<(RequestId, Answer)>,
    /// How many came before these, since this was made or restored.
    forgotten: usize,
    finder: Finder,
}

/// The first answer to a request.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Answer {
    pub index: LogIndex,
    pub fingerprint: Digest,
    pub applied: Applied,
}

impl RequestLog {
    pub(crate) fn restore(answers: Vec<(RequestId, Answer)>) -> Self {
        let mut log = Self::default();
        answers.into_iter().for_each(|(id, answer)| log.push(id, answer));
        log
    }

    /// The first answer to `key`, or a refusal when the id came with another request.
    pub fn replay(&self, key: &RequestKey) -> Option<Applied> {
        let mut found = self.finder.candidates(key.id).filter_map(|number| {
            // It may be forgotten.
            self.answers.get(number.checked_sub(self.forgotten)?)
        });
        let (_, answer) = found.find(|(id, _)| *id == key.id)?;
        if answer.fingerprint == key.fingerprint {
            return Some(answer.applied.clone());
        }
        let message = "this idempotency key was used for another request";
        Some(Err(Refusal::new(RefusalCode::KeyReused, message)))
    }

    pub(crate) fn record(&mut self, index: LogIndex, key: &RequestKey, applied: &Applied) {
        self.push(key.id, Answer { index, fingerprint: key.fingerprint, applied: applied.clone() });
    }

    fn push(&mut self, id: RequestId, answer: Answer) {
        self.answers.push((id, answer));
        self.finder.push(id);
        if self.answers.len() > REQUESTS_KEPT {
            self.answers.pop();
            self.forgotten += 1;
            self.finder.forget_before(self.forgotten);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.answers.len()
    }

    /// Oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &(RequestId, Answer)> {
        self.answers.iter()
    }
}

impl PartialEq for RequestLog {
    fn eq(&self, other: &Self) -> bool {
        self.answers == other.answers
    }
}

impl Eq for RequestLog {}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::outcome::Outcome;

    fn key(number: usize) -> RequestKey {
        let id = RequestId::from_uuid(Uuid::from_u128(number as u128));
        RequestKey { id, fingerprint: Digest([0; 32]) }
    }

    fn record(log: &mut RequestLog, numbers: std::ops::Range<usize>) {
        numbers.for_each(|number| log.record(LogIndex(1), &key(number), &Ok(Outcome::Done)));
    }

    fn known(log: &RequestLog) -> Vec<usize> {
        (0..4 * REQUESTS_KEPT).filter(|number| log.replay(&key(*number)).is_some()).collect()
    }

    #[test]
    fn the_newest_are_known_and_no_others_also_after_a_restore() {
        let mut log = RequestLog::default();
        record(&mut log, 0..3 * REQUESTS_KEPT + 7);
        let newest = Vec::from_iter(2 * REQUESTS_KEPT + 7..3 * REQUESTS_KEPT + 7);
        assert!(known(&log) == newest);
        assert!(known(&RequestLog::restore(log.iter().cloned().collect())) == newest);
    }

    #[test]
    fn a_clone_knows_what_it_knew_and_what_it_was_told_itself() {
        let mut log = RequestLog::default();
        record(&mut log, 0..10);
        let (mut other, still) = (log.clone(), log.clone());
        record(&mut log, 10..2 * REQUESTS_KEPT);
        record(&mut other, 15..20);
        assert_eq!(known(&still), Vec::from_iter(0..10));
        assert_eq!(known(&other), Vec::from_iter((0..10).chain(15..20)));
        assert!(known(&log) == Vec::from_iter(REQUESTS_KEPT..2 * REQUESTS_KEPT));
    }
}
