//! Estimates transfer duration from predicted bandwidth and scheduled rate caps.

use std::time::Duration;

use novacron_protocol::{Bitrate, ByteCount, Millis, Timestamp};

use super::caps::BandwidthCaps;
use super::prediction::{Prediction, TypicalBandwidth};

/// Estimated duration of a transfer, with `early <= likely <= late`. `None` means longer than
/// [`TRANSFER_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferTime {
    /// Optimistic duration (10th percentile).
    pub early: Option<Duration>,
    pub likely: Option<Duration>,
    /// Pessimistic duration (90th percentile).
    pub late: Option<Duration>,
}

/// Longest transfer duration that is estimated.
pub const TRANSFER_MAX: Duration = Duration::from_secs(31 * 24 * 3600);

/// Time after which the typical bandwidth replaces the prediction. Long estimates are conservative,
/// because per-second intervals are wider than those of a long-term mean.
const PREDICTION_VALIDITY: Duration = Duration::from_secs(60);

impl TransferTime {
    /// Estimates the time to send `bytes` starting at `at`. The rate follows `prediction` for a
    /// minute and then `typical`, if given, and is always limited by `caps`.
    pub fn new(
        bytes: ByteCount,
        at: Timestamp,
        prediction: &Prediction,
        typical: Option<&TypicalBandwidth>,
        caps: &BandwidthCaps,
    ) -> Self {
        let time = |now: Bitrate, later: Option<Bitrate>| {
            time_to_send(bytes, at, now, later.unwrap_or(now), caps)
        };
        Self {
            early: time(prediction.high, typical.map(|typical| typical.high)),
            likely: time(prediction.bandwidth, typical.map(|typical| typical.median)),
            late: time(prediction.low, typical.map(|typical| typical.low)),
        }
    }
}

fn time_to_send(
    mut bytes: ByteCount,
    start: Timestamp,
    now: Bitrate,
    later: Bitrate,
    caps: &BandwidthCaps,
) -> Option<Duration> {
    let mut at = start;
    loop {
        let elapsed = Duration::from(at - start);
        let (rate, phase_end) = match elapsed < PREDICTION_VALIDITY {
            true => (now, Some(start + Millis::from(PREDICTION_VALIDITY))),
            false => (later, None),
        };
        let rate = caps.cap_at(at).map_or(rate, |cap| cap.min(rate));
        let span = [phase_end, caps.next_change(at)].into_iter().flatten().min();
        let needed = bytes / rate;
        let step = match span {
            Some(end) => Duration::from(end - at),
            None => Duration::MAX,
        };
        if needed <= step {
            return elapsed.checked_add(needed).filter(|time| *time <= TRANSFER_MAX);
        }
        if elapsed > TRANSFER_MAX {
            return None;
        }
        bytes = bytes.saturating_sub(rate * step);
        at = span?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pba::PredictionBasis;
    use novacron_protocol::api::common::time::UtcTime;
    use proptest::prelude::*;

    fn at(text: &str) -> Timestamp {
        text.parse::<UtcTime>().unwrap().0
    }

    fn prediction(low: u64, bandwidth: u64, high: u64) -> Prediction {
        let [low, bandwidth, high] = [low, bandwidth, high].map(Bitrate::mbit);
        Prediction { bandwidth, low, high, reason: PredictionBasis::Typical }
    }

    fn seconds(seconds: u64) -> Option<Duration> {
        Some(Duration::from_secs(seconds))
    }

    #[test]
    fn duration_follows_prediction_interval() {
        let bytes = ByteCount(800_000_000);
        let at = at("2026-11-30T12:00:00Z");
        let time =
            TransferTime::new(bytes, at, &prediction(64, 80, 128), None, &BandwidthCaps::default());
        assert_eq!(time.early, seconds(50));
        assert_eq!(time.likely, seconds(80));
        assert_eq!(time.late, seconds(100));
        let time =
            TransferTime::new(bytes, at, &prediction(0, 80, 128), None, &BandwidthCaps::default());
        assert_eq!(time.late, None);
    }

    #[test]
    fn typical_bandwidth_applies_after_one_minute() {
        let typical = TypicalBandwidth {
            low: Bitrate::mbit(1),
            median: Bitrate::mbit(8),
            high: Bitrate::mbit(80),
        };
        let time = TransferTime::new(
            ByteCount(610_000_000),
            at("2026-11-30T12:00:00Z"),
            &prediction(0, 80, 80),
            Some(&typical),
            &BandwidthCaps::default(),
        );
        // 600 MB in the first minute, and 10 MB at 8 Mbit/s.
        assert_eq!(time.likely, seconds(70));
        assert_eq!(time.early, seconds(61));
        // No progress in the first minute, then 4,880 s at 1 Mbit/s.
        assert_eq!(time.late, seconds(60 + 4_880));
    }

    #[test]
    fn duration_accounts_for_scheduled_caps() {
        let caps: BandwidthCaps = "mon-fri 08:00-18:00 8Mbit/s; else 80Mbit/s".parse().unwrap();
        // An hour at 8 Mbit/s carries 3.6 GB, and 6.4 GB more take 640 s at 80 Mbit/s.
        let friday = at("2026-12-04T17:00:00Z");
        let time = TransferTime::new(
            ByteCount(10_000_000_000),
            friday,
            &prediction(90, 90, 90),
            None,
            &caps,
        );
        assert_eq!(time.likely, seconds(3_600 + 640));
    }

    proptest! {
        #[test]
        fn estimates_are_ordered_and_terminate(
            bytes in any::<u64>(), ms in any::<u64>(), mut rates in prop::array::uniform3(any::<u64>()),
            mut typical in prop::array::uniform3(0..1_000_000_000_u64),
        ) {
            rates.sort_unstable();
            typical.sort_unstable();
            let [low, bandwidth, high] = rates.map(Bitrate);
            let prediction = Prediction { bandwidth, low, high, reason: PredictionBasis::Typical };
            let [low, median, high] = typical.map(Bitrate);
            let typical = TypicalBandwidth { low, median, high };
            let caps: BandwidthCaps = "sat 22:00-06:00 9kbit; tue 10:00-11:30 unlimited; else 9Gbit".parse().unwrap();
            let time = TransferTime::new(ByteCount(bytes), Timestamp(ms), &prediction, Some(&typical), &caps);
            let order = [time.early, time.likely, time.late].map(|time| time.unwrap_or(Duration::MAX));
            prop_assert!(order.is_sorted());
        }
    }
}
