//! Chooses which rows of a source to export next.
//!
//! After an outage an agent sends fresh rows before its backlog, but by default Prometheus 3.5
//! refuses a sample older than the newest of its series. Export therefore waits at a gap.

use std::time::Duration;

use novacron_protocol::Timestamp;
use novacron_protocol::wire::telemetry::{Coverage, TimeSpan};

/// Time without back-fill after which export continues past a gap.
const GAP_TIMEOUT: Duration = Duration::from_secs(600);
/// The same timeout before a source's oldest known row, which is usually its first.
const NEW_SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks the back-fill of one source's gaps.
#[derive(Debug, Default)]
pub(super) struct ExportOrder {
    /// All gaps before this time share one timeout, so that many gaps do not add up to a long lag.
    watched_through: Timestamp,
    /// Stored time up to `watched_through`. Back-fill increases it.
    stored_ms: u64,
    /// Monotonic time at which the wait began or `stored_ms` last increased.
    progress_at: Duration,
}

/// What remains to be exported of one source.
#[derive(Debug)]
pub(super) struct ExportBacklog {
    /// The start of the oldest unsent span.
    pub(super) oldest: Timestamp,
    /// The span to send now, or `None` while waiting for back-fill.
    pub(super) next: Option<TimeSpan>,
}

impl ExportOrder {
    /// Returns the backlog after `start`, or `None` if there is none. `now` is monotonic.
    pub(super) fn backlog(
        &mut self,
        stored: &Coverage,
        sent: &Coverage,
        start: Timestamp,
        now: Duration,
    ) -> Option<ExportBacklog> {
        let mut done = sent.clone();
        done.insert(TimeSpan { after: Timestamp(0), through: start });
        let position = done.spans().last().map_or(start, |span| span.through);
        let unsent = stored.minus(&done);
        let oldest = *unsent.spans().first()?;
        let ahead = unsent.spans().iter().copied().find(|span| span.after >= position);
        let ahead = ahead.filter(|span| {
            let is_new = sent.spans().is_empty() && stored.spans().first() == Some(span);
            let timeout = if is_new { NEW_SOURCE_TIMEOUT } else { GAP_TIMEOUT };
            span.after == position || self.stalled_for(stored, *span, now) >= timeout
        });
        // Rows that arrived after their gap timed out go last, as the receiver may refuse them.
        let late = (oldest.after < position).then_some(oldest);
        Some(ExportBacklog { oldest: oldest.after, next: ahead.or(late) })
    }

    /// Returns for how long the gap before `next` has waited without any back-fill arriving.
    fn stalled_for(&mut self, stored: &Coverage, next: TimeSpan, now: Duration) -> Duration {
        if next.after >= self.watched_through {
            self.watched_through = stored.spans().last().unwrap_or(&next).through;
            self.progress_at = now;
        }
        let length =
            |it: &TimeSpan| it.through.min(self.watched_through).0.saturating_sub(it.after.0);
        let stored_ms: u64 = stored.spans().iter().map(length).sum();
        if stored_ms > self.stored_ms {
            self.progress_at = now;
        }
        self.stored_ms = stored_ms;
        now.saturating_sub(self.progress_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Span = (u64, u64);

    /// Returns the next span for a receiver that was added at time 10.
    fn next(order: &mut ExportOrder, stored: &[Span], sent: &[Span], now_s: u64) -> Option<Span> {
        let [stored, sent] = [stored, sent].map(|spans| {
            let mut coverage = Coverage::default();
            for &(after, through) in spans {
                coverage.insert(TimeSpan { after: Timestamp(after), through: Timestamp(through) });
            }
            coverage
        });
        let span = order.backlog(&stored, &sent, Timestamp(10), Duration::from_secs(now_s))?.next?;
        Some((span.after.0, span.through.0))
    }

    #[test]
    fn export_starts_when_the_receiver_was_added() {
        let order = &mut ExportOrder::default();
        assert_eq!(next(order, &[(1, 20)], &[], 0), Some((10, 20)));
        assert_eq!(next(order, &[(1, 20)], &[(10, 20)], 0), None);
    }

    #[test]
    fn export_waits_while_a_gap_shrinks() {
        let (order, sent) = (&mut ExportOrder::default(), &[(10, 20)]);
        assert_eq!(next(order, &[(1, 20), (80, 90)], sent, 1000), None);
        assert_eq!(next(order, &[(1, 20), (50, 91)], sent, 1500), None);
        assert_eq!(next(order, &[(1, 20), (50, 92)], sent, 2000), None);
        assert_eq!(next(order, &[(1, 93)], sent, 2001), Some((20, 93)));
    }

    #[test]
    fn stalled_gaps_time_out_together_and_late_rows_go_last() {
        let order = &mut ExportOrder::default();
        assert_eq!(next(order, &[(1, 10), (30, 40), (50, 60)], &[], 0), None);
        let stored = &[(1, 10), (30, 40), (50, 70), (80, 90)];
        assert_eq!(next(order, stored, &[], 599), None);
        assert_eq!(next(order, stored, &[], 600), Some((30, 40)));
        assert_eq!(next(order, stored, &[(30, 40)], 600), Some((50, 70)));
        let sent = &[(30, 40), (50, 70)];
        assert_eq!(next(order, stored, sent, 600), None, "a newer gap has its own timeout");
        assert_eq!(next(order, &[(1, 90)], sent, 601), Some((70, 90)));
        assert_eq!(next(order, &[(1, 90)], &[(30, 40), (50, 90)], 601), Some((10, 30)));
    }

    #[test]
    fn new_source_waits_only_briefly() {
        let order = &mut ExportOrder::default();
        assert_eq!(next(order, &[(50, 60)], &[], 100), None);
        assert_eq!(next(order, &[(50, 70)], &[], 110), Some((50, 70)));
    }
}
