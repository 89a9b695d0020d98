//! Estimates the remaining time and the downtime of a live migration.
//!
//! Pre-copy sends memory in rounds. Pages dirtied during one round are sent again in the next,
//! until the remainder can be sent within the allowed downtime.
//!
//! | symbol | meaning | unit |
//! |---|---|---|
//! | `B` | bandwidth | bytes/s |
//! | `D` | dirty rate | bytes/s |
//! | `M` | guest memory | bytes |
//! | `L` | data left in this round | bytes |
//! | `s` | vCPU throttling | fraction |
//!
//! A round takes `t = L / B` seconds and leaves `min((1 - s) * D * t, M)` bytes for the next. The
//! guest is paused for the first round with `t <=` [`downtime_max`]. Disks are copied first, at
//! rate `B`.
//!
//! `s` is 0 until two rounds have dirtied more than half of the bytes sent. QEMU's `auto-converge`
//! then sets it to 0.2 and adds 0.1 after every two more such rounds, up to 0.99.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::MigrationProgress;
use crate::{Bitrate, ByteCount, Millis};

/// Estimate for a migration, assuming constant bandwidth and dirty rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MigrationForecast {
    /// Time until the migration completes.
    pub left: Millis,
    /// How long the guest will be paused at switchover.
    pub downtime: Millis,
    /// Peak vCPU throttling needed for convergence, in percent; 0 if none is needed.
    pub slowdown_percent: u32,
}

/// Pre-copy rounds after which a migration counts as non-convergent. Converging ones need a few
/// dozen.
const ROUNDS_MAX: u32 = 200;
/// Initial value, increment and maximum of vCPU throttling, in percent. These three constants match
/// QEMU's `cpu-throttle-initial`, `cpu-throttle-increment` and `max-cpu-throttle`.
const SLOWDOWN_FIRST: u32 = 20;
const SLOWDOWN_STEP: u32 = 10;
const SLOWDOWN_MAX: u32 = 99;

/// Returns the allowed downtime after `rounds` pre-copy rounds. It grows so that a guest with a
/// high dirty rate is not throttled indefinitely.
pub fn downtime_max(rounds: u32) -> Duration {
    Duration::from_millis(match rounds {
        0..=3 => 30,
        4..=6 => 100,
        7..=10 => 300,
        11..=20 => 1_000,
        _ => 3_000,
    })
}

/// Returns `true` if a migration cannot converge without vCPU throttling.
///
/// The check assumes the best case: the guest rewrites the same pages every second. Only those
/// pages then remain to be sent at switchover. If sending them takes longer than the maximum
/// downtime of 3 s, the migration cannot converge.
pub fn diverges(dirty_rate: Bitrate, bandwidth: Bitrate) -> bool {
    dirty_rate * Duration::from_secs(1) / bandwidth > downtime_max(u32::MAX)
}

impl MigrationProgress {
    /// Estimates the rest of the migration. Returns `None` if the bandwidth is unknown or the
    /// migration does not converge.
    pub fn forecast(&self) -> Option<MigrationForecast> {
        if self.bandwidth == Bitrate::ZERO {
            return None;
        }
        let mut elapsed = self.disk_left / self.bandwidth;
        let mut round_left = self.round_left();
        let (mut slowdown_percent, mut high_dirty_rounds) = (0, 0);
        for round in self.rounds..self.rounds.saturating_add(ROUNDS_MAX) {
            let round_time = round_left / self.bandwidth;
            elapsed = elapsed.saturating_add(round_time);
            if round_time <= downtime_max(round) {
                let (left, downtime) = (elapsed.into(), round_time.into());
                return Some(MigrationForecast { left, downtime, slowdown_percent });
            }
            let written = throttled(self.dirty_rate, slowdown_percent) * round_time;
            high_dirty_rounds += u32::from(written.0 > round_left.0 / 2);
            if high_dirty_rounds == 2 {
                high_dirty_rounds = 0;
                slowdown_percent = match slowdown_percent {
                    0 => SLOWDOWN_FIRST,
                    percent => (percent + SLOWDOWN_STEP).min(SLOWDOWN_MAX),
                };
            }
            round_left = written.min(self.memory_total);
        }
        None
    }

    /// Estimates the bytes left to send in the current pre-copy round. The first round skips zero
    /// pages, whose share is extrapolated from the memory scanned so far.
    fn round_left(&self) -> ByteCount {
        let scanned = self.memory_total.saturating_sub(self.memory_left);
        if self.rounds > 1 || scanned == ByteCount::ZERO {
            return self.memory_left;
        }
        let full = (self.memory_sent.0 as f64 / scanned.0 as f64).min(1.0);
        ByteCount((self.memory_left.0 as f64 * full) as u64)
    }
}

fn throttled(rate: Bitrate, percent: u32) -> Bitrate {
    Bitrate(rate.0.saturating_mul(u64::from(100 - percent)) / 100)
}

impl fmt::Display for MigrationForecast {
    /// Formats as `about 40s left, 80 ms downtime`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { left, downtime, slowdown_percent } = self;
        write!(f, "about {} left, {} ms downtime", round_up(*left), downtime.0)?;
        match slowdown_percent {
            0 => Ok(()),
            percent => write!(f, ", vCPUs throttled by up to {percent} %"),
        }
    }
}

/// Rounds a duration up to whole seconds, minutes or hours for display.
fn round_up(span: Millis) -> Millis {
    const SECOND: u64 = 1_000;
    const MINUTE: u64 = 60 * SECOND;
    const HOUR: u64 = 60 * MINUTE;
    let unit = match span.0 {
        ..=MINUTE => SECOND,
        span if span <= HOUR => MINUTE,
        _ => HOUR,
    };
    Millis(span.0.div_ceil(unit).max(1).saturating_mul(unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A 1 GiB guest on an 8 MiB/s link that dirties `dirty_mib` MiB per second.
    fn progress(dirty_mib: u64) -> MigrationProgress {
        let rate = |mib: u64| Bitrate((mib * 8) << 20);
        MigrationProgress {
            memory_total: ByteCount::gib(1),
            memory_left: ByteCount::gib(1),
            bandwidth: rate(8),
            dirty_rate: rate(dirty_mib),
            ..MigrationProgress::default()
        }
    }

    #[test]
    fn low_dirty_rate_converges_without_throttling() {
        let idle = progress(0).forecast().unwrap();
        let expected = MigrationForecast { left: Millis(128_000), ..idle };
        assert_eq!(idle, expected);
        assert_eq!((idle.downtime, idle.slowdown_percent), (Millis(0), 0));

        // The guest dirties memory at a quarter of the link rate, so each pre-copy round takes a
        // quarter as long as the previous one: 128, 32, 8, 2, 0.5 and 0.125 s. The final round
        // takes 31 ms, which is within the allowed downtime.
        let works = progress(2).forecast().unwrap();
        assert_eq!((works.left.0, works.downtime.0, works.slowdown_percent), (170_656, 31, 0));
    }

    #[test]
    fn high_dirty_rate_is_throttled_until_convergence() {
        let [some, more, most] = [6, 16, 300].map(|mib| progress(mib).forecast().unwrap());
        assert!(some.slowdown_percent >= 20, "{some:?}");
        assert!(some.slowdown_percent < more.slowdown_percent, "{some:?} {more:?}");
        assert!(more.left < most.left && most.slowdown_percent == 99, "{more:?} {most:?}");
        assert_eq!(progress(2_000).forecast(), None, "even maximum throttling does not converge");
    }

    #[test]
    fn estimate_includes_disks_and_skips_zero_pages() {
        let disk = MigrationProgress { disk_left: ByteCount::mib(80), ..progress(0) };
        assert_eq!(disk.forecast().unwrap().left, Millis(138_000));
        let mut half = progress(0);
        (half.memory_left, half.memory_sent) = (ByteCount::mib(512), ByteCount::mib(128));
        half.rounds = 1;
        assert_eq!(half.forecast().unwrap().left, Millis(16_000));
        half.rounds = 2;
        assert_eq!(
            half.forecast().unwrap().left,
            Millis(64_000),
            "dirty pages are not assumed to be zero pages"
        );
    }

    #[test]
    fn no_estimate_without_bandwidth() {
        let unknown = MigrationProgress { bandwidth: Bitrate::ZERO, ..progress(1) };
        assert_eq!(unknown.forecast(), None);
    }

    #[test]
    fn non_convergent_above_three_times_the_bandwidth() {
        let diverges = |dirty, bandwidth| diverges(Bitrate::mbit(dirty), Bitrate::mbit(bandwidth));
        assert!(diverges(1_440, 96), "180 MB/s over 12 MB/s");
        assert!(diverges(301, 100) && !diverges(300, 100));
        assert!(!diverges(0, 0) && diverges(1, 0));
    }

    #[test]
    fn display_rounds_the_remaining_time() {
        let text = |left, slowdown_percent| {
            let downtime = Millis(80);
            MigrationForecast { left: Millis(left), downtime, slowdown_percent }.to_string()
        };
        assert_eq!(text(39_100, 0), "about 40s left, 80 ms downtime");
        assert!(text(0, 0).starts_with("about 1s"));
        assert!(text(61_000, 0).starts_with("about 2m"));
        assert!(text(3_700_000, 30).starts_with("about 2h"));
        assert!(text(9, 30).ends_with("downtime, vCPUs throttled by up to 30 %"));
    }
}
