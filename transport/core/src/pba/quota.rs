//! Tracks traffic against daily and monthly data transfer quotas.

use bincode::{Decode, Encode};
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::{Bitrate, ByteCount, Timestamp};

use super::caps::BandwidthCaps;

/// Format version of [`QuotaMeter::encode`].
const VERSION: u16 = 1;

/// Bytes transferred in the current local day and billing month. Persist it with
/// [`QuotaMeter::encode`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct QuotaMeter {
    day: PeriodUsage,
    month: PeriodUsage,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
struct PeriodUsage {
    start: Timestamp,
    used: ByteCount,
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
        let local = caps.local(at);
        self.day.add(local.day_start(), bytes);
        let (month, _) = local.month(caps.per_month().map_or(1, |month| month.first_day));
        self.month.add(month, bytes);
    }

    /// Returns the smaller of the remaining daily and monthly quotas, or `None` if neither is
    /// configured.
    pub fn allowance(&self, caps: &BandwidthCaps, at: Timestamp) -> Option<RemainingQuota> {
        let local = caps.local(at);
        let day = caps.per_day().map(|bytes| RemainingQuota {
            remaining: bytes.saturating_sub(self.day.used_since(local.day_start())),
            renewed_at: local.day_end(),
        });
        let month = caps.per_month().map(|month| {
            let (start, end) = local.month(month.first_day);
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

    /// Serializes the daily and monthly byte counts, with a checksum, for storage on disk.
    pub fn encode(&self) -> Vec<u8> {
        record::encode(VERSION, self).expect("encoding numbers cannot fail")
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`RecordError`] if the record is corrupt or has another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        record::decode(VERSION, bytes)
    }
}

impl PeriodUsage {
    fn add(&mut self, start: Timestamp, bytes: ByteCount) {
        // Reset the counter only when a later day or month starts. If the clock steps back, a reset
        // could let traffic exceed the quota and incur charges.
        if start > self.start {
            *self = Self { start, used: ByteCount::ZERO };
        }
        self.used += bytes;
    }

    fn used_since(&self, start: Timestamp) -> ByteCount {
        if start > self.start { ByteCount::ZERO } else { self.used }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::api::common::time::UtcTime;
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
    fn meter_round_trips_and_matches_snapshot() {
        let mut meter = QuotaMeter::default();
        meter.handle_transferred(&caps("1TB/month"), at("2026-11-30T01:00:00Z"), ByteCount(4_000));
        let bytes = meter.encode();
        assert_eq!(QuotaMeter::decode(&bytes), Ok(meter));
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        insta::assert_snapshot!(hex);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_and_times_never_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..64), ms in any::<u64>(), used in any::<u64>(),
        ) {
            let caps = caps("utc-11; 10GB/day; 15GB/month from 28");
            let mut meter = QuotaMeter::decode(&bytes).unwrap_or_default();
            meter.handle_transferred(&caps, Timestamp(ms), ByteCount(used));
            meter.rate_max(&caps, Timestamp(ms));
        }
    }
}
