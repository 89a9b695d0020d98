//! Reaps the test fleet's orphaned processes, in particular QEMU.
//!
//! QEMU daemonizes, so PID 1 would normally reap it. In a container or small VM, PID 1 may take two
//! seconds to do so. libvirt waits until QEMU is reaped, so this delay would add to the downtime of
//! each migration.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;
use std::{fs, thread};

use rustix::process::{
    Pid, WaitId, WaitIdOptions, WaitOptions, getpid, set_child_subreaper, waitid, waitpid,
};

/// Pause between scans for orphaned processes that have exited. A scan skips children that another
/// thread must reap. Such a child makes `waitid` return immediately, so the loop would spin without
/// the pause.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Makes this process the subreaper of its descendants and starts the reaping thread, once.
pub(super) fn start() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        if set_child_subreaper(Some(getpid())).is_ok() {
            thread::spawn(|| {
                loop {
                    // Block until a child exits, without reaping it.
                    let _ = waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
                    reap_orphans();
                    thread::sleep(POLL_INTERVAL);
                }
            });
        }
    });
}

/// Locks the set of PIDs that the orphan-reaping thread must skip. Each of these processes is
/// reaped by its own `Daemon` handle.
pub(super) fn owned_pids() -> MutexGuard<'static, BTreeSet<u32>> {
    static OWNED: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());
    OWNED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reaps exited child processes that belong to another Unix session, such as a daemonized QEMU.
/// Children in this process's session are reaped by the code that spawned them.
fn reap_orphans() {
    // The kernel reparents orphans to the main thread.
    let path = format!("/proc/self/task/{}/children", std::process::id());
    let children = fs::read_to_string(path).unwrap_or_default();
    let (owned, own_session) = (owned_pids(), session(std::process::id()));
    let orphans = children
        .split_whitespace()
        .filter_map(|pid| pid.parse().ok())
        .filter(|pid| !owned.contains(pid) && session(*pid) != own_session);
    for pid in orphans.filter_map(|pid| Pid::from_raw(pid.try_into().ok()?)) {
        let _ = waitpid(Some(pid), WaitOptions::NOHANG);
    }
}

/// Reads a process's session ID from `/proc`. rustix's `getsid` is unsuitable because it assumes a
/// nonzero ID, and in a container the ID can be 0.
fn session(pid: u32) -> Option<u32> {
    // The session ID is the fourth field after the command name: "4711 (qemu-system-x86) S parent
    // group session ...".
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(3)?.parse().ok()
}
