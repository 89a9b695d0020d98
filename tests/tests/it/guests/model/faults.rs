//! Crashes and cancelled migrations in the model-based test.

use anyhow::{Context, Result};
use novacron_tests::lab::hypervisor::qemu_pids;
use novacron_tests::lab::process;
use novacron_tests::wait;

use super::state::{Model, TIMEOUT};

impl Model<'_> {
    /// Kills QEMU. The agent then starts the VM again.
    pub(super) fn kill_qemu(&mut self) -> Result<()> {
        let pid = *qemu_pids(&self.lab.hosts[self.host].space)?.first().context("no QEMU")?;
        self.booted = self.spec.clone();
        process::run("kill", &["-9", &pid.to_string()]).map(drop)
    }

    pub(super) fn kill_libvirtd(&mut self) -> Result<()> {
        let host = &mut self.lab.hosts[self.host];
        host.libvirtd.as_mut().context("libvirtd is not running")?.kill()?;
        host.start_libvirtd()?;
        self.wait_for_host()
    }

    pub(super) fn kill_agent(&mut self) -> Result<()> {
        let agent = &mut self.lab.hosts[self.host].agent;
        agent.kill()?;
        agent.start()?;
        self.wait_for_host()
    }

    /// Waits for a request that passes through the agent and libvirtd.
    fn wait_for_host(&self) -> Result<()> {
        wait::until("the host to recover", TIMEOUT, || self.cli("vm snapshot list box").map(Some))?;
        self.lab.fleet().wait_complete(1, 2, TIMEOUT)
    }

    /// Cancels a migration in its memory phase, after QEMU has begun to send the dirty bitmaps.
    pub(super) fn cancel_migration(&mut self) -> Result<()> {
        let fleet = self.lab.fleet();
        self.tc("qdisc add dev eth0 root tbf rate 4mbit burst 128k latency 50ms")?;
        let operation = fleet.cli.run(&["vm", "migrate", "box", "--detach"])?;
        wait::for_true("the memory phase", TIMEOUT, || {
            let vm = fleet.vm("box")?;
            let progress = vm.migration.and_then(|it| it.progress);
            Ok(vm.operation.is_none() || progress.is_some_and(|it| it.memory_sent.0 > 0))
        })?;
        let cancelled = fleet.cli.run(&["operation", "cancel", operation.trim()]);
        self.tc("qdisc del dev eth0 root")?;
        let host = wait::until("the migration to end", TIMEOUT, || {
            let vm = fleet.vm("box")?;
            Ok(vm.host.filter(|_| vm.migration.is_none() && vm.operation.is_none()))
        })?;
        if host.name.as_str() == self.lab.hosts[self.host].name() {
            return cancelled.map(drop);
        }
        // A destination that has cached the guest's memory needs little bandwidth.
        println!("the migration finished before it was cancelled");
        self.host = 1 - self.host;
        Ok(())
    }

    fn tc(&self, line: &str) -> Result<()> {
        let args: Vec<&str> = line.split(' ').collect();
        process::output(&mut self.lab.hosts[self.host].space.command("tc", &args)?).map(drop)
    }
}
