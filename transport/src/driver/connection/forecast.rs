//! Forecasts the bandwidth of a network path, and each traffic class's share of it. The forecast
//! comes from periodic bandwidth samples, which are passed to the [`Pba`] predictor.

use std::time::Duration;

use novacron_protocol::wire::TrafficClass;
use novacron_protocol::{Bitrate, ByteCount};
use novacron_transport_core::ass::{Ass, SchedulerPolicy};
use novacron_transport_core::pba::{
    ClassBudgets, LimitedBy, Pba, PerClass, Prediction, TypicalBandwidth,
};

/// Interval between bandwidth samples. It is longer than most round trips, yet gives the bandwidth
/// predictor several samples per second.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// How far ahead bandwidth is predicted.
pub(crate) const HORIZONS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];

/// The bandwidth forecast of one path. Times are relative to the start of the connection.
#[derive(Debug)]
pub(crate) struct PathForecast {
    pba: Pba,
    typical: Option<TypicalBandwidth>,
    sample_at: Duration,
    sent_before: u64,
    sampled_at: Duration,
    /// Whether the sender has run out of data to send since the last bandwidth sample.
    app_limited: bool,
}

impl PathForecast {
    pub(crate) fn new() -> Self {
        Self {
            pba: Pba::new(),
            typical: None,
            sample_at: SAMPLE_INTERVAL,
            sent_before: 0,
            sampled_at: Duration::ZERO,
            app_limited: false,
        }
    }

    /// Records that the sender was application-limited.
    pub(crate) fn handle_app_limited(&mut self) {
        self.app_limited = true;
    }

    /// Passes a bandwidth sample to the predictor if the sampling interval has elapsed. Returns
    /// whether it has.
    ///
    /// The sample is normally `bandwidth`, the congestion controller's estimate. If the sender ran
    /// out of data during the interval, the sample is the actual send rate instead. That rate is
    /// computed from `sent`, the connection's total bytes sent.
    pub(crate) fn sample(&mut self, now: Duration, bandwidth: Bitrate, sent: u64) -> bool {
        if now < self.sample_at {
            return false;
        }
        let elapsed = now - self.sampled_at;
        let send_rate = ByteCount(sent - self.sent_before) / elapsed;
        let (rate, limit) = if std::mem::take(&mut self.app_limited) {
            (send_rate, LimitedBy::App)
        } else {
            (bandwidth, LimitedBy::Network)
        };
        if rate > Bitrate::ZERO {
            self.pba.handle_sample(now, rate, limit);
        }
        (self.sampled_at, self.sent_before) = (now, sent);
        self.sample_at = now + SAMPLE_INTERVAL;
        true
    }

    /// Discards the bandwidth samples after a network path change.
    pub(crate) fn handle_new_path(&mut self) {
        self.pba = Pba::new();
        self.pba.handle_typical(self.typical);
    }

    /// Sets the historical bandwidth to the peer for this time of the week. The forecast uses it
    /// when there are no recent measurements. The value is kept when the network path changes.
    pub(crate) fn set_typical(&mut self, typical: Option<TypicalBandwidth>) {
        self.typical = typical;
        self.pba.handle_typical(typical);
    }

    pub(crate) fn predictions(&self, now: Duration) -> [Prediction; HORIZONS.len()] {
        HORIZONS.map(|ahead| self.pba.predict(now, ahead))
    }

    /// Returns the bytes that each traffic class can expect to send in the next second.
    ///
    /// An urgent class is assumed to send only the bytes that it has queued. Any other class with
    /// queued data is assumed to use all the bandwidth that it can get.
    pub(crate) fn allocation(
        &self,
        now: Duration,
        ass: &Ass,
        policy: &SchedulerPolicy,
    ) -> PerClass {
        let second = HORIZONS[0];
        let prediction = self.pba.predict(now, second);
        let demand = TrafficClass::ALL.map(|class| match ass.backlog(class) {
            waiting if waiting == 0 || class.is_urgent() => ByteCount(waiting),
            _ => prediction.bandwidth * second,
        });
        let budgets = ClassBudgets::new(&prediction, second, &demand, policy, None);
        TrafficClass::ALL.map(|class| budgets.expected(class))
    }
}

#[cfg(test)]
mod tests {
    use novacron_transport_core::pba::PredictionBasis;

    use super::*;

    #[test]
    fn idle_path_predicts_typical_bandwidth_even_after_path_change() {
        let typical = TypicalBandwidth {
            low: Bitrate(8),
            median: Bitrate::mbit(20),
            high: Bitrate::mbit(30),
        };
        let mut forecast = PathForecast::new();
        forecast.set_typical(Some(typical));
        for _ in 0..2 {
            let [soon, _] = forecast.predictions(Duration::ZERO);
            assert_eq!((soon.bandwidth, soon.reason), (typical.median, PredictionBasis::Typical));
            forecast.handle_new_path();
        }
    }
}
