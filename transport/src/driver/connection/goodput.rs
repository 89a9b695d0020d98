//! Goodput of the last second.

use std::time::{Duration, Instant};

use novacron_protocol::{Bitrate, ByteCount};

/// Measures sent payload bytes in one-second windows.
#[derive(Debug)]
pub(crate) struct Goodput {
    began: Instant,
    bytes: u64,
    last: Bitrate,
}

const SPAN: Duration = Duration::from_secs(1);

impl Goodput {
    pub(crate) fn new(now: Instant) -> Self {
        Self { began: now, bytes: 0, last: Bitrate::ZERO }
    }

    pub(crate) fn count(&mut self, now: Instant, bytes: u64) {
        self.roll(now);
        self.bytes += bytes;
    }

    /// Returns the goodput of the last completed measurement interval. Each interval lasts at least
    /// one second.
    pub(crate) fn rate(&mut self, now: Instant) -> Bitrate {
        self.roll(now);
        self.last
    }

    fn roll(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.began);
        if elapsed >= SPAN {
            self.last = ByteCount(self.bytes) / elapsed;
            (self.began, self.bytes) = (now, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goodput_reflects_last_second_and_drops_to_zero_when_idle() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut goodput = Goodput::new(start);
        for ms in 0..1_000 {
            goodput.count(at(ms), 125);
        }
        assert_eq!(goodput.rate(at(1_000)), Bitrate::mbit(1));
        assert_eq!(goodput.rate(at(1_500)), Bitrate::mbit(1));
        assert_eq!(goodput.rate(at(2_000)), Bitrate::ZERO);
    }
}
