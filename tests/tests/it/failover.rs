//! A VM with `ha: recreate` fails over after power loss or a partition, even if the agent crashes
//! or hangs, and never runs twice. `NOVACRON_FAILOVERS` sets the number of rounds.

use std::env;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::copies::CopyMonitor;
use novacron_tests::lab::fleet::SMALL;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use rustix::process::Signal;

/// Fault injected into the VM's host.
#[derive(Debug, Clone, Copy)]
enum HostFault {
    Power,
    Partition,
    /// The host is partitioned and its agent is killed, so the separate fencing daemon must stop
    /// the VM.
    AgentCrashAndPartition,
    /// The host is partitioned, and its agent is suspended with SIGSTOP.
    AgentHangAndPartition,
}

#[test]
fn ha_vm_fails_over_and_never_runs_twice() -> Result<()> {
    let rounds = match env::var("NOVACRON_FAILOVERS") {
        Ok(text) => text.parse().context("read NOVACRON_FAILOVERS")?,
        Err(_) => 4,
    };
    let plan = Plan { name: "ha".to_owned(), members: 3, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        fleet.import_disk("sector", &lab.guest)?;
        let protected = [&["vm", "create", VM, "--image", "sector", "--ha=recreate"], &SMALL[..]];
        fleet.cli.run(&protected.concat())?;
        let watch = CopyMonitor::start(fleet.vm(VM)?.meta.id.to_string());

        let faults = [
            HostFault::Power,
            HostFault::AgentCrashAndPartition,
            HostFault::AgentHangAndPartition,
            HostFault::Partition,
        ]
        .into_iter();
        for fault in faults.cycle().take(rounds) {
            let from = fleet.vm(VM)?.host.context("VM has no host")?.name.to_string();
            let at =
                lab.hosts.iter().position(|host| host.name() == from).context("find its host")?;
            fleet.wait_protected(VM, LIMIT)?;
            let started = Instant::now();
            inject(lab, at, fault)?;
            let moved = wait::until("the VM to run elsewhere", LIMIT, || {
                let vm = fleet.vm(VM)?;
                let elsewhere = vm.host.as_ref().is_some_and(|host| host.name.as_str() != from);
                Ok((elsewhere && vm.state == VmStatus::Running).then(|| started.elapsed()))
            })?;
            println!("{fault:?} on {from}: it ran elsewhere after {moved:.1?}");
            watch.check()?;
            repair(lab, at, fault)?;
            wait::for_true("the old copy to be gone", LIMIT, || {
                let is_back = fleet.host(&from)?.connectivity == Connectivity::Connected;
                Ok(is_back && lab.hosts[at].domains()?.is_empty())
            })?;
            watch.check()?;
        }
        confirm_down_while_disarmed(lab)?;
        watch.check()
    })
}

/// After `ha disarm` disables automatic failover, a VM fails over only when the operator runs `host
/// confirm-down`.
fn confirm_down_while_disarmed(lab: &mut Lab) -> Result<()> {
    let fleet = lab.fleet();
    let host =
        || Ok::<_, anyhow::Error>(fleet.vm(VM)?.host.context("VM has no host")?.name.to_string());
    let from = host()?;
    let at = lab.hosts.iter().position(|host| host.name() == from).context("find its host")?;
    fleet.wait_protected(VM, LIMIT)?;
    fleet.cli.run(&["ha", "disarm"])?;
    inject(lab, at, HostFault::Power)?;
    let lost = Instant::now();
    wait::for_true("more than a lease to pass", LIMIT, || Ok(lost.elapsed() > FAILED_OVER))?;
    ensure!(
        (host()?, fleet.vm(VM)?.state) == (from.clone(), VmStatus::Unknown),
        "VM failed over while HA was disarmed"
    );
    fleet.cli.run(&["host", "confirm-down", &from])?;
    wait::for_true("the VM to run elsewhere", LIMIT, || {
        Ok(host()? != from && fleet.vm(VM)?.state == VmStatus::Running)
    })?;
    fleet.cli.run(&["ha", "arm"]).map(drop)
}

fn inject(lab: &mut Lab, at: usize, fault: HostFault) -> Result<()> {
    let host = &mut lab.hosts[at];
    match fault {
        HostFault::Power => host.power_off()?,
        HostFault::Partition => {}
        HostFault::AgentCrashAndPartition => host.agent.kill()?,
        HostFault::AgentHangAndPartition => host.agent.signal(Signal::STOP)?,
    }
    lab.network.cut(host.number)
}

fn repair(lab: &mut Lab, at: usize, fault: HostFault) -> Result<()> {
    let host = &mut lab.hosts[at];
    lab.network.heal(host.number)?;
    match fault {
        HostFault::Power => host.power_on(),
        HostFault::Partition => Ok(()),
        HostFault::AgentCrashAndPartition => host.agent.start(),
        HostFault::AgentHangAndPartition => host.agent.signal(Signal::CONT),
    }
}

const VM: &str = "web";
/// Time within which automatic failover restarts a VM after its host fails. A test waits this long
/// to show that no failover happens.
const FAILED_OVER: Duration = Duration::from_secs(20);
const LIMIT: Duration = Duration::from_secs(240);
