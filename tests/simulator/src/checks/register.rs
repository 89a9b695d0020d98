//! Linearizability checker (Herlihy and Wing, 1990).
//!
//! Each user name is an independent register that is either free or owned. The checker walks
//! invocations and responses in time order and tracks every possible state (just-in-time
//! linearization; Lowe, 2017). Few requests overlap, so there are few states.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::UserId;

use super::{Invariant, Violation};

/// A request to create, delete or look up an API user. The linearizability checker models each user
/// name as a register that holds a user id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegisterOp {
    /// Creates a user with the given id. Rejected if the user name is already taken.
    Take(UserId),
    /// Deletes the user with the given id, which frees its name. Rejected if that user does not
    /// have the name.
    Free(UserId),
    Read,
}

/// The result that a client received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegisterResult {
    Done,
    /// The request was rejected. Creating a user (`Take`) fails if the name is in use. Deleting a
    /// user (`Free`) fails if that user does not have the name.
    Rejected,
    Seen(Option<UserId>),
}

/// The timing and result of one client request, including its retries, for the linearizability
/// checker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestRecord {
    pub client: usize,
    pub started: Duration,
    pub op: RegisterOp,
    /// Time and result of the response. `None` if the client gave up, in which case the request may
    /// still take effect at any later time.
    pub end: Option<(Duration, RegisterResult)>,
}

/// Client requests for the linearizability check, grouped by the user name that they access.
#[derive(Debug, Default)]
pub struct History {
    names: BTreeMap<String, Vec<RequestRecord>>,
}

impl History {
    pub fn add(&mut self, name: &str, record: RequestRecord) {
        // Skip unanswered reads: they have no effect and no result, so they cannot violate
        // linearizability.
        if record.op != RegisterOp::Read || record.end.is_some() {
            self.names.entry(name.to_owned()).or_default().push(record);
        }
    }

    pub fn requests(&self) -> usize {
        self.names.values().map(Vec::len).sum()
    }

    /// Checks that the requests to create, delete and look up users are linearizable. Each user
    /// name is checked separately.
    ///
    /// # Errors
    /// If no sequential order of the requests explains their responses.
    pub fn check(&self) -> Result<(), Violation> {
        self.names.iter().try_for_each(|(name, records)| check(name, records))
    }
}

/// A candidate state of one user name in the linearizability search, as (user that has the name,
/// in-flight requests assumed to have taken effect).
type Linearization = (Option<UserId>, BTreeSet<usize>);

fn check(name: &str, records: &[RequestRecord]) -> Result<(), Violation> {
    let mut timeline: Vec<(Duration, bool, usize)> = Vec::new();
    for (number, record) in records.iter().enumerate() {
        // At equal times, request starts sort before responses, so a request that starts just as
        // another ends counts as concurrent with it.
        timeline.push((record.started, false, number));
        timeline.extend(record.end.map(|(at, _)| (at, true, number)));
    }
    timeline.sort_unstable();
    let mut open = BTreeSet::new();
    let mut candidates: BTreeSet<Linearization> = BTreeSet::from([(None, BTreeSet::new())]);
    for (at, is_end, number) in timeline {
        if !is_end {
            open.insert(number);
            continue;
        }
        candidates = done_by_now(candidates, records, &open, number);
        open.remove(&number);
        if candidates.is_empty() {
            let record = &records[number];
            let observed = format_history(records, record.started, at);
            let detail = format!("the history of {name} is not linearizable:\n{observed}");
            return Err(Invariant::Linearizable.violated(detail));
        }
    }
    Ok(())
}

/// Advances the linearizability search when request `ended` gets its response, and returns the
/// states that remain possible.
///
/// Request `ended` must have taken effect by now. Any of the in-flight requests in `open` may have
/// taken effect before it, so the search tries every valid order.
fn done_by_now(
    candidates: BTreeSet<Linearization>,
    records: &[RequestRecord],
    open: &BTreeSet<usize>,
    ended: usize,
) -> BTreeSet<Linearization> {
    let mut known = candidates.clone();
    let mut todo: Vec<Linearization> = candidates.into_iter().collect();
    let mut after = BTreeSet::new();
    while let Some((owner, mut done)) = todo.pop() {
        if done.contains(&ended) {
            done.remove(&ended);
            after.insert((owner, done));
            continue;
        }
        for number in open.iter().filter(|number| !done.contains(number)) {
            let Some(next) = effect(owner, &records[*number]) else { continue };
            let mut done = done.clone();
            done.insert(*number);
            if known.insert((next, done.clone())) {
                todo.push((next, done));
            }
        }
    }
    after
}

/// Replays the request `record` on the linearizability checker's model of one user name. `owner` is
/// the user that has the name before the request.
///
/// Returns the owner after the request. Returns `None` if the model's response differs from the one
/// that the client received.
fn effect(owner: Option<UserId>, record: &RequestRecord) -> Option<Option<UserId>> {
    let (next, result) = match record.op {
        RegisterOp::Take(user) if owner.is_none() => (Some(user), RegisterResult::Done),
        RegisterOp::Free(user) if owner == Some(user) => (None, RegisterResult::Done),
        RegisterOp::Take(_) | RegisterOp::Free(_) => (owner, RegisterResult::Rejected),
        RegisterOp::Read => (owner, RegisterResult::Seen(owner)),
    };
    record.end.is_none_or(|(_, observed)| observed == result).then_some(next)
}

/// Formats the requests that were in flight between the times `from - 5 s` and `until`, one per
/// line.
fn format_history(records: &[RequestRecord], from: Duration, until: Duration) -> String {
    let from = from.saturating_sub(Duration::from_secs(5));
    let near = |record: &&RequestRecord| {
        record.started <= until && record.end.is_none_or(|(at, _)| at >= from)
    };
    let line = |record: &RequestRecord| {
        let started = record.started.as_secs_f64();
        let end = match record.end {
            Some((at, result)) => format!("{:.6}: {result:?}", at.as_secs_f64()),
            None => "no answer".to_owned(),
        };
        format!("    client {} {:?}, {started:.6} to {end}", record.client + 1, record.op)
    };
    records.iter().filter(near).map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    fn user(n: u128) -> UserId {
        UserId::from_uuid(Uuid::from_u128(n))
    }

    fn history(
        records: &[(u64, Option<u64>, RegisterOp, RegisterResult)],
    ) -> Result<(), Violation> {
        let mut history = History::default();
        for (client, (started, ended, op, result)) in records.iter().enumerate() {
            let end = ended.map(|at| (Duration::from_secs(at), *result));
            let started = Duration::from_secs(*started);
            history.add("name", RequestRecord { client, started, op: *op, end });
        }
        history.check()
    }

    #[test]
    fn concurrent_requests_may_take_effect_in_any_order() {
        let (one, two) = (user(1), user(2));
        let overlapping = [
            (0, Some(10), RegisterOp::Take(one), RegisterResult::Rejected),
            (1, Some(9), RegisterOp::Take(two), RegisterResult::Done),
            (2, Some(3), RegisterOp::Read, RegisterResult::Seen(None)),
            (4, Some(5), RegisterOp::Read, RegisterResult::Seen(Some(two))),
        ];
        assert_eq!(history(&overlapping), Ok(()));
    }

    #[test]
    fn stale_read_is_detected() {
        let stale = [
            (0, Some(1), RegisterOp::Take(user(1)), RegisterResult::Done),
            (2, Some(3), RegisterOp::Read, RegisterResult::Seen(None)),
        ];
        assert_eq!(history(&stale).unwrap_err().invariant, Invariant::Linearizable);
    }

    #[test]
    fn a_request_without_an_answer_may_take_effect_late_or_never_but_not_twice() {
        let (one, read) = (user(1), RegisterOp::Read);
        let late = [
            (0, None, RegisterOp::Take(one), RegisterResult::Done),
            (5, Some(6), read, RegisterResult::Seen(None)),
            (7, Some(8), read, RegisterResult::Seen(Some(one))),
        ];
        assert_eq!(history(&late), Ok(()));
        let twice = [
            (0, None, RegisterOp::Take(one), RegisterResult::Done),
            (1, Some(2), read, RegisterResult::Seen(Some(one))),
            (3, Some(4), RegisterOp::Free(one), RegisterResult::Done),
            (5, Some(6), read, RegisterResult::Seen(Some(one))),
        ];
        assert!(history(&twice).is_err());
    }
}
