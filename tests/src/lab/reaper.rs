//! Reaps exited QEMU processes.
//!
//! QEMU daemonizes and is normally reaped by PID 1, which in a container may poll only every two
//! seconds. libvirt waits for the process to disappear, so that delay would add to migration
//! downtime.

use std::sync::Once;
use std::time::Duration;
use std::{fs, thread};

use rustix::process::{
    Pid, WaitId, WaitIdOptions, WaitOptions, getpid, set_child_subreaper, waitid, waitpid,
};

/// Poll interval while other zombies await their own parent thread. Short compared with measured
/// downtimes.
const PAUSE: Duration = Duration::from_millis(5);
/// Prefix of QEMU's process name, which the kernel truncates.
const QEMU: &str = "qemu-system";

/// Makes this process a child subreaper and starts the reaping thread.
pub(super) fn start() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        if set_child_subreaper(Some(getpid())).is_ok() {
            thread::spawn(|| {
                loop {
                    // Block until any child exits, without reaping it.
                    let _ = waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
                    // `NOHANG` skips guests that are still running.
                    for pid in guests() {
                        let _ = waitpid(Some(pid), WaitOptions::NOHANG);
                    }
                    thread::sleep(PAUSE);
                }
            });
        }
    });
}

/// Lists child QEMU processes started by libvirt, recognized by their separate session.
fn guests() -> Vec<Pid> {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let children = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    let ids: Vec<String> = children
        .flat_map(|ids| ids.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
        .collect();
    let ours = name_and_session("self").map(|(_, session)| session);
    let is_guest = |id: &String| {
        name_and_session(id)
            .is_some_and(|(name, session)| name.starts_with(QEMU) && Some(session) != ours)
    };
    let ids = ids.into_iter().filter(is_guest);
    ids.filter_map(|id| id.parse().ok()).filter_map(Pid::from_raw).collect()
}

/// Reads a process's name and session ID from `/proc`. rustix's `getsid` cannot return session 0,
/// which occurs in containers.
fn name_and_session(process: &str) -> Option<(String, u32)> {
    // "4711 (qemu-system-x86) S parent group session ..."
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
    Some((name.to_owned(), rest.split(' ').nth(3)?.parse().ok()?))
}
