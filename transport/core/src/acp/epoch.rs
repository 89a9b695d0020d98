//! Delivery, loss and RTT measurements for one control interval (epoch) of about one RTT.

use std::time::Duration;

/// Accumulates the measurements of one control interval (epoch), the time between two rate
/// decisions.
///
/// The interval ends when all of these conditions hold:
/// - A packet sent during the interval has been acknowledged.
/// - [`EPOCH_MIN`] has elapsed.
/// - There are [`SAMPLES_ENOUGH`] RTT samples, or [`EPOCH_ENOUGH`] has elapsed.
#[derive(Debug, Clone)]
pub(super) struct Epoch {
    started: Duration,
    /// Queueing delay of ACKs on the return path when this measurement interval began.
    reverse_delay: Duration,
    delivered: u64,
    lost: u64,
    /// Lowest RTT sample in the first and in the second half of this measurement interval.
    rtt_min: [Duration; 2],
    samples: [u32; 2],
    /// Sum of the RTT samples in seconds, each multiplied by the bytes that it acknowledged.
    rtt_sum: f64,
    app_limited: bool,
    half_at: Duration,
}

/// Rate, loss and RTT measurements of a finished control interval.
#[derive(Debug, Clone, Copy)]
pub(super) struct EpochSample {
    pub(super) elapsed: Duration,
    /// Acknowledged bytes per second.
    pub(super) delivery_rate: f64,
    /// Acknowledged plus lost bytes per second, which equals the send rate one RTT earlier.
    pub(super) send_rate: f64,
    pub(super) delivered: u64,
    pub(super) lost: u64,
    /// Minimum RTT in the second half of the control interval, which reflects the current standing
    /// queue. Taking the minimum filters out delayed ACKs and OS scheduling noise.
    pub(super) rtt: Duration,
    /// Mean RTT of the acknowledged bytes.
    pub(super) rtt_mean: Duration,
    /// Whether the sender ran out of data, in which case the rates understate path capacity.
    pub(super) app_limited: bool,
}

impl Epoch {
    pub(super) fn new(now: Duration, rtt: Duration, reverse_delay: Duration) -> Self {
        Self {
            started: now,
            reverse_delay,
            delivered: 0,
            lost: 0,
            rtt_min: [Duration::MAX; 2],
            samples: [0; 2],
            rtt_sum: 0.0,
            app_limited: false,
            half_at: now + rtt.max(EPOCH_MIN) / 2,
        }
    }

    pub(super) fn handle_acked(&mut self, now: Duration, rtt: Duration, bytes: u64) {
        self.rtt_sum += rtt.as_secs_f64() * bytes as f64;
        let half = usize::from(now >= self.half_at);
        self.rtt_min[half] = self.rtt_min[half].min(rtt);
        self.samples[half] += 1;
        self.delivered += bytes;
    }

    pub(super) fn handle_lost(&mut self, bytes: u64) {
        self.lost += bytes;
    }

    pub(super) fn handle_app_limited(&mut self) {
        self.app_limited = true;
    }

    /// Returns the control interval's measurements if the latest ACK completes the interval. `sent`
    /// is the send time of the acknowledged packet.
    pub(super) fn finish(
        &self,
        now: Duration,
        sent: Duration,
        reverse_delay: Duration,
    ) -> Option<EpochSample> {
        let elapsed = now.saturating_sub(self.started);
        let samples = self.samples[0] + self.samples[1];
        let is_enough = samples >= SAMPLES_ENOUGH || elapsed >= EPOCH_ENOUGH;
        if sent < self.started || elapsed < EPOCH_MIN || !is_enough {
            return None;
        }
        let late =
            if self.samples[1] >= LATE_SAMPLES_MIN { self.rtt_min[1] } else { Duration::MAX };
        let rtt = if late == Duration::MAX { self.rtt_min[0].min(self.rtt_min[1]) } else { late };
        // The rates are computed from ACK arrival times. If the delay on the return path grows,
        // ACKs arrive further apart and the rates look too low. If it shrinks, they look too high.
        // Correct this by subtracting the change in delay from the elapsed time.
        let seconds = (elapsed + self.reverse_delay)
            .saturating_sub(reverse_delay)
            .max(elapsed / 2)
            .as_secs_f64();
        Some(EpochSample {
            elapsed,
            delivery_rate: self.delivered as f64 / seconds,
            send_rate: (self.delivered + self.lost) as f64 / seconds,
            delivered: self.delivered,
            lost: self.lost,
            rtt,
            rtt_mean: Duration::from_secs_f64(self.rtt_sum / self.delivered.max(1) as f64),
            app_limited: self.app_limited,
        })
    }
}

/// Minimum length of a control interval. OS scheduling delays would dominate shorter measurements.
pub(super) const EPOCH_MIN: Duration = Duration::from_millis(10);
/// The congestion controller prefers the RTT samples from the second half of a measurement
/// interval, because they are more recent. That half must have at least this many samples;
/// otherwise the whole interval is used. With fewer samples, all of them could be inflated by
/// delayed ACKs.
const LATE_SAMPLES_MIN: u32 = 6;
/// Number of RTT samples that the congestion controller aims to collect before each rate decision.
/// With this many, at least one sample is probably free of OS scheduling delay.
const SAMPLES_ENOUGH: u32 = 16;
/// Time after which the congestion controller stops waiting for [`SAMPLES_ENOUGH`] RTT samples, and
/// makes its next rate decision with fewer.
const EPOCH_ENOUGH: Duration = Duration::from_millis(40);
