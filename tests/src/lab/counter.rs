//! A VM named `db` whose guest fsyncs a counter and verifies it.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::agent::Host;
use super::{Lab, guest};
use crate::wait;

/// Timeout for the guest to boot or to write.
pub const LIMIT: Duration = Duration::from_secs(150);

/// The VM `db`. Its methods take a lab and the index of a host, because the VM can move.
#[derive(Debug)]
pub struct CounterVm {
    pub id: String,
}

impl CounterVm {
    /// Imports the image `os`, creates the VM with `options`, and waits for its first writes.
    ///
    /// # Errors
    /// If a CLI command fails or the guest does not write.
    pub fn create(lab: &Lab, options: &str) -> Result<Self> {
        lab.fleet().import_with_disk("os", &lab.guest, "")?;
        let script = lab.dir().join("counter");
        fs::write(&script, include_str!("../../guest/counter"))?;
        let script = script.display();
        lab.cli().run_line(&format!(
            "vm create db --image os --memory 128MiB --user-data {script} {options}"
        ))?;
        let vm = Self { id: lab.fleet().vm("db")?.meta.id.to_string() };
        vm.await_write(lab, Self::host(lab)?)?;
        Ok(vm)
    }

    /// Returns the index of the VM's host.
    ///
    /// # Errors
    /// If the VM is missing or not placed.
    pub fn host(lab: &Lab) -> Result<usize> {
        let host = lab.fleet().vm("db")?.host.context("the VM has no host")?;
        lab.hosts.iter().position(|it| it.name() == host.name.as_str()).context("find the host")
    }

    /// Returns the values that the guest printed on `host` after `word`.
    ///
    /// # Errors
    /// If the guest has reported damage.
    pub fn values(&self, lab: &Lab, host: usize, word: &str) -> Result<Vec<u64>> {
        self.values_in(&lab.hosts[host], &["console.log"], word)
    }

    fn values_in(&self, host: &Host, files: &[&str], word: &str) -> Result<Vec<u64>> {
        let read = |file| fs::read(host.vm_dir(&self.id).join(file)).unwrap_or_default();
        let bytes = Vec::from_iter(files.iter().flat_map(read));
        let console = String::from_utf8_lossy(&bytes);
        ensure!(!console.contains(guest::DAMAGED), "the guest did not read back what it wrote");
        let marker = format!("NOVACRON COUNTER {word} ");
        let rests = console.split(&marker).skip(1);
        Ok(rests.filter_map(|rest| rest.split_once('.')?.0.parse().ok()).collect())
    }

    /// Returns the last value that the guest acknowledged on `host`, or 0.
    ///
    /// # Errors
    /// If the guest has reported damage.
    pub fn acknowledged(&self, lab: &Lab, host: usize) -> Result<u64> {
        Ok(self.values(lab, host, "SYNCED")?.pop().unwrap_or(0))
    }

    /// Waits until the guest on `host` has verified and written the counter again.
    ///
    /// # Errors
    /// If it does not within [`LIMIT`].
    pub fn await_write(&self, lab: &Lab, host: usize) -> Result<()> {
        let before = self.acknowledged(lab, host)?;
        wait::for_true("a write", LIMIT, || Ok(self.acknowledged(lab, host)? > before + 1))
    }

    /// Waits until the guest on `host` writes, and checks that it has counted on from `acknowledged`
    /// without a reboot or a gap. Returns the last value.
    ///
    /// # Errors
    /// If it has not, or if it has reported damage.
    pub fn expect_unbroken(&self, lab: &Lab, host: usize, acknowledged: u64) -> Result<u64> {
        self.await_write(lab, host)?;
        // A migration transfers the earlier console output last, into a file of its own.
        let all = |word| self.values_in(&lab.hosts[host], &["console.before", "console.log"], word);
        let synced = wait::until("the earlier console output", LIMIT, || {
            Ok(Some(all("SYNCED")?).filter(|it| it.contains(&acknowledged)))
        })?;
        ensure!(synced.is_sorted_by(|a, b| a + 1 == *b), "the counter has a gap: {synced:?}");
        ensure!(all("FOUND")?.len() == 1, "the guest has rebooted");
        self.acknowledged(lab, host)
    }

    /// Waits for the guest to boot on `host`, and checks that it found at least `acknowledged`.
    ///
    /// # Errors
    /// If the guest does not boot, or a write is lost.
    pub fn expect_boot(&self, lab: &Lab, host: usize, acknowledged: u64) -> Result<()> {
        self.await_write(lab, host)?;
        let found = self.values(lab, host, "FOUND")?.pop().context("the guest did not boot")?;
        println!("acknowledged {acknowledged}, found {found}");
        ensure!(acknowledged > 0 && found >= acknowledged, "an acknowledged write is lost");
        Ok(())
    }
}
