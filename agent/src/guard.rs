//! The guard: a small process beside the agent that ends protected guests when their lease ends.
//!
//! The agent stops them in time by itself. But an agent may be killed or hang, and so may libvirtd,
//! and guests run on; then another host would start them a second time. The guard knows nothing but
//! the [`LeaseFile`], the clock and the processes: no network, no libvirt, no thread but its own.
//! An agent takes no lease while there is no guard, so one of the two is always there to act.
//!
//! Where it has a watchdog device, it feeds that only while the reset would come before the lease of any guest ends.

mod watchdog;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use novacron_daemon::{clock, systemd};
use novacron_protocol::VmId;
use novacron_protocol::lease::KILL_LEAD;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::lease_file::{Held, LeaseFile};
use watchdog::Watchdog;
pub(crate) use watchdog::is_watchdog;

/// Held by the guard for as long as it lives.
const LOCK: &str = "guard.lock";
/// Where libvirt notes the process of each QEMU domain that runs, in a file `*.pid`.
pub(crate) const PIDS_DIR: &str = "/run/libvirt/qemu";
/// How often the file is read. Less than the time between the kill and the end of a lease.
const INTERVAL: Duration = Duration::from_millis(200);

/// Guards the VMs of the agent in `data_dir` until `stop` comes. Waits first while another guard does.
///
/// While it withholds its watchdog's meals it stays beyond `stop`: to close the device would put the reset off.
pub async fn run(
    data_dir: &Path,
    watchdog: Option<&Path>,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let lock = File::create(data_dir.join(LOCK))?;
    flock(&lock, FlockOperation::LockExclusive)?;
    let file = LeaseFile::open(data_dir)?;
    let mut held = file.read()?;
    let (mut watchdog, mut stop) = (watchdog.map(Watchdog::new), pin!(stop));
    let sooner = if watchdog.is_some() { watchdog::KILL_SOONER } else { Duration::ZERO };
    systemd::ready("guards");
    tracing::info!(vms = held.guarded.len(), "guards the VMs that need a lease");
    let mut is_stopping = false;
    loop {
        match file.read() {
            Ok(read) => held = read,
            // What was known before still counts.
            Err(error) => tracing::error!(%error, "cannot read until when the lease lasts"),
        }
        let (pids_dir, now) = (Path::new(PIDS_DIR), clock::since_boot());
        kill(pids_dir, &due(&held, now + sooner));
        let may_go_on = || may_live_until(pids_dir, &held, clock::since_boot() + watchdog::TIMEOUT);
        if let Some(watchdog) = watchdog.as_mut().filter(|_| may_go_on()) {
            watchdog.feed();
        }
        systemd::alive();
        tokio::select! {
            () = &mut stop, if !is_stopping => is_stopping = true,
            () = tokio::time::sleep(INTERVAL) => {}
        }
        if is_stopping && (watchdog.is_none() || may_go_on()) {
            return watchdog.map_or(Ok(()), Watchdog::disarm);
        }
    }
}

/// The VMs that may not be left running `at` that time.
fn due(held: &Held, at: Duration) -> BTreeSet<VmId> {
    held.guarded.iter().filter(|vm| held.kill_at(vm) <= at).map(|vm| vm.id).collect()
}

/// Whether no guest runs whose lease ends before `reset`.
fn may_live_until(pids_dir: &Path, held: &Held, reset: Duration) -> bool {
    guests(pids_dir, &due(held, reset.saturating_sub(KILL_LEAD))).next().is_none()
}

/// Ends the processes that run any of `vms`.
fn kill(pids_dir: &Path, vms: &BTreeSet<VmId>) {
    for (vm, process) in guests(pids_dir, vms) {
        match pidfd_send_signal(process, Signal::KILL) {
            Ok(()) => tracing::warn!(%vm, "killed: its lease is over"),
            Err(Errno::SRCH) => {}
            Err(error) => {
                tracing::error!(%vm, %error, "its lease is over, and it cannot be killed");
            }
        }
    }
}

/// The processes that run any of `vms`. What it cannot tell is no reason to leave others alone.
fn guests(pids_dir: &Path, vms: &BTreeSet<VmId>) -> impl Iterator<Item = (VmId, OwnedFd)> {
    let entries = (!vms.is_empty()).then(|| fs::read_dir(pids_dir));
    if let Some(Err(error)) = &entries
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::error!(%error, "cannot look for guests");
    }
    let files =
        entries.and_then(Result::ok).into_iter().flatten().flatten().map(|entry| entry.path());
    let guest = |file: PathBuf| {
        guest_of(&file).unwrap_or_else(|error| {
            tracing::error!(file = %file.display(), %error, "may have to be killed");
            None
        })
    };
    let noted = files.filter(|file| file.extension().is_some_and(|ending| ending == "pid"));
    noted.filter_map(guest).filter(|(vm, _)| vms.contains(vm))
}

/// The guest whose process is noted in `file`, if there is one. Its name says nothing: a domain that was adopted has
/// one of its own until its next start.
fn guest_of(file: &Path) -> io::Result<Option<(VmId, OwnedFd)>> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let Some(pid) = text.trim().parse().ok().and_then(Pid::from_raw) else {
        return Err(io::Error::other(format!("its process is noted as {text:?}")));
    };
    // Opened before it is looked at: a pid may be used again, this handle never means another.
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Ok(None),
        other => other?,
    };
    let command = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
    let command = String::from_utf8_lossy(&command);
    let mut words = command.split('\0').skip_while(|word| *word != "-uuid");
    Ok(words.nth(1).and_then(|id| id.parse().ok()).map(|vm| (vm, process)))
}

/// The guard as its agent sees it.
#[derive(Debug)]
pub struct Guard {
    lock: PathBuf,
    /// How one is started where no service manager does that.
    program: Option<(PathBuf, PathBuf)>,
    started: Option<Child>,
}

impl Guard {
    /// `program` is the agent's own binary and its configuration, if the agent is to start the guard.
    pub fn new(data_dir: &Path, program: Option<(PathBuf, PathBuf)>) -> Self {
        Self { lock: data_dir.join(LOCK), program, started: None }
    }

    /// Whether there is one; begins to start one if not.
    pub fn is_there(&mut self) -> io::Result<bool> {
        let lock = File::create(&self.lock)?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(true),
            other => other?,
        }
        drop(lock);
        let starting =
            self.started.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)));
        if let Some((program, config)) = self.program.as_ref().filter(|_| !starting) {
            let mut command = Command::new(program);
            command.arg("guard").arg("--config").arg(config).stdin(Stdio::null());
            // What ends the agent's group does not end it.
            std::os::unix::process::CommandExt::process_group(&mut command, 0);
            self.started = Some(command.spawn()?);
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Instant;

    use super::*;
    use crate::lease_file::GuardedVm;
    use crate::testing::vm_id;

    /// A process that has the id of `vm` on its command line as QEMU has, noted where libvirt would.
    fn guest(dir: &Path, vm: VmId) -> Child {
        let mut guest = Command::new("sh");
        guest.args(["-c", "read line", "sh", "-uuid", &vm.to_string()]);
        let guest = guest.stdin(Stdio::piped()).spawn().unwrap();
        fs::write(dir.join("Old One.pid"), guest.id().to_string()).unwrap();
        // A process that has just begun has no command line for a moment.
        let command = format!("/proc/{}/cmdline", guest.id());
        while !fs::read_to_string(&command).unwrap().contains(&vm.to_string()) {
            thread::sleep(Duration::from_millis(1));
        }
        guest
    }

    #[test]
    fn the_process_of_the_vm_is_killed_and_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let kill = |ids: [u64; 2]| {
            let vms = ids.map(vm_id).into();
            let found: Vec<VmId> = guests(dir.path(), &vms).map(|(vm, _)| vm).collect();
            kill(dir.path(), &vms);
            found
        };
        assert_eq!(kill([1, 2]), []);
        let mut guest = guest(dir.path(), vm_id(1));
        fs::write(dir.path().join("broken.pid"), "?").unwrap();
        assert_eq!(kill([2, 3]), [], "another's");
        assert!(guest.try_wait().unwrap().is_none());
        assert_eq!(kill([1, 2]), [vm_id(1)]);
        assert!(!guest.wait().unwrap().success());
        assert_eq!(kill([1, 2]), []);
    }

    #[test]
    fn a_machine_outlives_the_lease_of_a_guest_only_without_that_guest() {
        let dir = tempfile::tempdir().unwrap();
        let file = LeaseFile::open(dir.path()).unwrap();
        let guarded = GuardedVm { id: vm_id(1), name: "web1".parse().unwrap(), since: None };
        file.write(Some(Duration::ZERO), vec![guarded]).unwrap();
        let (held, end) = (file.read().unwrap(), novacron_protocol::lease::LIFE);
        let mut guest = guest(dir.path(), vm_id(1));
        assert!(may_live_until(dir.path(), &held, end - INTERVAL));
        assert!(!may_live_until(dir.path(), &held, end));
        guest.kill().unwrap();
        guest.wait().unwrap();
        assert!(may_live_until(dir.path(), &held, end));
    }

    #[test]
    fn an_agent_sees_whether_a_guard_lives() {
        let dir = tempfile::tempdir().unwrap();
        let mut guard = Guard::new(dir.path(), None);
        assert!(!guard.is_there().unwrap());
        let lock = File::create(dir.path().join(LOCK)).unwrap();
        flock(&lock, FlockOperation::LockExclusive).unwrap();
        assert!(guard.is_there().unwrap());
        drop(lock);
        // A process that another test is just starting has the lock too, until it has become another program.
        let deadline = Instant::now() + Duration::from_secs(20);
        while guard.is_there().unwrap() {
            assert!(Instant::now() < deadline, "one that is gone is still seen");
            thread::yield_now();
        }
    }
}
