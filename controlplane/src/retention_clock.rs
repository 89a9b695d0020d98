//! The time by which history expires. It follows the wall clock, but never jumps ahead.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_atomic_file::Fsync;
use novacron_protocol::Timestamp;

const SAVE_INTERVAL: Duration = Duration::from_secs(3_600);
const LAG_WARNING_MS: u64 = 86_400_000;

/// A clock that runs at most a quarter faster than the monotonic clock. It is saved, because a
/// wrong wall clock after a restart looks the same as a long downtime.
#[derive(Debug)]
pub(crate) struct RetentionClock {
    path: PathBuf,
    reached: Option<Timestamp>,
    /// The monotonic time of the previous reading.
    read_at: Duration,
    save_at: Duration,
}

impl RetentionClock {
    /// Resumes from the time saved in `dir`. Without one, trusts the first wall-clock time.
    pub(crate) fn load(dir: &Path, now: Duration) -> Self {
        let path = dir.join("retention-clock");
        let saved = fs::read_to_string(&path).unwrap_or_default();
        Self { path, reached: saved.parse().ok().map(Timestamp), read_at: now, save_at: now }
    }

    /// Returns the retention time at the monotonic time `now`. It is never after `wall`. Blocks.
    pub(crate) fn advance(&mut self, wall: Timestamp, now: Duration) -> Timestamp {
        let step_ms = (now.saturating_sub(self.read_at) * 5 / 4).as_millis() as u64;
        let before = self.reached.unwrap_or(wall);
        let reached = wall.clamp(before, Timestamp(before.0.saturating_add(step_ms)));
        (self.reached, self.read_at) = (Some(reached), now);
        if now >= self.save_at {
            self.save_at = now + SAVE_INTERVAL;
            let (text, lag_ms) = (reached.0.to_string(), wall.0.saturating_sub(reached.0));
            if let Err(error) =
                novacron_atomic_file::replace(&self.path, text.as_bytes(), Fsync::Yes)
            {
                tracing::warn!(path = %self.path.display(), %error, "cannot save the retention clock");
            }
            if lag_ms > LAG_WARNING_MS {
                tracing::warn!(lag_ms, "history expires late after a clock jump or downtime");
            }
        }
        reached.min(wall)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jumps_are_not_followed_even_across_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        // Each reading is the wall-clock, monotonic and expected time, in hours.
        let run = |readings: &[(u64, u64, u64)]| {
            let mut clock = RetentionClock::load(dir.path(), Duration::ZERO);
            for &(wall, now, expected) in readings {
                let at =
                    clock.advance(Timestamp(wall * 3_600_000), Duration::from_secs(now * 3_600));
                assert_eq!(at, Timestamp(expected * 3_600_000));
            }
        };
        run(&[(100, 0, 100), (90_000, 4, 105), (1, 5, 1), (109, 9, 109)]);
        run(&[(90_000, 0, 109), (115, 4, 114), (119, 8, 119)]);
    }
}
