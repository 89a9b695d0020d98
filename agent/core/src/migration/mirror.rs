//! Decides when a migration's disk mirror must switch to write-blocking mode.
//!
//! QEMU copies the guest's disk writes to the destination in the background. The memory transfer
//! starts only after this mirror has caught up. The mirror never catches up if the guest writes
//! faster than the link can send. It also never catches up if the guest writes at least once per
//! network round trip, because some write is then always in flight. Write-blocking mode solves both
//! problems: each guest write waits until it has reached the destination.
//!
//! The switch slows the guest and cannot be undone, so a short burst of writes must not trigger it.
//! Progress is therefore measured over periods called windows. A window ends when all of these
//! conditions hold:
//!
//! - One second has passed.
//! - A sixteenth of the remaining data was sent.
//! - The data sent would fill QEMU's mirror buffer.
//!
//! The mirror counts as lagging if, during a window, the guest wrote more than half as many bytes
//! as the mirror sent. QEMU uses the same rule to decide when to throttle a guest that dirties
//! memory too fast.
//!
//! In the last minute of a migration, the switch slows the guest only briefly.
//! [`WriteBlockingTrigger`] therefore switches at a lower write rate during that minute.

use std::time::Duration;

use novacron_protocol::migration::MigrationProgress;
use novacron_protocol::{Bitrate, ByteCount, Millis};

/// Detects a disk mirror that does not catch up with the guest's writes.
#[derive(Debug, Clone, Default)]
pub struct MirrorMonitor {
    /// Migration progress at the start of the current measurement window, the period over which
    /// guest writes are compared with mirrored bytes.
    window_start: Option<MigrationProgress>,
    /// Incremented for each measurement window in which the disk mirror lagged behind the guest's
    /// writes, and decremented for every other window.
    lags: u32,
    /// The disk mirror's smallest backlog so far, and the number of measurement windows since it
    /// was reached. Used to detect a stalled mirror.
    least: Option<(ByteCount, u32)>,
}

/// Reports that a migration's disk mirror cannot keep up with the guest's writes. The caller should
/// switch the mirror to QEMU's write-blocking mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorLag {
    Started,
    Ongoing,
    /// The disk data left to mirror has stopped shrinking, so the migration's memory transfer
    /// cannot start.
    Stalled,
}

const WINDOW_MIN: Millis = Millis(1_000);
const WINDOWS: u64 = 16;
/// Minimum bytes that the disk mirror must send before its progress is evaluated again. QEMU
/// reports new guest writes only after copying this much, so an earlier evaluation could miss them.
const IN_FLIGHT_BYTES: ByteCount = ByteCount::mib(16);
/// Number of measurements in which the disk mirror must fall behind the guest's writes before it
/// switches to write-blocking mode. A single measurement can mislead: when another disk starts
/// mirroring, that disk's data looks like a burst of guest writes.
const LAG_THRESHOLD: u32 = 2;
const STALL_WINDOWS: u32 = 32;

impl MirrorMonitor {
    /// Records a sample of the migration's progress. Call this method several times per second.
    ///
    /// Returns a [`MirrorLag`] if the disk mirror keeps falling behind the guest's writes. This is
    /// evaluated at most once per second; calls in between return `None`.
    pub fn handle_progress(&mut self, now: &MigrationProgress) -> Option<MirrorLag> {
        if now.disk_left == ByteCount::ZERO {
            *self = Self::default();
            return None;
        }
        let window_start = *self.window_start.get_or_insert(*now);
        let added = now.disk_total.saturating_sub(window_start.disk_total);
        let sent = (window_start.disk_left + added).saturating_sub(now.disk_left);
        let enough = ByteCount(window_start.disk_left.0 / WINDOWS)
            .max(window_start.disk_left.min(IN_FLIGHT_BYTES));
        let is_over =
            now.elapsed.saturating_sub(window_start.elapsed) >= WINDOW_MIN && sent >= enough;
        if !is_over {
            return None;
        }
        self.window_start = Some(*now);
        let (least, stalled_windows) = match self.least {
            Some((least, stalled_windows)) if now.disk_left >= least => {
                (least, stalled_windows + 1)
            }
            _ => (now.disk_left, 0),
        };
        self.least = Some((least, stalled_windows));
        // QEMU starts sending memory only after the disk mirror has caught up. From then on,
        // unmirrored disk data only adds to downtime, so a small amount is tolerated.
        let blocks_memory = now.memory_sent == ByteCount::ZERO;
        if added.0 <= sent.0 / 2 || !(blocks_memory || now.disk_left > sent) {
            self.lags = self.lags.saturating_sub(1);
            return None;
        }
        self.lags += 1;
        match self.lags {
            ..LAG_THRESHOLD => None,
            LAG_THRESHOLD => Some(MirrorLag::Started),
            _ if blocks_memory && stalled_windows >= STALL_WINDOWS => Some(MirrorLag::Stalled),
            _ => Some(MirrorLag::Ongoing),
        }
    }
}

/// Decides whether to switch the disk mirror to write-blocking mode in the last minute of a
/// migration. It switches if the guest's disk writes use at least a fifth of the link's bandwidth.
///
/// If guest writes use the fraction `s` of the bandwidth, the disk copy takes up to `1 / (1 - s)`
/// times as long.
///
/// The write rate comes from the guest's disk statistics. The mirror's own statistics omit writes
/// to blocks that it has not sent yet, but those writes can cost bandwidth too. The destination may
/// have cached a block when it last ran the VM. Once the guest changes that block, it must be sent
/// in full.
#[derive(Debug, Clone, Default)]
pub struct WriteBlockingTrigger {
    /// Elapsed migration time and total bytes that the guest had written to disk at the previous
    /// sample.
    last: Option<(Millis, ByteCount)>,
    /// How long the guest's disk write rate has stayed above the threshold for write-blocking mode.
    busy: Duration,
    has_lagged: bool,
}

const FINAL_PERIOD: Duration = Duration::from_secs(60);
const LINK_SHARE: u64 = 5;
/// Guest disk writes below this rate (1 MiB/s) never switch the disk mirror to write-blocking mode.
///
/// The usual threshold is a fraction of the link's estimated bandwidth, and that estimate is too
/// low on an idle link. Without this minimum, even the guest's log writes could trigger the switch.
const BUSY_RATE_MIN: Bitrate = Bitrate(8 << 20);
const BUSY_FOR: Duration = Duration::from_secs(1);

impl WriteBlockingTrigger {
    /// Records a sample of the migration's progress. Call this method several times per second.
    /// Returns a [`MirrorLag`] if the disk mirror should use write-blocking mode.
    ///
    /// `written` is the total bytes that the guest has written to disk. `link` is the measured
    /// network bandwidth.
    pub fn handle_progress(
        &mut self,
        now: &MigrationProgress,
        written: ByteCount,
        link: Bitrate,
    ) -> Option<MirrorLag> {
        let (at, before) = self.last.replace((now.elapsed, written))?;
        let span = Duration::from(now.elapsed.saturating_sub(at));
        let threshold = Bitrate(link.0 / LINK_SHARE).max(BUSY_RATE_MIN) * span;
        self.busy = if written.saturating_sub(before) >= threshold {
            self.busy + span
        } else {
            Duration::ZERO
        };
        // QEMU measures bandwidth before compression and deduplication, so its figure can be too
        // high. Cap it at the link rate.
        let is_near = now.disk_left + now.memory_left <= now.bandwidth.min(link) * FINAL_PERIOD;
        // QEMU's disk mirror reports a total of zero bytes until it has scanned the disk.
        if now.disk_total == ByteCount::ZERO || !is_near || self.busy < BUSY_FOR {
            return None;
        }
        Some(if std::mem::replace(&mut self.has_lagged, true) {
            MirrorLag::Ongoing
        } else {
            MirrorLag::Started
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates mirroring a disk of `mib` MiB for up to an hour. Returns the second at which
    /// [`MirrorMonitor`] first reports `expected`.
    ///
    /// The callback `each` describes one second of the simulation as `(MiB sent by the mirror, MiB
    /// written by the guest)`.
    fn first(expected: MirrorLag, mib: u64, each: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let (mut mirror, mut total, mut left) = (MirrorMonitor::default(), mib, mib);
        (0..3_600).find(|&second| {
            let now = MigrationProgress {
                elapsed: Millis(second * 1_000),
                disk_total: ByteCount::mib(total),
                disk_left: ByteCount::mib(left),
                ..MigrationProgress::default()
            };
            let (sent, written) = each(second);
            (total, left) = (total + written, (left + written).saturating_sub(sent));
            mirror.handle_progress(&now) == Some(expected)
        })
    }

    #[test]
    fn light_or_bursty_writes_do_not_lag() {
        assert_eq!(first(MirrorLag::Started, 10_000, |_| (12, 5)), None);
        let burst = |second| (12, if (60..80).contains(&second) { 100 } else { 0 });
        assert_eq!(first(MirrorLag::Started, 10_000, burst), None);
    }

    #[test]
    fn writes_at_link_speed_lag_and_then_stall() {
        assert_eq!(first(MirrorLag::Started, 256, |_| (12, 12)), Some(4));
        assert_eq!(first(MirrorLag::Stalled, 256, |_| (12, 12)), Some(66));
    }

    #[test]
    fn lag_is_detected_when_writes_are_counted_in_batches() {
        let in_lumps = |second| (2, if second % 8 == 7 { 16 } else { 0 });
        assert_eq!(first(MirrorLag::Started, 64, in_lumps), Some(16));
    }

    #[test]
    fn slowly_converging_mirror_does_not_stall() {
        assert_eq!(first(MirrorLag::Stalled, 5_000, |_| (12, 10)), None);
    }

    #[test]
    fn one_block_always_in_flight_lags() {
        assert_eq!(first(MirrorLag::Started, 1, |_| (1, 1)), Some(2));
    }

    #[test]
    fn dead_link_does_not_count_as_lag() {
        assert_eq!(first(MirrorLag::Started, 256, |_| (0, 1)), None);
    }

    /// Simulates a migration over a 10 MiB/s link, sampling its progress twice per second. Returns
    /// the index of the sample at which the disk mirror switches to write-blocking mode.
    ///
    /// `disk` and `memory` are sizes in MiB. The callback `each` returns the KiB that the guest
    /// writes to disk during a given sample.
    fn first_trigger(disk: u64, memory: u64, each: impl Fn(u64) -> u64) -> Option<u64> {
        let (mut trigger, mut written) = (WriteBlockingTrigger::default(), ByteCount::gib(7));
        let link = ByteCount::mib(10) / Duration::from_secs(1);
        (0..disk / 5).find(|&sample| {
            let now = MigrationProgress {
                elapsed: Millis(sample * 500),
                disk_total: ByteCount::mib(disk),
                disk_left: ByteCount::mib(disk - sample * 5),
                memory_left: ByteCount::mib(memory),
                // Simulate QEMU reporting far more bandwidth than the link has. This happens when
                // many pages are deduplicated instead of sent.
                bandwidth: Bitrate(link.0 * 30),
                ..MigrationProgress::default()
            };
            written.0 += each(sample) << 10;
            trigger.handle_progress(&now, written, link) == Some(MirrorLag::Started)
        })
    }

    #[test]
    fn fifth_of_the_link_triggers_write_blocking_in_the_last_minute() {
        assert_eq!(first_trigger(250, 250, |_| 1_100), Some(2));
        assert_eq!(first_trigger(10_350, 250, |_| 1_100), Some(2_000));
        assert_eq!(
            first_trigger(250, 8_000, |_| 1_100),
            None,
            "the memory needs more than a minute"
        );
    }

    #[test]
    fn light_or_bursty_writes_do_not_trigger_write_blocking() {
        assert_eq!(first_trigger(250, 250, |_| 1_000), None);
        assert_eq!(
            first_trigger(250, 250, |sample| if sample % 10 == 3 { 9_000 } else { 0 }),
            None
        );
    }
}
