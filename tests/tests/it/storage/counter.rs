//! A VM named `db` whose guest fsyncs a counter and verifies it.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::{Lab, guest};
use novacron_tests::wait;

pub(super) const LIMIT: Duration = Duration::from_secs(150);

/// Runs a `novacron` command.
pub(super) fn run(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run(&Vec::from_iter(line.split_whitespace()))
}

pub(super) struct CounterVm {
    pub(super) id: String,
}

impl CounterVm {
    pub(super) fn create(lab: &Lab, options: &str) -> Result<Self> {
        lab.fleet().import_with_disk("os", &lab.guest, "")?;
        let script = lab.dir().join("counter");
        fs::write(&script, include_str!("../../../guest/counter"))?;
        let script = script.display();
        run(
            lab,
            &format!("vm create db --image os --memory 128MiB --user-data {script} {options}"),
        )?;
        let vm = Self { id: lab.fleet().vm("db")?.meta.id.to_string() };
        vm.await_write(lab, Self::host(lab)?)?;
        Ok(vm)
    }

    /// Returns the index of the VM's host.
    pub(super) fn host(lab: &Lab) -> Result<usize> {
        let host = lab.fleet().vm("db")?.host.context("the VM has no host")?;
        lab.hosts.iter().position(|it| it.name() == host.name.as_str()).context("find the host")
    }

    /// Returns the values that the guest printed on `host` after `word`.
    pub(super) fn values(&self, lab: &Lab, host: usize, word: &str) -> Result<Vec<u64>> {
        let bytes = fs::read(lab.hosts[host].vm_dir(&self.id).join("console.log"));
        let console = String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned();
        ensure!(!console.contains(guest::DAMAGED), "the guest did not read back what it wrote");
        let marker = format!("NOVACRON COUNTER {word} ");
        let rests = console.split(&marker).skip(1);
        Ok(rests.filter_map(|rest| rest.split_once('.')?.0.parse().ok()).collect())
    }

    /// Returns the last value that the guest acknowledged on `host`, or 0.
    pub(super) fn acknowledged(&self, lab: &Lab, host: usize) -> Result<u64> {
        Ok(self.values(lab, host, "SYNCED")?.pop().unwrap_or(0))
    }

    /// Waits until the guest on `host` has verified and written the counter again.
    pub(super) fn await_write(&self, lab: &Lab, host: usize) -> Result<()> {
        let before = self.acknowledged(lab, host)?;
        wait::for_true("a write", LIMIT, || Ok(self.acknowledged(lab, host)? > before + 1))
    }

    /// Waits for the guest to boot on `host`, and checks that it found at least `acknowledged`.
    pub(super) fn expect_boot(&self, lab: &Lab, host: usize, acknowledged: u64) -> Result<()> {
        self.await_write(lab, host)?;
        let found = self.values(lab, host, "FOUND")?.pop().context("the guest did not boot")?;
        println!("acknowledged {acknowledged}, found {found}");
        ensure!(acknowledged > 0 && found >= acknowledged, "an acknowledged write is lost");
        Ok(())
    }
}
