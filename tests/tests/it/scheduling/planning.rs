//! An operator's way through instance groups, capacity planning, rebalancing, drills, schedules and
//! preemption. Nothing depends on the load of the test machine.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{CpuLoad, TWO_HOSTS, with_lab};
use novacron_tests::lab::{Plan, binaries};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(120);
const GROUP: &str = "kind: instance-group
name: web
spec: {size: 1, template: {image: sector, memory: 1GiB, labels: {app: shop}}}";

#[test]
fn group_is_scaled_planned_drilled_and_given_a_schedule() -> Result<()> {
    let plan = Plan { name: "plan".to_owned(), members: 1, hosts: 2, driver: Driver::Simulated };
    with_lab(plan, CpuLoad::Low, |lab| {
        lab.members[0].daemon.kill()?;
        lab.enable_drills()?;
        lab.members[0].append_config("[telemetry]\nforecast_step_ms = 5000\n")?;
        lab.members[0].daemon.start()?;
        let (fleet, cli) = (lab.fleet(), lab.cli());
        fleet.wait_complete(1, 2, LIMIT)?;
        fleet.import_disk("sector", &lab.guest)?;
        let manifest = lab.dir().join("group.yaml");
        fs::write(&manifest, GROUP)?;
        cli.run(&["apply", "-f", &manifest.to_string_lossy()])?;
        cli.run_line("group scale web 4")?;
        wait_running_on(&fleet, 2)?;
        for (command, expected) in [
            ("what-if --host h2", "web-"),
            ("forecast vm web-1", "hours of metrics"),
            ("usage", "default"),
            ("rebalance set --goal consolidate", "consolidate"),
            ("rebalance plan", "consolidation"),
        ] {
            wait::for_true(command, LIMIT, || {
                let output = cli.run_line(command)?;
                ensure!(output.contains(expected), "{output}");
                Ok(true)
            })?;
        }

        let drill = binaries::workspace().join("docs/how-to/availability/drills/kill-vm.yaml");
        cli.run(&["chaos", "run", &drill.to_string_lossy()])?;

        let large = "--image sector --memory 40GiB --host-label rack=r1";
        cli.run_line(&format!("vm create batch {large} --preemptible"))?;
        cli.run_line(&format!("vm create db {large} --priority 9 --preempt --label app=db"))?;
        ensure!(fleet.vm("batch")?.preempted);
        cli.run_line("schedule create evening stop --cron @yearly --selector app=db")?;
        cli.run_line("schedule run evening")?;
        fleet.wait_state("db", VmStatus::Stopped, LIMIT).map(drop)
    })
}

#[test]
fn rebalancer_moves_a_vm_off_a_tainted_host() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        let (fleet, cli) = (lab.fleet(), lab.cli());
        fleet.import_disk("sector", &lab.guest)?;
        fleet.create("web", "sector")?;
        let source = fleet.vm("web")?.host.unwrap().name;
        cli.run_line(&format!("host taint {source} team=ml"))?;
        cli.run_line("rebalance apply")?;
        assert_ne!(fleet.vm("web")?.host.unwrap().name, source);
        cli.run_line(&format!("host untaint {source} team")).map(drop)
    })
}

/// Waits until four VMs run on exactly `hosts` hosts.
fn wait_running_on(fleet: &Fleet, hosts: usize) -> Result<()> {
    wait::for_true(&format!("four VMs on {hosts} host(s)"), LIMIT, || {
        let mut vms = fleet.vms()?;
        vms.retain(|vm| vm.state == VmStatus::Running && vm.migration.is_none());
        let used: BTreeSet<_> = vms.iter().flat_map(|vm| &vm.host).map(|it| &it.name).collect();
        Ok((vms.len(), used.len()) == (4, hosts))
    })
}
