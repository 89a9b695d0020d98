//! systemd readiness (`Type=notify`) and watchdog notifications. Without systemd they are no-ops.

use std::future::Future;
use std::process::Command;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};

/// Time for one query. systemd is at its busiest when it stops all units at once.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
const QUERY_ATTEMPTS: u32 = 3;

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
    let mut systemctl = Command::new("systemctl");
    // A sandbox hides PID 1, by which systemctl would tell that it is not in a chroot.
    systemctl
        .arg("is-system-running")
        .env("SYSTEMD_IGNORE_CHROOT", "1")
        .env_remove("NOTIFY_SOCKET");
    is_service() && reports_stopping(&mut systemctl)
}

/// Asks systemd to `poweroff` or `reboot` the machine. Blocks until it has taken the request.
///
/// # Errors
/// If systemd refuses, or does not manage this process. A daemon that was started by hand or by a
/// test must not take the machine down.
pub fn stop_machine(verb: &str) -> std::io::Result<()> {
    if !is_service() {
        return Err(std::io::Error::other("this process is not a systemd service"));
    }
    let mut systemctl = Command::new("systemctl");
    // Unlike `systemctl poweroff`, this needs no logind, and no logged-in user can block it.
    systemctl
        .args(["--no-block", "--job-mode=replace-irreversibly", "start"])
        .arg(format!("{verb}.target"))
        .env("SYSTEMD_IGNORE_CHROOT", "1")
        .env_remove("NOTIFY_SOCKET");
    novacron_process::run(&mut systemctl, &[], QUERY_TIMEOUT)
        .and_then(novacron_process::stdout)
        .map(drop)
}

/// Returns a command that runs `program` outside this service's mount namespace and sandbox, with its
/// output and its exit status. systemd ends it after `timeout`.
pub fn outside_sandbox(program: &str, timeout: Duration) -> Command {
    if !is_service() {
        return Command::new(program);
    }
    let mut command = Command::new("systemd-run");
    command
        .args(["--quiet", "--wait", "--pipe", "--collect", "--no-ask-password"])
        .arg(format!("--property=RuntimeMaxSec={}", timeout.as_secs()))
        // The caller reports a failure and tries again. systemd would log a failed unit for each attempt.
        .arg("--property=LogLevelMax=err")
        .args(["--", program])
        .env("SYSTEMD_IGNORE_CHROOT", "1")
        .env_remove("NOTIFY_SOCKET");
    command
}

/// Runs `query` until it prints the system's state. Taking silence for "running" would leave the
/// guests to be killed with their host.
fn reports_stopping(query: &mut Command) -> bool {
    for attempt in 1..=QUERY_ATTEMPTS {
        delay_stop(2 * QUERY_TIMEOUT, "stopping");
        let state = novacron_process::run(query, &[], QUERY_TIMEOUT).map(|output| output.stdout);
        match state.unwrap_or_default().trim_ascii() {
            b"" | b"unknown" => {
                tracing::warn!(attempt, "cannot ask systemd whether the host stops");
            }
            state => return state == b"stopping",
        }
    }
    false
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unanswered_query_is_repeated() {
        for (state, expected) in [("stopping", true), ("degraded", false)] {
            let (dir, mut query) = (tempfile::tempdir().unwrap(), Command::new("sh"));
            let script = "mkdir first || { mkdir second && echo unknown; } || echo $0";
            query.args(["-c", script, state]).current_dir(&dir);
            assert_eq!(reports_stopping(&mut query), expected);
        }
    }
}
