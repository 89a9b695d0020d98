//! Keeps the traffic to remote repositories within this host's share of the site's bandwidth cap.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use novacron_daemon::clock;
use novacron_protocol::{Bitrate, ByteCount};
use novacron_repository::store::{Direction, Throttle};
use parking_lot::Mutex;

/// Unused bandwidth is saved for this long, which covers the pause between two requests.
const BURST: Duration = Duration::from_millis(200);
/// Bandwidth is reserved in slices of this length, so that threads take turns and a new limit
/// applies soon.
const SLICE: Duration = Duration::from_millis(20);
/// IP, TCP and TLS headers add about one byte to this many bytes of data.
const BYTES_PER_HEADER_BYTE: u64 = 27;

/// Rate limiters for `[upload, download]`, shared by all repositories. Unlimited by default.
#[derive(Debug, Default)]
pub(crate) struct LinkThrottle([Mutex<RateLimiter>; 2]);

#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    pub(super) limit: Option<Bitrate>,
    reserved_until: Duration,
    pub(super) transferred: ByteCount,
}

impl LinkThrottle {
    /// Returns the hook for a remote object store. It blocks until the bytes may be transferred.
    pub(crate) fn hook(self: &Arc<Self>) -> Throttle {
        let this = Arc::clone(self);
        Arc::new(move |direction: Direction, bytes: usize| {
            let limiter = match direction {
                Direction::Upload => &this.0[0],
                Direction::Download => &this.0[1],
            };
            let mut remaining = ByteCount(bytes as u64 + bytes as u64 / BYTES_PER_HEADER_BYTE);
            while remaining > ByteCount::ZERO {
                let wait = limiter.lock().reserve(clock::since_boot(), &mut remaining);
                thread::sleep(wait);
            }
        })
    }

    /// Returns the bytes transferred since the last call, as `[upload, download]`.
    pub(crate) fn take_transferred(&self) -> [ByteCount; 2] {
        self.0.each_ref().map(|limiter| std::mem::take(&mut limiter.lock().transferred))
    }

    /// Sets the limits for `[upload, download]`.
    pub(crate) fn set_limits(&self, limits: [Option<Bitrate>; 2]) {
        for (limiter, limit) in self.0.iter().zip(limits) {
            limiter.lock().limit = limit;
        }
    }
}

impl RateLimiter {
    /// Takes up to one slice from `remaining`, and returns the time to wait for it.
    pub(super) fn reserve(&mut self, now: Duration, remaining: &mut ByteCount) -> Duration {
        let Some(limit) = self.limit else {
            self.transferred += std::mem::take(remaining);
            return Duration::ZERO;
        };
        let slice = (limit * SLICE).max(ByteCount(1));
        let bytes = slice.min(*remaining);
        *remaining = remaining.saturating_sub(bytes);
        self.transferred += bytes;
        self.reserved_until = self.reserved_until.max(now.saturating_sub(BURST))
            + SLICE.mul_f64(bytes.0 as f64 / slice.0 as f64);
        self.reserved_until.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_takes_the_time_that_the_limit_requires() {
        let mut limiter = RateLimiter { limit: Some(Bitrate::mbit(8)), ..RateLimiter::default() };
        let (mut now, mut remaining) = (Duration::from_secs(60), ByteCount(9_000_000));
        while remaining > ByteCount(6_000_000) {
            now += limiter.reserve(now, &mut remaining);
        }
        assert_eq!(now, Duration::from_secs(63) - BURST);
        limiter.limit = None;
        assert_eq!(limiter.reserve(now, &mut remaining), Duration::ZERO);
        assert_eq!(limiter.transferred, ByteCount(9_000_000));
    }

    #[test]
    fn traffic_is_counted_by_direction_with_its_headers() {
        let throttle = Arc::new(LinkThrottle::default());
        throttle.hook()(Direction::Download, 2_700);
        assert_eq!(throttle.take_transferred(), [ByteCount::ZERO, ByteCount(2_800)]);
        assert_eq!(throttle.take_transferred(), [ByteCount::ZERO; 2]);
    }
}
