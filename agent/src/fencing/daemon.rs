//! The fencer: a small process that kills lease-protected guests when the host's lease expires.
//!
//! The agent normally stops these guests itself. But guests keep running if the agent or libvirtd
//! hangs or dies, and another host would then start a second instance. The fencer depends only on
//! the [`LeaseFile`], the clock and the process table. If the fencer is down, the agent stops
//! renewing the lease.
//!
//! An optional hardware watchdog resets the host if a guest cannot be killed. The fencer stops
//! feeding the watchdog early enough for the reset to happen before that guest's lease expires.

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
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::fencing::lease_file::{FencedVms, LeaseFile};
use crate::files;
use crate::hypervisor::libvirt::PIDS_DIR;
use watchdog::Watchdog;
pub(crate) use watchdog::is_watchdog;

/// Lock file that the fencer holds while it runs.
const LOCK: &str = "fencer.lock";
/// Interval at which the fencer reads the lease file. VMs are due to be killed a tenth of the lease
/// before it expires, which is at least 300 ms.
const INTERVAL: Duration = Duration::from_millis(100);

/// Runs the fencer until `stop` completes. The fencer reads the lease file in `data_dir`. Shortly
/// before the host's lease expires, it kills the VMs that depend on the lease. If another fencer is
/// running, this function first waits for it to exit.
///
/// If a VM cannot be killed, the fencer lets the hardware watchdog reset the host. While that reset
/// is pending, the fencer keeps running even after `stop`. Exiting would close the watchdog device,
/// which restarts its timer and delays the reset.
///
/// # Errors
/// If the lock or lease file cannot be opened, or the watchdog cannot be disarmed.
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
    systemd::ready("monitoring the lease");
    tracing::info!(vms = held.protected.len(), "fencer started");
    let mut is_stopping = false;
    loop {
        match file.read() {
            Ok(read) => held = read,
            // Keep enforcing the last lease that was read.
            Err(error) => tracing::error!(%error, "cannot read lease file"),
        }
        let (pids_dir, now) = (Path::new(PIDS_DIR), clock::since_boot());
        kill(pids_dir, &due(&held, now + sooner));
        let may_feed = || may_live_until(pids_dir, &held, clock::since_boot() + watchdog::TIMEOUT);
        if let Some(watchdog) = watchdog.as_mut().filter(|_| may_feed()) {
            watchdog.feed();
        }
        systemd::alive();
        tokio::select! {
            () = &mut stop, if !is_stopping => is_stopping = true,
            () = tokio::time::sleep(INTERVAL) => {}
        }
        if is_stopping && (watchdog.is_none() || may_feed()) {
            return watchdog.map_or(Ok(()), Watchdog::disarm);
        }
    }
}

/// Returns the VMs that must be killed by time `at` unless the host's lease is renewed.
fn due(vms: &FencedVms, at: Duration) -> BTreeSet<VmId> {
    vms.protected.iter().copied().filter(|_| vms.held.lease.kill_at() <= at).collect()
}

/// Returns whether it is safe to feed the hardware watchdog, which postpones the host's reset until
/// the time `reset`. Feeding is safe if no running guest depends on a lease that expires before
/// that time.
fn may_live_until(pids_dir: &Path, vms: &FencedVms, reset: Duration) -> bool {
    reset < vms.held.lease.expires_at || guests(pids_dir, &due(vms, reset)).next().is_none()
}

/// Kills the QEMU processes of `vms`.
fn kill(pids_dir: &Path, vms: &BTreeSet<VmId>) {
    for (vm, process) in guests(pids_dir, vms) {
        match pidfd_send_signal(process, Signal::KILL) {
            Ok(()) => tracing::warn!(%vm, "killed VM: lease expired"),
            Err(Errno::SRCH) => {}
            Err(error) => {
                tracing::error!(%vm, %error, "cannot kill VM whose lease expired");
            }
        }
    }
}

/// Returns pidfds for the QEMU processes of `vms`. Unreadable pid files are logged and skipped.
fn guests(pids_dir: &Path, vms: &BTreeSet<VmId>) -> impl Iterator<Item = (VmId, OwnedFd)> {
    let entries = (!vms.is_empty()).then(|| fs::read_dir(pids_dir));
    if let Some(Err(error)) = &entries
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::error!(%error, "cannot list libvirt's pid files");
    }
    let files =
        entries.and_then(Result::ok).into_iter().flatten().flatten().map(|entry| entry.path());
    let guest = |file: PathBuf| {
        guest_of(&file).unwrap_or_else(|error| {
            tracing::error!(file = %file.display(), %error, "cannot identify guest that may need fencing");
            None
        })
    };
    let noted = files.filter(|file| file.extension().is_some_and(|ending| ending == "pid"));
    noted.filter_map(guest).filter(|(vm, _)| vms.contains(vm))
}

/// Returns the VM and process that a pid file refers to. The VM is identified by QEMU's `-uuid`
/// argument, because an adopted domain keeps its original name until its next start.
fn guest_of(file: &Path) -> io::Result<Option<(VmId, OwnedFd)>> {
    // libvirt creates the file before it writes the pid.
    let text = files::optional(fs::read_to_string(file))?.filter(|text| !text.is_empty());
    let Some(text) = text else { return Ok(None) };
    let Some(pid) = text.trim().parse().ok().and_then(Pid::from_raw) else {
        return Err(io::Error::other(format!("invalid pid {text:?}")));
    };
    // Open the pidfd before reading the command line: a pid can be reused, but a pidfd cannot.
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Ok(None),
        other => other?,
    };
    let command = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
    let command = String::from_utf8_lossy(&command);
    let mut words = command.split('\0').skip_while(|word| *word != "-uuid");
    Ok(words.nth(1).and_then(|id| id.parse().ok()).map(|vm| (vm, process)))
}

/// Lets the agent monitor and start the fencer, the separate process that kills HA VMs when the
/// host's lease runs out.
#[derive(Debug)]
pub struct FencerHandle {
    lock: PathBuf,
    /// Binary and configuration file used to start the fencer when no service manager does.
    program: Option<(PathBuf, PathBuf)>,
    started: Option<Child>,
}

impl FencerHandle {
    /// Creates a handle to the fencer process. `program` holds the paths of the agent binary and
    /// its configuration file, which are needed to spawn that process. Pass `None` if a service
    /// manager starts it.
    pub fn new(data_dir: &Path, program: Option<(PathBuf, PathBuf)>) -> Self {
        Self { lock: data_dir.join(LOCK), program, started: None }
    }

    /// Returns whether the fencer is running, and spawns it if not.
    ///
    /// # Errors
    /// If the lock file cannot be checked or the process cannot be spawned.
    pub fn ensure_running(&mut self) -> io::Result<bool> {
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
            command.arg("fencer").arg("--config").arg(config).stdin(Stdio::null());
            // The fencer process must keep running if the agent is killed. Give it its own process
            // group, so that signals to the agent's group do not reach it.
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

    use novacron_agent_core::site::HeldLease;
    use novacron_protocol::site::lease::{HostLease, WITH_WATCHDOG};

    use super::*;
    use crate::testing::vm_id;

    /// Spawns a fake QEMU process with the UUID of `vm` on its command line, and writes its pid
    /// file.
    fn guest(dir: &Path, vm: VmId) -> Child {
        let mut guest = Command::new("sh");
        guest.args(["-c", "read line", "sh", "-uuid", &vm.to_string()]);
        let guest = guest.stdin(Stdio::piped()).spawn().unwrap();
        fs::write(dir.join("Old One.pid"), guest.id().to_string()).unwrap();
        // The command line of a new process is briefly empty.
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
        assert_eq!(kill([2, 3]), [], "the process belongs to another VM");
        assert!(guest.try_wait().unwrap().is_none());
        assert_eq!(kill([1, 2]), [vm_id(1)]);
        assert!(!guest.wait().unwrap().success());
        assert_eq!(kill([1, 2]), []);
    }

    #[test]
    fn watchdog_is_fed_past_lease_expiry_only_once_the_guest_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let lease = HostLease::starting_at(Duration::ZERO, WITH_WATCHDOG);
        let held = HeldLease { lease, is_confirmed: true };
        let (held, end) = (FencedVms { held, protected: vec![vm_id(1)] }, lease.expires_at);
        let mut guest = guest(dir.path(), vm_id(1));
        assert!(may_live_until(dir.path(), &held, end - INTERVAL));
        assert!(!may_live_until(dir.path(), &held, end));
        guest.kill().unwrap();
        guest.wait().unwrap();
        assert!(may_live_until(dir.path(), &held, end));
    }

    #[test]
    fn agent_detects_whether_fencer_runs() {
        let dir = tempfile::tempdir().unwrap();
        let mut guard = FencerHandle::new(dir.path(), None);
        assert!(!guard.ensure_running().unwrap());
        let lock = File::create(dir.path().join(LOCK)).unwrap();
        flock(&lock, FlockOperation::LockExclusive).unwrap();
        assert!(guard.ensure_running().unwrap());
        drop(lock);
        // A child forked by another test inherits the lock until it calls exec.
        let deadline = Instant::now() + Duration::from_secs(20);
        while guard.ensure_running().unwrap() {
            assert!(Instant::now() < deadline, "a stopped fencer is still reported as running");
            thread::yield_now();
        }
    }
}
