//! systemd readiness (`Type=notify`) and watchdog notifications. Without systemd they are no-ops.

use std::future::Future;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};

/// Notifies systemd that the daemon is ready.
pub fn ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Returns whether this process runs as a systemd service.
///
/// The presence of `SYSTEMD_EXEC_PID` is not enough, because child processes and even containers
/// inherit the variable. Its value must match this process's PID.
pub fn is_service() -> bool {
    let started = std::env::var("SYSTEMD_EXEC_PID").ok().and_then(|pid| pid.parse().ok());
    started == Some(std::process::id())
}

pub fn stopping() {
    notify(&[NotifyState::Stopping]);
}

/// Asks systemd to wait for another `time` before it kills this stopping daemon, and shows `status`.
pub fn delay_stop(time: Duration, status: &str) {
    let time_us = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
    notify(&[NotifyState::ExtendTimeoutUsec(time_us), NotifyState::Status(status)]);
}

/// Returns whether systemd is shutting the whole machine down. Blocks while it asks.
pub fn is_machine_stopping() -> bool {
    let mut systemctl = std::process::Command::new("systemctl");
    // A sandbox hides PID 1, by which systemctl would tell that it is not in a chroot.
    systemctl
        .arg("is-system-running")
        .env("SYSTEMD_IGNORE_CHROOT", "1")
        .env_remove("NOTIFY_SOCKET");
    let timeout = std::time::Duration::from_secs(10);
    is_service()
        && novacron_process::run(&mut systemctl, &[], timeout)
            .is_ok_and(|output| output.stdout == b"stopping\n")
}

/// Sends one keep-alive notification to the systemd watchdog.
pub fn alive() {
    notify(&[NotifyState::Watchdog]);
}

/// Periodically runs the health check `alive`, and notifies the systemd watchdog if the check
/// finishes in time. systemd therefore restarts a hung daemon. Never returns.
pub async fn feed_watchdog<F>(mut alive: impl FnMut() -> F)
where
    F: Future<Output = ()>,
{
    let Some(limit) = sd_notify::watchdog_enabled() else {
        return std::future::pending().await;
    };
    let mut ticks = tokio::time::interval((limit / 3).max(Duration::from_millis(100)));
    loop {
        ticks.tick().await;
        if tokio::time::timeout(limit / 3, alive()).await.is_ok() {
            self::alive();
        }
    }
}

/// Waits for SIGTERM or SIGINT.
pub async fn stop_requested() {
    let (Ok(mut term), Ok(mut interrupt)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = term.recv() => {}
        _ = interrupt.recv() => {}
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}
