//! Probes that measure the emulated link through ordinary kernel sockets.
//!
//! The probes use plain UDP or kernel TCP, so the results do not depend on NovaCron's transport.
//! Sender and receiver are threads of one process and share a clock.

pub mod datagrams;
pub mod round_trips;
pub mod tcp;

use std::thread;
use std::time::{Duration, Instant};

/// Combined size of the IPv4 and UDP headers.
pub const UDP_HEADER_BYTES: usize = 28;

/// Sleeps until `time` without busy-waiting.
fn sleep_until(time: Instant) {
    let pause = time.saturating_duration_since(Instant::now());
    if !pause.is_zero() {
        thread::sleep(pause);
    }
}

/// Sorts `values` and returns the quantile `share` (0 to 1), or zero if there are no values.
pub fn quantile(values: &mut [Duration], share: f64) -> Duration {
    values.sort_unstable();
    let at = (values.len() as f64 * share) as usize;
    values.get(at.min(values.len().saturating_sub(1))).copied().unwrap_or_default()
}
