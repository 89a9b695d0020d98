//! The time spans for which a node holds a source's rows.

use std::ops::Range;

use bincode::de::Decoder;
use bincode::error::DecodeError;
use bincode::{Decode, Encode};

use crate::Timestamp;

const SPANS_MAX: usize = 1_024;
const PAUSE_MAX_MS: u64 = 3_600_000;

/// The resolution of stored history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum Tier {
    Raw,
    /// One row of statistics at the end of each hour.
    Hourly,
}

/// The interval `(after, through]`. It is empty unless `after < through`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct TimeSpan {
    pub after: Timestamp,
    pub through: Timestamp,
}

impl TimeSpan {
    pub const ALL: Self = Self { after: Timestamp::ZERO, through: Timestamp(u64::MAX) };

    /// Returns the span of a row at `through` that follows a row at `previous`. A pause of over an
    /// hour stays uncovered: if it was a clock jump, rows for that time are still to come.
    pub fn of_row(previous: Option<Timestamp>, through: Timestamp, interval_ms: u64) -> Self {
        let start = Timestamp(through.0.saturating_sub(interval_ms));
        let recent = previous.filter(|at| start.0.saturating_sub(at.0) <= PAUSE_MAX_MS);
        Self { after: recent.unwrap_or(start), through }
    }

    pub fn is_empty(self) -> bool {
        self.after >= self.through
    }

    pub fn contains(self, at: Timestamp) -> bool {
        self.after < at && at <= self.through
    }

    pub fn overlaps(self, other: Self) -> bool {
        !self.intersection(other).is_empty()
    }

    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        Self { after: self.after.max(other.after), through: self.through.min(other.through) }
    }

    /// Returns the positions of the ascending `times` that lie in this span.
    pub fn positions(self, times: &[Timestamp]) -> Range<usize> {
        let end = times.partition_point(|at| *at <= self.through);
        times[..end].partition_point(|at| *at <= self.after)..end
    }
}

/// A set of times, kept as ascending spans that do not touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode)]
pub struct Coverage(Vec<TimeSpan>);

impl Coverage {
    /// Adds `span`. Above 1,024 spans, the oldest holes count as covered.
    pub fn insert(&mut self, span: TimeSpan) {
        self.merge(span);
        self.close_oldest_holes();
    }

    /// Adds all of `other`, with the same limit as [`Self::insert`].
    pub fn union(&mut self, other: &Self) {
        for span in &other.0 {
            self.merge(*span);
        }
        self.close_oldest_holes();
    }

    /// Returns exactly the times that are in this set and not in `other`.
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        let mut rest = Self::default();
        for &TimeSpan { mut after, through } in &self.0 {
            let first = other.0.partition_point(|cut| cut.through <= after);
            for cut in other.0[first..].iter().take_while(|cut| cut.after < through) {
                rest.merge(TimeSpan { after, through: cut.after });
                after = cut.through;
            }
            rest.merge(TimeSpan { after, through });
        }
        rest
    }

    pub fn contains(&self, at: Timestamp) -> bool {
        let index = self.0.partition_point(|span| span.through < at);
        self.0.get(index).is_some_and(|span| span.contains(at))
    }

    pub fn spans(&self) -> &[TimeSpan] {
        &self.0
    }

    fn merge(&mut self, mut span: TimeSpan) {
        if span.is_empty() {
            return;
        }
        let start = self.0.partition_point(|known| known.through < span.after);
        let end = self.0.partition_point(|known| known.after <= span.through);
        for known in self.0.drain(start..end) {
            span.after = span.after.min(known.after);
            span.through = span.through.max(known.through);
        }
        self.0.insert(start, span);
    }

    fn close_oldest_holes(&mut self) {
        if self.0.len() > SPANS_MAX {
            let excess = self.0.len() - SPANS_MAX;
            self.0[excess].after = self.0[0].after;
            self.0.drain(..excess);
        }
    }
}

impl From<TimeSpan> for Coverage {
    fn from(span: TimeSpan) -> Self {
        Self(if span.is_empty() { Vec::new() } else { vec![span] })
    }
}

impl<Context> Decode<Context> for Coverage {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let spans: Vec<TimeSpan> = Decode::decode(decoder)?;
        // The difference of two full sets can have the spans of both.
        let valid = spans.len() <= 2 * SPANS_MAX
            && spans.iter().all(|span| !span.is_empty())
            && spans.is_sorted_by(|a, b| a.through < b.after);
        valid
            .then_some(Self(spans))
            .ok_or(DecodeError::Other("time spans are too many, empty or out of order"))
    }
}
bincode::impl_borrow_decode!(Coverage);

#[cfg(test)]
mod tests {
    use super::*;

    fn instant(at: u64) -> TimeSpan {
        TimeSpan { after: Timestamp(at), through: Timestamp(at + 1) }
    }

    fn from_bits(bits: u64) -> Coverage {
        let mut coverage = Coverage::default();
        for bit in [3_u64, 0, 5, 1, 4, 2].into_iter().filter(|bit| bits & (1_u64 << bit) != 0) {
            coverage.insert(instant(bit));
        }
        coverage
    }

    #[test]
    fn coverage_behaves_like_a_bit_set() {
        for a in 0..64 {
            assert_eq!(from_bits(a).contains(Timestamp(3)), a & 4 != 0);
            for b in 0..64 {
                let mut set = from_bits(a);
                assert_eq!(set.minus(&from_bits(b)), from_bits(a & !b));
                set.union(&from_bits(b));
                assert_eq!(set, from_bits(a | b));
            }
        }
    }

    #[test]
    fn oldest_hole_closes_at_the_limit() {
        let mut coverage = Coverage::default();
        for index in 0..=SPANS_MAX as u64 {
            coverage.insert(instant(2 * index));
        }
        assert_eq!(coverage.spans().len(), SPANS_MAX);
        assert_eq!(coverage.spans()[0], TimeSpan { after: Timestamp(0), through: Timestamp(3) });
    }
}
