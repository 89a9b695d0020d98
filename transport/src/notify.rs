//! Async helper that waits until a condition holds.

use tokio::sync::Notify;

/// Calls `check` now and after each [`Notify::notify_waiters`], until it returns a value.
pub(crate) async fn wait_for<T>(notify: &Notify, mut check: impl FnMut() -> Option<T>) -> T {
    loop {
        // The future sees every `notify_waiters` after its creation, so create it before checking.
        let notified = notify.notified();
        if let Some(value) = check() {
            return value;
        }
        notified.await;
    }
}
