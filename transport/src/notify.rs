//! Async helper that waits until a condition holds.

use tokio::sync::Notify;

/// Calls `check` now and after each [`Notify::notify_waiters`], until it returns a value.
pub(crate) async fn wait_for<T>(notify: &Notify, mut check: impl FnMut() -> Option<T>) -> T {
    loop {
        // Subscribe before calling `check`, so that a notification between the check and the
        // `await` is not lost.
        let notified = notify.notified();
        if let Some(value) = check() {
            return value;
        }
        notified.await;
    }
}
