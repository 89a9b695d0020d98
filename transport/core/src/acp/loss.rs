//! Distinguishes random packet loss from congestion loss.
//!
//! Radio links can lose 5 % at any rate, and backing off wastes their capacity (TCP CUBIC reaches
//! 0.4 of 200 Mbit/s there). ACP estimates the baseline loss ratio and signals congestion only when
//! loss exceeds it by four standard deviations and at least two percentage points. The baseline is
//! itself a sample, so the test is a pooled two-proportion z-test.

/// Estimator of a path's baseline (non-congestion) loss ratio.
#[derive(Debug, Clone, Default)]
pub(super) struct LossFloor {
    /// Fraction of bytes that the path loses without congestion. `None` before the first
    /// measurement.
    baseline: Option<f64>,
    /// Number of packets from which the baseline loss ratio was estimated.
    baseline_packets: f64,
    delivered: u64,
    lost: u64,
    /// Number of consecutive measurements in which packet loss was well above the path's usual
    /// level. `excess_least` is the lowest loss ratio of these measurements.
    excess_run: u32,
    excess_least: f64,
}

/// How recent packet loss compares with the path's baseline (non-congestion) loss ratio.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum LossLevel {
    /// Too few packets have been counted to judge the loss ratio.
    Undecided,
    Baseline,
    /// Packet loss was well above the path's usual level in the latest measurement only. The cause
    /// may be a short burst of loss rather than congestion.
    Suspect,
    /// Packet loss was well above the path's usual level in two or more consecutive measurements,
    /// which indicates congestion.
    Excess,
}

impl LossFloor {
    /// Records the bytes delivered and lost since the congestion controller's last rate decision.
    /// Returns whether packet loss is above the path's usual level.
    pub(super) fn handle_epoch(&mut self, delivered: u64, lost: u64, mtu: u64) -> LossLevel {
        self.delivered += delivered;
        self.lost += lost;
        let packets = (self.delivered + self.lost) as f64 / mtu as f64;
        if packets < SAMPLE_PACKETS_MIN {
            return LossLevel::Undecided;
        }
        let share = self.lost as f64 / (self.delivered + self.lost) as f64;
        (self.delivered, self.lost) = (0, 0);
        let baseline = self.baseline.get_or_insert(share.min(SHARE_MAX));
        // The z-test below has a wider margin if the usual loss ratio (`baseline`) was estimated
        // from few packets. Very high loss is rarely random, so narrow the margin in that case: an
        // infinite sample size treats `baseline` as exact.
        let baseline_packets =
            if share > SHARE_RANDOM_MAX { f64::INFINITY } else { self.baseline_packets };
        let weight = packets / (packets + baseline_packets);
        let pooled = *baseline + weight * (share - *baseline);
        let variance = pooled.max(SHARE_MIN) * (1.0 - pooled);
        let deviation = (variance * (1.0 / packets + 1.0 / baseline_packets.max(1.0))).sqrt();
        if share > *baseline + (4.0 * deviation).max(EXCESS_MIN) {
            self.excess_least =
                if self.excess_run == 0 { share } else { share.min(self.excess_least) };
            self.excess_run += 1;
            if self.excess_run >= EXCESS_RUN_MAX {
                // Repeated rate reductions did not reduce the packet loss, so congestion is not the
                // cause. Adopt the loss ratio as the new baseline.
                self.baseline = Some(self.excess_least.min(SHARE_MAX));
                self.excess_run = 0;
                return LossLevel::Baseline;
            }
            return if self.excess_run >= 2 { LossLevel::Excess } else { LossLevel::Suspect };
        }
        self.excess_run = 0;
        // Lower the estimate of the path's random loss quickly, but raise it slowly. This flow
        // causes some loss itself when it tries a higher rate, and that loss must not inflate the
        // estimate.
        let gain = if share < *baseline { 1.0 / 4.0 } else { 1.0 / 16.0 };
        *baseline = (*baseline + weight.max(gain) * (share - *baseline)).min(SHARE_MAX);
        self.baseline_packets += packets;
        LossLevel::Baseline
    }

    /// Returns the estimated fraction of bytes that the path loses when it is not congested.
    pub(super) fn baseline(&self) -> f64 {
        self.baseline.unwrap_or(0.0)
    }

    pub(super) fn forget(&mut self) {
        *self = Self::default();
    }
}

/// Minimum number of packets per loss measurement, enough to distinguish 5 % loss from 15 %.
const SAMPLE_PACKETS_MIN: f64 = 100.0;
/// Highest loss ratio that can be accepted as normal for a path. Loss well above it counts as
/// congestion.
const SHARE_MAX: f64 = 0.2;
/// Loss ratios above this usually indicate buffer overflow rather than random loss.
pub(super) const SHARE_RANDOM_MAX: f64 = 0.08;
/// Smallest loss ratio used when computing the variance of packet loss, so that the variance is
/// nonzero on lossless paths.
const SHARE_MIN: f64 = 0.001;
/// Amount by which the loss ratio may always exceed the path's baseline without signalling
/// congestion. Matches BBRv3's `BBRLossThresh`.
const EXCESS_MIN: f64 = 0.02;

/// Number of consecutive high-loss measurements after which the loss becomes the path's new
/// baseline. If congestion were the cause, the rate reductions would have lowered the loss by then.
const EXCESS_RUN_MAX: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loss_above_baseline_signals_congestion() {
        let mut floor = LossFloor::default();
        for _ in 0..50 {
            assert_ne!(floor.handle_epoch(950_000, 50_000, 1_000), LossLevel::Excess);
        }
        assert!((floor.baseline() - 0.05).abs() < 0.001);
        assert_eq!(floor.handle_epoch(900_000, 100_000, 1_000), LossLevel::Suspect);
        assert_eq!(floor.handle_epoch(900_000, 100_000, 1_000), LossLevel::Excess);
    }

    #[test]
    fn sustained_loss_becomes_baseline() {
        let mut floor = LossFloor::default();
        for _ in 0..50 {
            assert_eq!(floor.handle_epoch(1_000_000, 0, 1_000), LossLevel::Baseline);
        }
        let levels: Vec<LossLevel> =
            (0..40).map(|_| floor.handle_epoch(900_000, 100_000, 1_000)).collect();
        assert!(levels[1..7].iter().all(|level| *level == LossLevel::Excess), "{levels:?}");
        assert!(levels[8..].iter().all(|level| *level == LossLevel::Baseline), "{levels:?}");
    }

    #[test]
    fn small_first_sample_does_not_fix_baseline() {
        let mut floor = LossFloor::default();
        assert_eq!(floor.handle_epoch(99_000, 1_000, 1_000), LossLevel::Baseline);
        for packets in [300, 900, 2_700, 2_700] {
            assert_eq!(floor.handle_epoch(950 * packets, 50 * packets, 1_000), LossLevel::Baseline);
        }
    }

    #[test]
    fn high_loss_is_suspect_despite_uncertain_baseline() {
        let after_low_loss_start = |lost: u64| {
            let mut floor = LossFloor::default();
            floor.handle_epoch(99_000, 1_000, 1_000);
            floor.handle_epoch(1_000_000 - lost, lost, 1_000)
        };
        let levels = [75_000, 85_000].map(after_low_loss_start);
        assert_eq!(levels, [LossLevel::Baseline, LossLevel::Suspect]);
    }

    #[test]
    fn small_sample_is_undecided() {
        let mut floor = LossFloor::default();
        assert_eq!(floor.handle_epoch(10_000, 5_000, 1_000), LossLevel::Undecided);
    }
}
