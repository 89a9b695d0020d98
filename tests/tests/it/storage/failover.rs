//! High availability on shared pools loses no acknowledged write and never has two writers.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

use super::counter::{CounterVm, LIMIT};

const HA: &str = "--pool shared --ha=restart";

fn with_lab(name: &str, members: u8, test: fn(&mut Lab) -> Result<()>) -> Result<()> {
    let plan = Plan { name: name.to_owned(), members, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, test)
}

fn await_removal(lab: &Lab, vm: &CounterVm, host: usize) -> Result<()> {
    wait::for_true("the old copy to be gone", LIMIT, || {
        Ok(!lab.hosts[host].vm_dir(&vm.id).exists())
    })
}

/// Cuts the power of the VM's host. The host then boots with an outdated journal.
fn fail_host(lab: &mut Lab, vm: &CounterVm) -> Result<()> {
    let old = CounterVm::host(lab)?;
    lab.fleet().wait_protected("db", LIMIT)?;
    lab.hosts[old].power_off()?;
    vm.expect_boot(lab, 1 - old, vm.acknowledged(lab, old)?)?;
    lab.hosts[old].power_on()?;
    await_removal(lab, vm, old)?;
    vm.await_write(lab, 1 - old)
}

/// Stops all members for a minute, restarts the agent meanwhile, and checks that the guest goes on.
fn stop_all_members(lab: &mut Lab, vm: &CounterVm) -> Result<()> {
    let host = CounterVm::host(lab)?;
    let qemu = hypervisor::qemu_pids(&lab.hosts[host].space)?;
    let keeps_writing = |lab: &Lab| {
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(30) {
            vm.await_write(lab, host)?;
        }
        anyhow::Ok(())
    };
    lab.members.iter_mut().try_for_each(|member| member.daemon.kill())?;
    keeps_writing(lab)?;
    lab.hosts[host].agent.kill()?;
    lab.hosts[host].agent.start()?;
    keeps_writing(lab)?;
    lab.members.iter_mut().try_for_each(|member| member.daemon.start())?;
    keeps_writing(lab)?;
    ensure!(CounterVm::host(lab)? == host, "the VM failed over when the members returned");
    ensure!(hypervisor::qemu_pids(&lab.hosts[host].space)? == qemu, "the guest was restarted");
    Ok(())
}

mod long {
    use rustix::process::{Pid, Signal, kill_process};

    use super::super::counter::run;
    use super::*;

    #[test]
    fn ten_host_failures_lose_no_acknowledged_write() -> Result<()> {
        with_lab("poolha", 1, |lab| {
            lab.add_shared_pool("shared")?;
            let vm = CounterVm::create(lab, HA)?;
            (0..10).try_for_each(|_| fail_host(lab, &vm))
        })
    }

    #[test]
    fn guest_outlasts_the_members_and_a_woken_host_is_the_only_writer() -> Result<()> {
        with_lab("poolfence", 3, |lab| {
            lab.add_shared_pool("shared")?;
            let vm = CounterVm::create(lab, HA)?;
            stop_all_members(lab, &vm)?;

            let old = CounterVm::host(lab)?;
            let (new, number) = (1 - old, lab.hosts[old].number);
            let pids = lab.hosts[old].space.net.pids()?;
            let signal = |signal| {
                for pid in pids.iter().filter_map(|pid| Pid::from_raw(*pid)) {
                    // The process may have exited.
                    let _ = kill_process(pid, signal);
                }
            };
            lab.fleet().wait_protected("db", LIMIT)?;
            signal(Signal::STOP);
            // The news of the failover would wait in the sockets of the suspended agent.
            lab.network.cut(number)?;
            wait::for_true("the new host to be locked out", LIMIT, || {
                Ok(CounterVm::host(lab)? == new && run(lab, "vm show db")?.contains("its lock"))
            })?;
            // The old host wakes without learning of the failover, and still has the lock.
            signal(Signal::CONT);
            (0..10).try_for_each(|_| vm.await_write(lab, old))?;
            ensure!(vm.values(lab, new, "FOUND")?.is_empty(), "the guest runs twice");
            let acknowledged = vm.acknowledged(lab, old)?;
            lab.network.heal(number)?;
            vm.expect_boot(lab, new, acknowledged)?;
            await_removal(lab, &vm, old)?;
            vm.await_write(lab, new)
        })
    }
}

mod integrations {
    use novacron_tests::lab::ceph::Ceph;

    use super::*;

    #[test]
    fn guest_on_ceph_outlasts_the_members_and_its_hosts() -> Result<()> {
        with_lab("cephha", 1, |lab| {
            let ceph = Ceph::start(&lab.network.net, lab.dir())?;
            ceph.add_pool(lab, "shared")?;
            let vm = CounterVm::create(lab, HA)?;
            stop_all_members(lab, &vm)?;
            (0..2).try_for_each(|_| fail_host(lab, &vm))
        })
    }
}
