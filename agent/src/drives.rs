//! Checks the host's drives, RAID arrays and thin pools, and erases drives for a new pool.
//!
//! The agent lacks the privileges for a check. It asks `novacron-drives@.service`, which runs [`serve`].

mod arrays;
pub(crate) mod erase;
mod listing;
pub(crate) mod monitor;
mod smart;
pub(crate) mod writers;
mod zpools;

use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use novacron_protocol::storage::drive::{DRIVE_TIMEOUT, Drive, DriveHealth, HostDrives, ThinPool};

use self::listing::ListedDrive;

/// How much of each drive a check reads. The value is the request to the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum CheckDepth {
    /// Leaves out the signatures, so that a drive in standby stays asleep.
    Health,
    Signatures,
}

/// Reads a request of one byte from the standard input, and writes the result as one line of JSON.
///
/// # Errors
/// If the result cannot be encoded. It is no error if the agent has stopped meanwhile.
pub fn serve() -> serde_json::Result<()> {
    let mut request = [0];
    if io::stdin().read_exact(&mut request).is_ok() {
        let is_deep = request == [CheckDepth::Signatures as u8];
        let drives = check(if is_deep { CheckDepth::Signatures } else { CheckDepth::Health });
        let _ = writeln!(io::stdout(), "{}", serde_json::to_string(&drives)?);
    }
    Ok(())
}

/// A part of a check that has finished.
enum CheckResult {
    Drive(usize, Drive),
    Mapper(io::Result<HostDrives>),
    Zpools(io::Result<Vec<ThinPool>>),
}

/// Takes at most [`DRIVE_TIMEOUT`], unless `lsblk` hangs.
fn check(depth: CheckDepth) -> HostDrives {
    let deadline = Instant::now() + DRIVE_TIMEOUT;
    let mut found =
        HostDrives { arrays: arrays::md_arrays(Path::new("/sys/block")), ..HostDrives::default() };
    let listed = listing::list().unwrap_or_else(|error| {
        found.errors.push(format!("cannot list the drives: {error}"));
        Vec::new()
    });
    // A program that waits for a dead drive cannot be killed, so each drive gets a thread of its own.
    let (results_tx, results_rx) = mpsc::channel();
    for (at, listed) in listed.into_iter().enumerate() {
        let mut silent = listed.drive.clone();
        silent.smart.health = DriveHealth::Failing;
        silent.smart.detail = Some("it does not respond".to_owned());
        found.drives.push(silent);
        let results_tx = results_tx.clone();
        thread::spawn(move || {
            check_drive(listed, depth, |it| _ = results_tx.send(CheckResult::Drive(at, it)));
        });
    }
    let zpools_tx = results_tx.clone();
    thread::spawn(move || _ = zpools_tx.send(CheckResult::Zpools(zpools::space())));
    thread::spawn(move || _ = results_tx.send(CheckResult::Mapper(arrays::device_mapper())));
    found.arrays.extend(zpools::health());
    let mut mapper = Err(io::ErrorKind::TimedOut.into());
    let mut zpools = Err(io::ErrorKind::TimedOut.into());
    while let Ok(result) =
        results_rx.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        match result {
            CheckResult::Drive(at, drive) => found.drives[at] = drive,
            CheckResult::Mapper(result) => mapper = result,
            CheckResult::Zpools(result) => zpools = result,
        }
    }
    match mapper {
        Ok(mapper) => {
            found.arrays.extend(mapper.arrays);
            found.thin_pools = mapper.thin_pools;
        }
        Err(error) => found.errors.push(format!("cannot check the volumes of LVM: {error}")),
    }
    match zpools {
        Ok(zpools) => found.thin_pools.extend(zpools),
        Err(error) => found.errors.push(format!("cannot check the pools of ZFS: {error}")),
    }
    found
}

/// Calls `report` after each step, so that a later one that hangs does not lose its result.
fn check_drive(listed: ListedDrive, depth: CheckDepth, report: impl Fn(Drive)) {
    let ListedDrive { mut drive, partitions } = listed;
    let (smart, serial) = smart::read(&drive.name);
    (drive.smart, drive.serial) = (smart, drive.serial.or(serial));
    report(drive.clone());
    if depth == CheckDepth::Signatures {
        drive.signatures = listing::signatures(&drive, &partitions).ok();
        report(drive);
    }
}

/// Runs a program. Its timeout is later than that of [`check`], which reports it.
fn run(program: &str, args: &[&str]) -> io::Result<Output> {
    novacron_process::run(
        Command::new(program).args(args).env("LC_ALL", "C"),
        &[],
        2 * DRIVE_TIMEOUT,
    )
}
