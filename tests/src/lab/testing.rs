//! Helpers for running end-to-end tests. They acquire root privileges, limit the number of
//! concurrent tests, and let several tests reuse one test fleet.
//!
//! Run the test binary with many threads. The helpers block each test until the machine has
//! capacity for it.

use std::fs::{self, File};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::fs::{FlockOperation, flock};

use super::hypervisor::Driver;
use super::privilege::{Privilege, acquire_for_test};
use super::{LOCK_DIR, Lab, Plan};
use crate::wait;

/// How much CPU time an end-to-end test needs. The number of concurrent tests is limited separately
/// for each level.
#[derive(Debug, Clone, Copy)]
pub enum CpuLoad {
    /// The test needs little CPU time, because it mostly waits for leases or timeouts to expire.
    Low,
    /// The test needs a lot of CPU time, because it runs guests under QEMU emulation.
    High,
}

/// A QEMU test fleet that several tests use in turn. The fleet is removed when no test is waiting
/// for it.
///
/// Between tests, VMs and images are deleted and hosts are uncordoned automatically. A test must
/// undo any other change itself.
#[derive(Debug)]
pub struct SharedLab {
    name: &'static str,
    hosts: u8,
    waiting: AtomicUsize,
    /// Holds the running fleet between tests. The file is the lock from [`acquire_slot`], which
    /// counts the fleet against the limit on concurrent tests.
    idle: Mutex<Option<(Lab, File)>>,
}

/// A fleet with one control-plane member and two hosts, reused by several tests.
pub static TWO_HOSTS: SharedLab = SharedLab::new("shared2", 2);
/// A fleet with one control-plane member and three hosts, reused by several tests.
pub static THREE_HOSTS: SharedLab = SharedLab::new("shared3", 3);

const RESET_TIMEOUT: Duration = Duration::from_secs(120);
const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs `test` as root once the machine has capacity for it.
///
/// # Errors
/// If root is unavailable or the test fails.
pub fn as_root(load: CpuLoad, test: impl FnOnce() -> Result<()>) -> Result<()> {
    if acquire_for_test()? == Privilege::Delegated {
        return Ok(());
    }
    let _slot = acquire_slot(load)?;
    timed(test)
}

/// Runs `test` in a dedicated fleet, which it may reconfigure or break.
///
/// # Errors
/// If the fleet does not start or the test fails. The fleet's logs are then saved.
pub fn with_lab(
    plan: Plan,
    load: CpuLoad,
    test: impl FnOnce(&mut Lab) -> Result<()>,
) -> Result<()> {
    as_root(load, || {
        let mut lab = Lab::for_test(plan)?;
        test(&mut lab)?;
        lab.take_down()
    })
}

impl SharedLab {
    const fn new(name: &'static str, hosts: u8) -> Self {
        Self { name, hosts, waiting: AtomicUsize::new(0), idle: Mutex::new(None) }
    }

    /// Runs `test` with exclusive use of the fleet, which has no VMs or images at that point.
    ///
    /// # Errors
    /// If the fleet does not start or the test fails. The next test then gets a new fleet.
    pub fn run(&self, test: impl FnOnce(&Lab) -> Result<()>) -> Result<()> {
        if acquire_for_test()? == Privilege::Delegated {
            return Ok(());
        }
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        let (lab, slot) = idle.take().map_or_else(|| self.start(), Ok)?;
        timed(|| test(&lab))?;
        if self.waiting.load(Ordering::SeqCst) == 0 {
            return lab.take_down();
        }
        reset(&lab).context("reset the shared fleet")?;
        *idle = Some((lab, slot));
        Ok(())
    }

    fn start(&self) -> Result<(Lab, File)> {
        let slot = acquire_slot(CpuLoad::High)?;
        let Self { name, hosts, .. } = *self;
        let plan = Plan { name: name.to_owned(), members: 1, hosts, driver: Driver::Qemu };
        let mut lab = Lab::for_test(plan)?;
        // Enable QEMU's multifd (migration over parallel connections) on only one host, so that the
        // tests cover migration both with and without it.
        lab.hosts[1].configure("multifd = 2")?;
        Ok((lab, slot))
    }
}

/// Prepares a reused fleet for the next test. Deletes all VMs and images, and lets every host
/// accept new VMs again. Also empties the agent logs, so that the next test does not read old
/// entries.
fn reset(lab: &Lab) -> Result<()> {
    let fleet = lab.fleet();
    for vm in fleet.vms()? {
        let name = vm.meta.name.as_str();
        wait::for_true("migration cleanup", RESET_TIMEOUT, || {
            Ok(fleet.vm(name)?.migration.is_none())
        })?;
        fleet.cli.run(&["vm", "delete", name])?;
    }
    wait::for_true("an empty trash", RESET_TIMEOUT, || {
        fleet.cli.run_line("trash purge --all")?;
        Ok(fleet.cli.json::<Vec<serde_json::Value>>(&["trash", "list"])?.is_empty())
    })?;
    for image in fleet.images()? {
        fleet.cli.run(&["image", "delete", image.meta.name.as_str()])?;
    }
    for host in &lab.hosts {
        fleet.cli.run(&["host", "uncordon", &host.name()])?;
        fs::write(lab.dir().join(host.name()).join("agent.log"), "")?;
    }
    fleet.wait_complete(lab.plan.members, lab.plan.hosts, RESET_TIMEOUT)
}

/// Waits for a free test slot and returns its locked file. Keep the file open while the test runs.
///
/// Each [`CpuLoad`] level has one slot per CPU. File locks make this limit apply across processes.
fn acquire_slot(load: CpuLoad) -> Result<File> {
    fs::create_dir_all(LOCK_DIR)?;
    loop {
        for slot in 0..thread::available_parallelism()?.get() {
            let file = File::create(Path::new(LOCK_DIR).join(format!("slot-{load:?}-{slot}")))?;
            if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                return Ok(file);
            }
        }
        thread::sleep(SLOT_POLL_INTERVAL);
    }
}

/// Runs `test` and prints its duration, which excludes the time spent queued behind other tests.
fn timed(test: impl FnOnce() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    let result = test();
    println!("{} took {:.0?}", thread::current().name().unwrap_or("test"), started.elapsed());
    result
}
