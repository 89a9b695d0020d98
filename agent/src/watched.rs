//! Helper for values published through `tokio::sync::watch`.

use tokio::sync::watch;

/// Stores `value`, and wakes the receivers only if it differs from the current value.
pub(crate) fn publish<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current);
}
