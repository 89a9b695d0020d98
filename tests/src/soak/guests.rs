//! Watches the soak test's guests in the background, also while a fault is active.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use super::CONVERGE_LIMIT;
use crate::lab::{Lab, guest, hypervisor};
use crate::wait;

/// Handle of a thread that checks the guests until the handle is dropped.
pub(super) struct GuestMonitor(Arc<Mutex<Observations>>);

struct Observations {
    guests: Vec<WatchedGuest>,
    /// The first violation of an invariant.
    violation: Option<String>,
}

/// A guest that runs `tests/guest/counter`.
#[derive(Default)]
struct WatchedGuest {
    name: &'static str,
    uuid: String,
    /// The console log on each host, and the number of its bytes that were checked.
    consoles: BTreeMap<PathBuf, usize>,
    /// Whether the VM fails over to a replica, which may lack the latest writes.
    is_replicated: bool,
    /// The last counter value that the guest has fsynced.
    acknowledged: u64,
    writes: u64,
}

impl GuestMonitor {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let mut guests = Vec::new();
        for name in ["db", "replicated", "web"] {
            let vm = lab.fleet().vm(name)?;
            let (uuid, is_replicated) = (vm.meta.id.to_string(), vm.replica.is_some());
            let logs = lab.hosts.iter().map(|host| (host.vm_dir(&uuid).join("console.log"), 0));
            let consoles = logs.collect();
            guests.push(WatchedGuest { name, uuid, consoles, is_replicated, ..Default::default() });
        }
        let shared = Arc::new(Mutex::new(Observations { guests, violation: None }));
        let weak = Arc::downgrade(&shared);
        thread::spawn(move || {
            while let Some(monitor) = weak.upgrade().map(Self) {
                let mut seen = monitor.lock();
                if let Err(error) = seen.guests.iter_mut().try_for_each(WatchedGuest::poll) {
                    seen.violation.get_or_insert(format!("{error:#}"));
                }
                drop(seen);
                thread::sleep(POLL_INTERVAL);
            }
        });
        Ok(Self(shared))
    }

    /// Returns an error if any invariant was violated so far.
    pub(super) fn check(&self) -> Result<()> {
        self.lock().violation.clone().map_or(Ok(()), |violation| Err(anyhow!(violation)))
    }

    /// Waits until each guest that has a QEMU process has verified and written its counter again.
    pub(super) fn await_writes(&self) -> Result<()> {
        let before = Vec::from_iter(self.lock().guests.iter().map(|guest| guest.writes));
        let written = wait::for_true("the guests to write", CONVERGE_LIMIT, || {
            for (guest, before) in self.lock().guests.iter().zip(&before) {
                let is_done = guest.writes > before + 1 || hypervisor::copies(&guest.uuid)? == 0;
                ensure!(is_done, "{} does not write", guest.name);
            }
            Ok(true)
        });
        self.check().and(written)
    }

    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock().expect("the monitor does not panic")
    }
}

impl WatchedGuest {
    fn poll(&mut self) -> Result<()> {
        // The other VMs may have a second QEMU process that runs no guest: the destination of a
        // migration, or one that fails to lock the disk.
        if self.is_replicated {
            ensure!(hypervisor::copies(&self.uuid)? <= 1, "{} runs twice", self.name);
        }
        let mut text = String::new();
        for (path, checked) in &mut self.consoles {
            let log = fs::read(path).unwrap_or_default();
            let end = log.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            // A shorter log is a new one.
            text += &String::from_utf8_lossy(log.get(*checked..end).unwrap_or(&log[..end]));
            *checked = end;
        }
        text.lines().try_for_each(|line| self.check_line(line))
    }

    fn check_line(&mut self, line: &str) -> Result<()> {
        let value =
            |marker: &str| line.split_once(marker)?.1.split_once('.')?.0.parse::<u64>().ok();
        let (name, acknowledged) = (self.name, self.acknowledged);
        ensure!(!line.contains(guest::DAMAGED), "{name} has damaged data or a second writer");
        if let Some(found) = value("COUNTER FOUND ") {
            println!("  {name} booted with counter {found}; it had written {acknowledged}");
            let least = if self.is_replicated { acknowledged.min(1) } else { acknowledged };
            ensure!(found >= least, "{name} wrote {acknowledged}, but booted with {found}");
        }
        if let Some(synced) = value("COUNTER SYNCED ") {
            (self.acknowledged, self.writes) = (synced, self.writes + 1);
        }
        Ok(())
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_writes_and_damaged_data_are_found() -> Result<()> {
        let mut guest = WatchedGuest::default();
        guest.check_line("NOVACRON COUNTER SYNCED 7.")?;
        guest.check_line("NOVACRON COUNTER FOUND 7.")?;
        assert!(guest.check_line("NOVACRON COUNTER FOUND 6.").is_err());
        assert!(guest.check_line("NOVACRON DAMAGED counter").is_err());
        guest.is_replicated = true;
        guest.check_line("NOVACRON COUNTER FOUND 6.")?;
        assert!(guest.check_line("NOVACRON COUNTER FOUND 0.").is_err());
        Ok(())
    }
}
