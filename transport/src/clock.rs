//! The crate's only wall clock, used for certificate validity and to align congestion probes. All
//! other timing uses tokio's monotonic clock.

use std::time::{Duration, SystemTime};

use novacron_protocol::Timestamp;

/// Maximum sleep before a wall-clock deadline is checked again, so that clock corrections take
/// effect.
pub(crate) const RECHECK_AFTER: Duration = Duration::from_secs(60);

/// Returns the current wall-clock time.
pub(crate) fn now() -> Timestamp {
    #[expect(clippy::disallowed_methods, reason = "this is the clock module")]
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    Timestamp(since_epoch.map_or(0, |span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX)))
}
