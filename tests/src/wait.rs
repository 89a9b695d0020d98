//! Polling helpers that wait for a condition instead of sleeping for a fixed time.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Minimum pause between two checks of the condition that a test is waiting for.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(300);
/// The pause between two polls is the duration of the previous poll times this factor. Slow polls
/// thus run less often and leave CPU time for the system under test.
const PAUSE_FACTOR: u32 = 3;

/// Calls `poll` until it returns a value. Errors are retried, because the target may be restarting.
///
/// # Errors
/// After `limit`, with `description` and the last error.
pub fn until<T>(
    description: &str,
    limit: Duration,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let poll_started = Instant::now();
        let seen = poll();
        if let Ok(Some(value)) = seen {
            return Ok(value);
        }
        if start.elapsed() >= limit {
            match seen {
                Err(error) => bail!("waited {limit:?} for {description}; last error: {error:#}"),
                Ok(_) => bail!("waited {limit:?} for {description}"),
            }
        }
        thread::sleep((poll_started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Like [`until`], for a boolean condition.
///
/// # Errors
/// If the condition does not become true within `limit`.
pub fn for_true(
    description: &str,
    limit: Duration,
    mut poll: impl FnMut() -> Result<bool>,
) -> Result<()> {
    until(description, limit, || Ok(poll()?.then_some(())))
}
