//! Aggregates delivery rate samples into one value per second.

use std::time::Duration;

use novacron_protocol::Bitrate;

use super::LimitedBy;
use super::mixture::MBPS_MAX;

/// Minimum time over which rate samples are aggregated. It is just under a second to tolerate timer
/// jitter in callers that sample once per second.
const SECOND_MIN: Duration = Duration::from_millis(900);

/// Summary of the delivery rates measured on a path during about one second.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct SecondSummary {
    /// Seconds since the previous summary of rate samples was produced, at least 1.
    pub(super) elapsed: u32,
    /// Time-weighted mean of the rates measured while the path was saturated, in Mbit/s. `None` if
    /// the path was never saturated.
    pub(super) network: Option<f32>,
    /// Highest rate measured while the sender had too little data to saturate the path, in Mbit/s.
    /// The path's bandwidth is at least this high.
    pub(super) app: Option<f32>,
}

/// Accumulates the rate samples of the current second.
#[derive(Debug, Clone, Default)]
pub(super) struct SampleAggregator {
    started_at: Option<Duration>,
    sample_at: Duration,
    network_mbit: f64,
    network_span: f64,
    app_mbps: Option<f32>,
}

impl SampleAggregator {
    /// Adds a delivery rate sample. Returns a summary once about one second of samples has
    /// accumulated.
    pub(super) fn handle_sample(
        &mut self,
        now: Duration,
        rate: Bitrate,
        limit: LimitedBy,
    ) -> Option<SecondSummary> {
        let mbps = (rate.0 as f64 / 1e6).min(f64::from(MBPS_MAX));
        // Weight this rate sample by the time since the previous sample, limited to one second.
        let span = match self.started_at {
            Some(_) => now.saturating_sub(self.sample_at).as_secs_f64().clamp(1e-3, 1.0),
            None => 1.0,
        };
        self.sample_at = self.sample_at.max(now);
        match limit {
            LimitedBy::Network => {
                self.network_mbit += mbps * span;
                self.network_span += span;
            }
            LimitedBy::App => {
                self.app_mbps =
                    Some(self.app_mbps.map_or(mbps as f32, |most| most.max(mbps as f32)));
            }
        }
        let elapsed = match self.started_at {
            Some(started_at) => now.saturating_sub(started_at),
            None => Duration::from_secs(1),
        };
        if elapsed < SECOND_MIN {
            return None;
        }
        let network = self.network_span > 0.0;
        let second = SecondSummary {
            elapsed: elapsed.as_secs_f64().round().clamp(1.0, f64::from(u32::MAX)) as u32,
            network: network.then_some((self.network_mbit / self.network_span) as f32),
            app: self.app_mbps,
        };
        *self = Self { started_at: Some(now), sample_at: now, ..Self::default() };
        Some(second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_is_time_weighted_mean() {
        let mut seconds = SampleAggregator::default();
        let first = seconds.handle_sample(Duration::ZERO, Bitrate::mbit(10), LimitedBy::Network);
        assert_eq!(first, Some(SecondSummary { elapsed: 1, network: Some(10.0), app: None }));
        for tenth in 1..=8 {
            let now = Duration::from_millis(100 * tenth);
            assert_eq!(seconds.handle_sample(now, Bitrate::mbit(20), LimitedBy::Network), None);
        }
        // This sample comes 200 ms after the previous one, so it has twice the weight of each 100
        // ms sample.
        let now = Duration::from_secs(1);
        let second = seconds.handle_sample(now, Bitrate::mbit(70), LimitedBy::Network).unwrap();
        assert_eq!(second.elapsed, 1);
        assert!((second.network.unwrap() - 30.0).abs() < 1e-3, "{second:?}");
    }

    #[test]
    fn app_limited_samples_are_tracked_separately() {
        let mut seconds = SampleAggregator::default();
        seconds.handle_sample(Duration::ZERO, Bitrate::mbit(10), LimitedBy::Network);
        let half = Duration::from_millis(500);
        assert_eq!(seconds.handle_sample(half, Bitrate::mbit(40), LimitedBy::App), None);
        let second = seconds.handle_sample(half * 2, Bitrate::mbit(30), LimitedBy::App);
        assert_eq!(second, Some(SecondSummary { elapsed: 1, network: None, app: Some(40.0) }));
        // A sample that arrives after a 3.5 s gap produces a summary on its own.
        let second = seconds.handle_sample(half * 9, Bitrate::mbit(8), LimitedBy::Network);
        assert_eq!(second, Some(SecondSummary { elapsed: 4, network: Some(8.0), app: None }));
    }

    #[test]
    fn stopped_or_reversed_clock_yields_no_summary() {
        let mut seconds = SampleAggregator::default();
        let now = Duration::from_secs(9);
        assert!(seconds.handle_sample(now, Bitrate(u64::MAX), LimitedBy::Network).is_some());
        assert_eq!(seconds.handle_sample(now, Bitrate(u64::MAX), LimitedBy::App), None);
        assert_eq!(seconds.handle_sample(Duration::ZERO, Bitrate::ZERO, LimitedBy::Network), None);
    }
}
