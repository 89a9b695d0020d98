//! Answers to try-once requests, so that a repeat is answered and not done again.

mod finder;

use bincode::{Decode, Encode};
use novacron_protocol::limits::REQUESTS_RETAINED;
use novacron_protocol::{Digest, LogIndex, RequestId};

use self::finder::Finder;
use crate::command::RequestKey;
use crate::outcome::{ApplyResult, Rejection, RejectionCode};
use crate::store::queue::Queue;

/// The newest [`REQUESTS_RETAINED`] answers.
#[derive(Debug, Clone, Default)]
pub struct RequestLog {
    responses: Queue<(RequestId, CachedResponse)>,
    /// How many came before these, since this was made or restored.
    forgotten: usize,
    finder: Finder,
}

/// The first answer to a request.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct CachedResponse {
    pub index: LogIndex,
    pub fingerprint: Digest,
    pub applied: ApplyResult,
}

impl RequestLog {
    pub(crate) fn restore(responses: Vec<(RequestId, CachedResponse)>) -> Self {
        let mut log = Self::default();
        responses.into_iter().for_each(|(id, response)| log.push(id, response));
        log
    }

    /// The first answer to `key`, or a refusal when the id came with another request.
    pub fn replay(&self, key: &RequestKey) -> Option<ApplyResult> {
        let mut found = self.finder.candidates(key.id).filter_map(|number| {
            // It may be forgotten.
            self.responses.get(number.checked_sub(self.forgotten)?)
        });
        let (_, response) = found.find(|(id, _)| *id == key.id)?;
        if response.fingerprint == key.fingerprint {
            return Some(response.applied.clone());
        }
        let message = "this idempotency key was used for another request";
        Some(Err(Rejection::new(RejectionCode::KeyReused, message)))
    }

    pub(crate) fn record(&mut self, index: LogIndex, key: &RequestKey, applied: &ApplyResult) {
        self.push(
            key.id,
            CachedResponse { index, fingerprint: key.fingerprint, applied: applied.clone() },
        );
    }

    fn push(&mut self, id: RequestId, response: CachedResponse) {
        self.responses.push((id, response));
        self.finder.push(id);
        if self.responses.len() > REQUESTS_RETAINED {
            self.responses.pop();
            self.forgotten += 1;
            self.finder.forget_before(self.forgotten);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.responses.len()
    }

    /// Oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &(RequestId, CachedResponse)> {
        self.responses.iter()
    }
}

impl PartialEq for RequestLog {
    fn eq(&self, other: &Self) -> bool {
        self.responses == other.responses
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
        (0..4 * REQUESTS_RETAINED).filter(|number| log.replay(&key(*number)).is_some()).collect()
    }

    #[test]
    fn only_the_latest_requests_are_kept() {
        let mut log = RequestLog::default();
        record(&mut log, 0..3 * REQUESTS_RETAINED + 7);
        let newest = Vec::from_iter(2 * REQUESTS_RETAINED + 7..3 * REQUESTS_RETAINED + 7);
        assert!(known(&log) == newest);
        assert!(known(&RequestLog::restore(log.iter().cloned().collect())) == newest);
    }

    #[test]
    fn clones_are_independent() {
        let mut log = RequestLog::default();
        record(&mut log, 0..10);
        let (mut other, still) = (log.clone(), log.clone());
        record(&mut log, 10..2 * REQUESTS_RETAINED);
        record(&mut other, 15..20);
        assert_eq!(known(&still), Vec::from_iter(0..10));
        assert_eq!(known(&other), Vec::from_iter((0..10).chain(15..20)));
        assert!(known(&log) == Vec::from_iter(REQUESTS_RETAINED..2 * REQUESTS_RETAINED));
    }
}
