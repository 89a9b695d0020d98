//! Tracks traffic against daily and monthly data transfer quotas.

use bincode::{Decode, Encode};
use novacron_protocol::wire::site_link::PeriodUsage;
use novacron_protocol::{Bitrate, ByteCount, Timestamp};

use super::calendar::{LocalTime, UtcOffset};
use super::caps::BandwidthCaps;

/// Bytes transferred in the current local day and billing month.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct QuotaMeter {
    day: PeriodUsage,
    month: PeriodUsage,
}

/// Unused part of a daily or monthly data transfer quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemainingQuota {
    /// Bytes available until the quota resets at `renewed_at`.
    pub remaining: ByteCount,
    pub renewed_at: Timestamp,
}

impl QuotaMeter {
    /// Records `bytes` sent or received over the link.
    pub fn handle_transferred(&mut self, caps: &BandwidthCaps, at: Timestamp, bytes: ByteCount) {
        let local = caps.local(at).as_utc();
        self.day.record(local.day_start(), bytes);
        // While the quota is lifted, its month goes on.
        let last_day = || LocalTime::new(self.month.start, UtcOffset::UTC).day_of_month().min(28);
        let (month, _) =
            local.month(caps.per_month().map_or_else(last_day, |month| month.first_day));
        self.month.record(month, bytes);
    }

    /// Returns the smaller of the remaining daily and monthly quotas, or `None` if neither is
    /// configured.
    pub fn allowance(&self, caps: &BandwidthCaps, at: Timestamp) -> Option<RemainingQuota> {
        let local = caps.local(at);
        let day = caps.per_day().map(|bytes| RemainingQuota {
            remaining: bytes.saturating_sub(self.day.used_since(local.as_utc().day_start())),
            renewed_at: local.day_end(),
        });
        let month = caps.per_month().map(|month| {
            let (start, end) =
                (local.as_utc().month(month.first_day).0, local.month(month.first_day).1);
            let remaining = month.bytes.saturating_sub(self.month.used_since(start));
            RemainingQuota { remaining, renewed_at: end }
        });
        match (day, month) {
            (Some(day), Some(month)) => {
                Some(if day.remaining <= month.remaining { day } else { month })
            }
            (day, month) => day.or(month),
        }
    }

    /// Returns the rate limit at `at`: zero while a quota is exhausted, `None` if unlimited.
    pub fn rate_max(&self, caps: &BandwidthCaps, at: Timestamp) -> Option<Bitrate> {
        let is_used_up = |allowance: RemainingQuota| allowance.remaining == ByteCount::ZERO;
        match self.allowance(caps, at).is_some_and(is_used_up) {
            true => Some(Bitrate::ZERO),
            false => caps.cap_at(at),
        }
    }

    /// Returns the counts as `[day, month]`.
    pub(super) fn usage(&self) -> [PeriodUsage; 2] {
        [self.day, self.month]
    }

    /// Adopts each count that is higher, or for a later period.
    pub(super) fn raise_to(&mut self, [day, month]: [PeriodUsage; 2]) {
        (self.day, self.month) = (self.day.max(day), self.month.max(month));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::UtcTime;
    use proptest::prelude::*;

    fn at(text: &str) -> Timestamp {
        text.parse::<UtcTime>().unwrap().0
    }

    fn caps(text: &str) -> BandwidthCaps {
        text.parse().unwrap()
    }

    #[test]
    fn daily_quota_resets_at_local_midnight() {
        let caps = caps("utc+02:00; 10GB/day");
        let mut meter = QuotaMeter::default();
        let evening = at("2026-11-30T21:00:00Z");
        meter.handle_transferred(&caps, evening, ByteCount(7_000_000_000));
        let remaining = |meter: &QuotaMeter, at| meter.allowance(&caps, at).unwrap().remaining;
        assert_eq!(remaining(&meter, evening), ByteCount(3_000_000_000));
        assert_eq!(remaining(&meter, at("2026-11-30T21:59:59Z")), ByteCount(3_000_000_000));
        assert_eq!(remaining(&meter, at("2026-11-30T22:00:00Z")), ByteCount(10_000_000_000));
        meter.handle_transferred(&caps, evening, ByteCount(u64::MAX));
        assert_eq!(remaining(&meter, evening), ByteCount::ZERO);
    }

    #[test]
    fn smaller_remaining_quota_applies() {
        let caps = caps("10GB/day; 15GB/month from 20");
        let mut meter = QuotaMeter::default();
        meter.handle_transferred(&caps, at("2026-11-25T12:00:00Z"), ByteCount(9_000_000_000));
        let next_day = at("2026-11-26T00:00:00Z");
        let allowance = meter.allowance(&caps, next_day).unwrap();
        assert_eq!(allowance.remaining, ByteCount(6_000_000_000));
        assert_eq!(allowance.renewed_at, at("2026-12-20T00:00:00Z"));
        assert_eq!(meter.allowance(&self::tests::tests::caps("1Mbit/s"), next_day), None);
    }

    #[test]
    fn exhausted_quota_blocks_link_until_reset() {
        let caps = caps("10GB/day; 8Mbit/s");
        let mut meter = QuotaMeter::default();
        let noon = at("2026-11-30T12:00:00Z");
        assert_eq!(meter.rate_max(&caps, noon), Some(Bitrate::mbit(8)));
        meter.handle_transferred(&caps, noon, ByteCount(10_000_000_000));
        assert_eq!(meter.rate_max(&caps, noon), Some(Bitrate::ZERO));
        assert_eq!(meter.rate_max(&caps, at("2026-12-01T00:00:00Z")), Some(Bitrate::mbit(8)));
    }

    #[test]
    fn clock_step_back_does_not_refund_quota() {
        let caps = caps("10GB/day");
        let mut meter = QuotaMeter::default();
        meter.handle_transferred(&caps, at("2026-11-30T01:00:00Z"), ByteCount(4_000_000_000));
        let yesterday = at("2026-11-29T23:00:00Z");
        meter.handle_transferred(&caps, yesterday, ByteCount(1_000_000_000));
        assert_eq!(meter.allowance(&caps, yesterday).unwrap().remaining, ByteCount(5_000_000_000));
    }

    #[test]
    fn end_of_daylight_saving_time_does_not_refund_quota() {
        let (summer, winter) = (caps("utc+02:00; 10GB/month"), caps("utc+01:00; 10GB/month"));
        let (mut meter, now) = (QuotaMeter::default(), at("2026-10-25T01:00:00Z"));
        meter.handle_transferred(&summer, now, ByteCount(4_000_000_000));
        meter.handle_transferred(&winter, now, ByteCount(1_000_000_000));
        assert_eq!(meter.allowance(&winter, now).unwrap().remaining, ByteCount(5_000_000_000));
    }

    #[test]
    fn quota_renews_after_a_clock_that_was_ahead_is_corrected() {
        let (caps, mut meter) = (caps("10GB/day"), QuotaMeter::default());
        meter.handle_transferred(&caps, at("2031-01-01T12:00:00Z"), ByteCount(1));
        meter.handle_transferred(&caps, at("2026-11-30T12:00:00Z"), ByteCount(10_000_000_000));
        assert_eq!(meter.rate_max(&caps, at("2026-12-01T00:00:00Z")), None);
    }

    #[test]
    fn month_goes_on_while_the_quota_is_lifted() {
        let (caps, mut meter) = (caps("10GB/month from 15"), QuotaMeter::default());
        let now = at("2027-01-04T12:00:00Z");
        meter.handle_transferred(&caps, now, ByteCount(4_000_000_000));
        meter.handle_transferred(&BandwidthCaps::default(), now, ByteCount(1_000_000_000));
        assert_eq!(meter.allowance(&caps, now).unwrap().remaining, ByteCount(5_000_000_000));
    }

    proptest! {
        #[test]
        fn arbitrary_counts_and_times_never_panic(ms in any::<u64>(), used in any::<u64>()) {
            let caps = caps("utc-11; 10GB/day; 15GB/month from 28");
            let mut meter = QuotaMeter::default();
            meter.handle_transferred(&caps, Timestamp(ms), ByteCount(used));
            meter.rate_max(&caps, Timestamp(ms));
        }
    }
}
