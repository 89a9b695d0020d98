//! The clocks of a simulated machine.
//!
//! Simulation times are durations since the start. A machine's monotonic clock drifts, and its wall
//! clock can also jump.

use std::time::Duration;

use novacron_protocol::Timestamp;

/// The true wall-clock time at the start of the simulation.
const START_TIME: Timestamp = Timestamp(1_800_000_000_000);

#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// Simulation time at which the clock's drift rate last changed.
    since: Duration,
    reading: Duration,
    rate_permille: u32,
    wall_ahead_ms: i64,
}

impl Clock {
    pub fn new() -> Self {
        let (since, reading) = (Duration::ZERO, Duration::ZERO);
        Self { since, reading, rate_permille: 1000, wall_ahead_ms: 0 }
    }

    /// Returns the value of this machine's monotonic clock at simulation time `now`.
    pub fn read(&self, now: Duration) -> Duration {
        self.reading + (now - self.since) * self.rate_permille / 1000
    }

    /// Returns the simulation time at which this machine's monotonic clock will show `reading`.
    pub fn when(&self, reading: Duration) -> Duration {
        let left = reading.saturating_sub(self.reading);
        self.since + left * 1000 / self.rate_permille + Duration::from_nanos(1)
    }

    pub fn timestamp(&self, now: Duration) -> Timestamp {
        let ms = self.read(now).as_millis() as u64;
        Timestamp((START_TIME.0 + ms).saturating_add_signed(self.wall_ahead_ms))
    }

    pub fn set_rate(&mut self, now: Duration, permille: u32) {
        (self.reading, self.since) = (self.read(now), now);
        self.rate_permille = permille;
    }

    /// Sets the offset of the wall clock.
    pub fn set_wall(&mut self, ahead_ms: i64) {
        self.wall_ahead_ms = ahead_ms;
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn when_is_the_inverse_of_read() {
        let mut clock = Clock::new();
        let second = Duration::from_secs(1);
        clock.set_rate(second, 1_103);
        clock.set_rate(second * 3, 907);
        for ms in [3_207, 4_000, 99_999] {
            let reading = Duration::from_millis(ms);
            let when = clock.when(reading);
            assert!(clock.read(when) >= reading, "{ms}");
            assert!(clock.read(when) < reading + Duration::from_micros(1), "{ms}");
        }
    }
}
