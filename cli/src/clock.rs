//! Wall-clock access, used to show ages and to detect clock skew.

use std::time::{SystemTime, UNIX_EPOCH};

use novacron_protocol::Timestamp;

/// Returns the current wall-clock time.
#[expect(clippy::disallowed_methods, reason = "this is the clock module")]
pub(crate) fn wall() -> Timestamp {
    timestamp(SystemTime::now())
}

/// Converts a system time to milliseconds since the Unix epoch.
pub(crate) fn timestamp(time: SystemTime) -> Timestamp {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
