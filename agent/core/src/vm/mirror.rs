//! Whether the copy of a guest's disks on another host catches up with the guest.
//!
//! QEMU's mirror sends in the background what the guest has written, and memory follows only once nothing at all is
//! left or under way. That moment never comes for a guest that writes faster than the link carries, nor for one that
//! writes a single block in every round trip. Such a guest has to *write through*: each write waits for the other host.
//!
//! That cannot be taken back, so a burst must not cause it. The way is judged in stretches, each of a second and a
//! sixteenth of what is left at least, and of all that QEMU has under way at once. The mirror *lags* in one in which
//! the guest added more than half of what was sent, which is QEMU's own rule for memory.
//!
//! In the last minute of its way a guest has little to lose by it, and less is enough: see [`HomeStretch`].

use std::time::Duration;

use novacron_protocol::migration::MigrationProgress;
use novacron_protocol::{Bitrate, ByteCount, Millis};

/// The disks of one guest on their way.
#[derive(Debug, Clone, Default)]
pub struct Mirror {
    /// How things stood when this stretch began.
    began: Option<MigrationProgress>,
    /// Stretches in which it lagged, less those after them in which it did not.
    lags: u32,
    /// The least that was left at the end of a stretch, and how many have ended since.
    least: Option<(ByteCount, u32)>,
}

/// Of disks whose guest should write through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lag {
    Begins,
    GoesOn,
    /// It has come no nearer to its end for so long that waiting is of no use, and memory waits for it.
    Stays,
}

const STRETCH_MIN: Millis = Millis(1_000);
const STRETCHES: u64 = 16;
/// What a mirror sends before it counts again what the guest has added: in a shorter stretch that may seem to be nothing.
const UNDER_WAY: ByteCount = ByteCount::mib(16);
/// One may be a second disk that has joined the first.
const LAGS: u32 = 2;
const IN_VAIN: u32 = 32;

impl Mirror {
    /// Takes what the hypervisor says, a few times a second. Judges at the end of a stretch.
    pub fn handle_progress(&mut self, now: &MigrationProgress) -> Option<Lag> {
        if now.disk_left == ByteCount::ZERO {
            *self = Self::default();
            return None;
        }
        let began = *self.began.get_or_insert(*now);
        let added = now.disk_total.saturating_sub(began.disk_total);
        let sent = (began.disk_left + added).saturating_sub(now.disk_left);
        let enough = ByteCount(began.disk_left.0 / STRETCHES).max(began.disk_left.min(UNDER_WAY));
        let is_over = now.elapsed.saturating_sub(began.elapsed) >= STRETCH_MIN && sent >= enough;
        if !is_over {
            return None;
        }
        self.began = Some(*now);
        let (least, in_vain) = match self.least {
            Some((least, in_vain)) if now.disk_left >= least => (least, in_vain + 1),
            _ => (now.disk_left, 0),
        };
        self.least = Some((least, in_vain));
        // Once memory is on its way, all that matters is for how much of its disks the guest will stand still.
        let holds_up = now.memory_sent == ByteCount::ZERO;
        if added.0 <= sent.0 / 2 || !(holds_up || now.disk_left > sent) {
            self.lags = self.lags.saturating_sub(1);
            return None;
        }
        self.lags += 1;
        match self.lags {
            ..LAGS => None,
            LAGS => Some(Lag::Begins),
            _ if holds_up && in_vain >= IN_VAIN => Some(Lag::Stays),
            _ => Some(Lag::GoesOn),
        }
    }
}

/// The last minute of a guest's way, in which it writes through as soon as its writes take a fifth of the link.
///
/// One that writes the share `s` makes the way of its disks up to `1 / (1 - s)` times as long. What it writes is counted
/// at its disks: a mirror does not count blocks that it has yet to send anyway, though they could have been named
/// instead, to a host that has them from before.
#[derive(Debug, Clone, Default)]
pub struct HomeStretch {
    /// The last look, and what the guest had written by then.
    last: Option<(Millis, ByteCount)>,
    /// For how long it has written much between any two looks.
    busy: Duration,
    has_lagged: bool,
}

const HOME_STRETCH: Duration = Duration::from_secs(60);
const LINK_SHARE: u64 = 5;
/// 1 MiB/s. A link that has had little to carry seems slower than it is, and to write a log must not count as much.
const BUSY_RATE_MIN: Bitrate = Bitrate(8 << 20);
const BUSY_FOR: Duration = Duration::from_secs(1);

impl HomeStretch {
    /// Takes all that the guest has `written` to its disks, and what the `link` has shown that it carries, a few times
    /// a second.
    pub fn handle_progress(
        &mut self,
        now: &MigrationProgress,
        written: ByteCount,
        link: Bitrate,
    ) -> Option<Lag> {
        let (at, before) = self.last.replace((now.elapsed, written))?;
        let span = Duration::from(now.elapsed.saturating_sub(at));
        let much = Bitrate(link.0 / LINK_SHARE).max(BUSY_RATE_MIN) * span;
        self.busy =
            if written.saturating_sub(before) >= much { self.busy + span } else { Duration::ZERO };
        // Pages that shrink, or are only named, say nothing of those to come.
        let is_near = now.disk_left + now.memory_left <= now.bandwidth.min(link) * HOME_STRETCH;
        // A mirror says nothing of its disk before it has looked through it.
        if now.disk_total == ByteCount::ZERO || !is_near || self.busy < BUSY_FOR {
            return None;
        }
        Some(if std::mem::replace(&mut self.has_lagged, true) { Lag::GoesOn } else { Lag::Begins })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In which second of an hour a mirror of `mib` first lags `so`. `each` second has MiB that are sent, and written.
    fn first(so: Lag, mib: u64, each: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let (mut mirror, mut total, mut left) = (Mirror::default(), mib, mib);
        (0..3_600).find(|&second| {
            let now = MigrationProgress {
                elapsed: Millis(second * 1_000),
                disk_total: ByteCount::mib(total),
                disk_left: ByteCount::mib(left),
                ..MigrationProgress::default()
            };
            let (sent, written) = each(second);
            (total, left) = (total + written, (left + written).saturating_sub(sent));
            mirror.handle_progress(&now) == Some(so)
        })
    }

    #[test]
    fn a_guest_that_writes_little_or_in_a_burst_is_left_alone() {
        assert_eq!(first(Lag::Begins, 10_000, |_| (12, 5)), None);
        let burst = |second| (12, if (60..80).contains(&second) { 100 } else { 0 });
        assert_eq!(first(Lag::Begins, 10_000, burst), None);
    }

    #[test]
    fn a_guest_that_writes_as_much_as_is_sent_has_to_write_through() {
        assert_eq!(first(Lag::Begins, 256, |_| (12, 12)), Some(4));
        assert_eq!(first(Lag::Stays, 256, |_| (12, 12)), Some(66));
    }

    #[test]
    fn so_has_one_on_a_small_disk_whose_writes_are_counted_only_now_and_then() {
        let in_lumps = |second| (2, if second % 8 == 7 { 16 } else { 0 });
        assert_eq!(first(Lag::Begins, 64, in_lumps), Some(16));
    }

    #[test]
    fn a_mirror_that_gains_slowly_is_not_given_up() {
        assert_eq!(first(Lag::Stays, 5_000, |_| (12, 10)), None);
    }

    #[test]
    fn so_has_one_that_always_has_a_block_under_way() {
        assert_eq!(first(Lag::Begins, 1, |_| (1, 1)), Some(2));
    }

    #[test]
    fn a_link_that_carries_nothing_says_nothing_of_the_guest() {
        assert_eq!(first(Lag::Begins, 256, |_| (0, 1)), None);
    }

    /// At which look, of two a second, a guest with so many MiB of disk and of memory has to write through on a link of
    /// 10 MiB/s. `each` look has KiB that it wrote.
    fn on_home_stretch(disk: u64, memory: u64, each: impl Fn(u64) -> u64) -> Option<u64> {
        let (mut stretch, mut written) = (HomeStretch::default(), ByteCount::gib(7));
        let link = ByteCount::mib(10) / Duration::from_secs(1);
        (0..disk / 5).find(|&look| {
            let now = MigrationProgress {
                elapsed: Millis(look * 500),
                disk_total: ByteCount::mib(disk),
                disk_left: ByteCount::mib(disk - look * 5),
                memory_left: ByteCount::mib(memory),
                // As after many pages that were only named.
                bandwidth: Bitrate(link.0 * 30),
                ..MigrationProgress::default()
            };
            written.0 += each(look) << 10;
            stretch.handle_progress(&now, written, link) == Some(Lag::Begins)
        })
    }

    #[test]
    fn a_guest_that_takes_a_fifth_of_the_link_writes_through_for_the_last_minute() {
        assert_eq!(on_home_stretch(250, 250, |_| 1_100), Some(2));
        assert_eq!(on_home_stretch(10_350, 250, |_| 1_100), Some(2_000));
        assert_eq!(on_home_stretch(250, 8_000, |_| 1_100), None, "its memory takes long");
    }

    #[test]
    fn one_that_takes_less_or_writes_now_and_then_does_not() {
        assert_eq!(on_home_stretch(250, 250, |_| 1_000), None);
        assert_eq!(on_home_stretch(250, 250, |look| if look % 10 == 3 { 9_000 } else { 0 }), None);
    }
}
