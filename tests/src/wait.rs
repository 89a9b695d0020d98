//! Waiting for a state instead of for time to pass.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Between two looks at a state: short beside what is waited for,
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(300);
/// and so many times as long as the last look. Most start a program, and take the processor from what is waited for.
const PAUSE_LOOKS: u32 = 3;

/// Looks until `look` gives a value, and fails with what was waited for when `limit` has passed.
///
/// An error of `look` counts as "not yet" and is named if the limit passes: what is asked may be
/// restarting.
pub fn until<T>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let looked = Instant::now();
        let seen = look();
        if let Ok(Some(value)) = seen {
            return Ok(value);
        }
        if start.elapsed() >= limit {
            match seen {
                Err(error) => bail!("waited {limit:?} for {what}; at last: {error:#}"),
                Ok(_) => bail!("waited {limit:?} for {what}"),
            }
        }
        thread::sleep((looked.elapsed() * PAUSE_LOOKS).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// [`until`] for a plain yes or no.
pub fn for_true(what: &str, limit: Duration, mut look: impl FnMut() -> Result<bool>) -> Result<()> {
    until(what, limit, || Ok(look()?.then_some(())))
}
