//! Caches the result of each request under its idempotency key, so that a retried request is not
//! executed twice.

use imbl::OrdMap;
use novacron_protocol::limits::REQUESTS_RETAINED;
use novacron_protocol::{Digest, RequestId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::command::RequestKey;
use crate::outcome::{ApplyResult, Rejection, RejectionCode};
use crate::store::queue::Queue;

/// The results of the latest [`REQUESTS_RETAINED`] requests that had an idempotency key.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestLog {
    /// The id, content hash and result of each request, oldest first.
    responses: Queue<(RequestId, Digest, ApplyResult)>,
    /// Total number of cached results evicted from the front of `responses`.
    evicted: usize,
    /// Maps each request id to a sequence number, counted from 0 in insertion order. Subtract
    /// `evicted` from that number to get the request's index in `responses`. The ids are stored as
    /// `u128`, which compares faster than a UUID.
    positions: OrdMap<u128, usize>,
}

impl RequestLog {
    /// Returns the cached result of the earlier request with this idempotency key, if any. Returns
    /// an error result if the earlier request had different content.
    pub(crate) fn replay(&self, key: &RequestKey) -> Option<ApplyResult> {
        let position = self.positions.get(&key.id.as_uuid().as_u128())?;
        let (_, fingerprint, result) = self.responses.get(position - self.evicted)?;
        if *fingerprint == key.fingerprint {
            return Some(result.clone());
        }
        let message = "this idempotency key was used for another request";
        Some(Err(Rejection::new(RejectionCode::KeyReused, message)))
    }

    pub(crate) fn record(&mut self, key: &RequestKey, result: ApplyResult) {
        self.positions.insert(key.id.as_uuid().as_u128(), self.evicted + self.responses.len());
        self.responses.push((key.id, key.fingerprint, result));
        if self.responses.len() > REQUESTS_RETAINED
            && let Some((oldest, ..)) = self.responses.first()
        {
            self.positions.remove(&oldest.as_uuid().as_u128());
            self.responses.pop();
            self.evicted += 1;
        }
    }
}

impl PartialEq for RequestLog {
    fn eq(&self, other: &Self) -> bool {
        self.responses == other.responses
    }
}

impl Eq for RequestLog {}

impl Serialize for RequestLog {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.responses.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RequestLog {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut log = Self::default();
        for (id, fingerprint, result) in Vec::deserialize(deserializer)? {
            log.record(&RequestKey { id, fingerprint }, result);
        }
        Ok(log)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use novacron_protocol::encoding::tagged;
    use uuid::Uuid;

    use super::*;
    use crate::outcome::Outcome;

    fn key(number: usize) -> RequestKey {
        let id = RequestId::from_uuid(Uuid::from_u128(number as u128));
        RequestKey { id, fingerprint: Digest([number as u8; 32]) }
    }

    fn record(log: &mut RequestLog, numbers: Range<usize>) {
        numbers.for_each(|number| log.record(&key(number), Ok(Outcome::Done)));
    }

    fn cached(log: &RequestLog, numbers: Range<usize>) -> Vec<usize> {
        numbers.filter(|number| log.replay(&key(*number)) == Some(Ok(Outcome::Done))).collect()
    }

    #[test]
    fn only_the_latest_requests_are_retained_also_after_decoding() {
        let (mut log, end) = (RequestLog::default(), REQUESTS_RETAINED + 300);
        record(&mut log, 0..end);
        let decoded = tagged::decode(&tagged::encode(&log).unwrap(), usize::MAX).unwrap();
        for log in [log, decoded] {
            assert!(cached(&log, 0..end + 10).into_iter().eq(300..end));
        }
    }

    #[test]
    fn clones_are_independent() {
        let mut log = RequestLog::default();
        record(&mut log, 0..10);
        let (mut diverged, unchanged) = (log.clone(), log.clone());
        record(&mut log, 10..300);
        record(&mut diverged, 15..20);
        assert_eq!(cached(&unchanged, 0..400), Vec::from_iter(0..10));
        assert_eq!(cached(&diverged, 0..400), Vec::from_iter((0..10).chain(15..20)));
        assert_eq!(cached(&log, 0..400), Vec::from_iter(0..300));
    }
}
