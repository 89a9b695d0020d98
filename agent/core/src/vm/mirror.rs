//! Whether the copy of a guest's disks on another host catches up with the guest.
//!
//! QEMU's mirror sends in the background what the guest has written, and memory follows only once nothing at all is
//! left or under way. That moment never comes for a guest that writes faster than the link carries, nor for one that
//! writes a single block in every round trip. Such a guest has to *write through*: each write waits for the other host.
//!
//! That cannot be taken back, so a burst must not cause it. The way is judged in stretches, each of a second and a
//! sixteenth of what is left at least. The mirror *lags* in one in which the guest added more than half of what was sent,
//! which is QEMU's own rule for memory.

use novacron_protocol::migration::MigrationProgress;
use novacron_protocol::{ByteCount, Millis};

/// The disks of one guest on their way.
#[derive(Debug, Clone, Default)]
pub struct Mirror {
    /// How things stood when this stretch began.
    began: Option<MigrationProgress>,
    /// Stretches in which it lagged, less those after them in which it did not.
    lags: u32,
}

/// How a [`Mirror`] fares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Convergence {
    Gains,
    /// The guest should write through.
    Lags,
    /// It has lagged for so long that waiting is of no use, and memory waits for it.
    Stuck,
}

const STRETCH_MIN: Millis = Millis(1_000);
const STRETCHES: u64 = 16;
/// One may be a second disk that has joined the first.
const LAGS: u32 = 2;
const STUCK: u32 = 32;

impl Mirror {
    /// Takes what the hypervisor says, a few times a second.
    pub fn handle_progress(&mut self, now: &MigrationProgress) -> Convergence {
        if now.disk_left == ByteCount::ZERO {
            *self = Self::default();
            return Convergence::Gains;
        }
        let began = *self.began.get_or_insert(*now);
        let added = now.disk_total.saturating_sub(began.disk_total);
        let sent = (began.disk_left + added).saturating_sub(now.disk_left);
        let is_over = now.elapsed.saturating_sub(began.elapsed) >= STRETCH_MIN
            && sent.0 > began.disk_left.0 / STRETCHES;
        if is_over {
            self.lags = self.lags.saturating_add_signed(if added.0 > sent.0 / 2 { 1 } else { -1 });
            self.began = Some(*now);
        }
        match self.lags {
            STUCK.. if now.memory_sent == ByteCount::ZERO => Convergence::Stuck,
            LAGS.. => Convergence::Lags,
            _ => Convergence::Gains,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Convergence::{Lags, Stuck};
    use super::*;

    /// In which second of an hour a mirror of `mib` first fares `so`. `each` second has MiB that are sent, and written.
    fn first(so: Convergence, mib: u64, each: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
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
            mirror.handle_progress(&now) == so
        })
    }

    #[test]
    fn a_guest_that_writes_little_or_in_a_burst_is_left_alone() {
        assert_eq!(first(Lags, 10_000, |_| (12, 5)), None);
        let burst = |second| (12, if (60..80).contains(&second) { 100 } else { 0 });
        assert_eq!(first(Lags, 10_000, burst), None);
    }

    #[test]
    fn a_guest_that_writes_as_much_as_is_sent_has_to_write_through() {
        assert_eq!(first(Lags, 256, |_| (12, 12)), Some(4));
        assert_eq!(first(Stuck, 256, |_| (12, 12)), Some(64));
    }

    #[test]
    fn so_has_one_that_always_has_a_block_under_way() {
        assert_eq!(first(Lags, 1, |_| (1, 1)), Some(2));
    }

    #[test]
    fn a_link_that_carries_nothing_says_nothing_of_the_guest() {
        assert_eq!(first(Lags, 256, |_| (0, 1)), None);
    }
}
