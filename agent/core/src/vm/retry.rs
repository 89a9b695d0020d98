//! The last error of a VM, and the delays before a retry.

use std::time::Duration;

use novacron_protocol::Name;
use novacron_protocol::limits::{SHORT_REASON_LEN_MAX, TEXT_LEN_MAX};
use novacron_protocol::types::backoff::Backoff;

use super::transition::VmStep;

/// The last error of a VM and the time of the next retry.
#[derive(Debug)]
pub(super) struct RetryState {
    pub(super) kind: RetryKind,
    pub(super) step: Option<VmStep>,
    pub(super) reason: String,
    pub(super) missing_disks: Vec<Name>,
    /// Time of the next retry; `None` once the retry is due.
    pub(super) until: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryKind {
    Failed,
    Waiting,
    /// The guest stopped without a request from the reconciler.
    Crashed,
}

/// Initial and maximum delay before retrying a VM task that ended with `TaskOutcome::Rejected`.
/// The delays are long because such errors rarely clear by themselves.
pub(super) const FAILED_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(10), max: Duration::from_secs(300) };
/// Initial and maximum retry delay while a dependency is unavailable, short enough to notice a
/// recovered link within seconds.
pub(super) const WAITING_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(1), max: Duration::from_secs(8) };
/// Initial and maximum restart delay for a crashed guest, so that a boot loop does not load the
/// host.
pub(super) const CRASHED_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(1), max: Duration::from_secs(64) };

/// Shortens the reason for a failure to the length that a report allows.
pub(super) fn truncate_reason(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_LEN_MAX));
    text
}

/// Like [`truncate_reason`], for the failure of a health check, download or rebuild.
pub(crate) fn shorten_reason(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(SHORT_REASON_LEN_MAX));
    text
}
