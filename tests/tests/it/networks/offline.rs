//! Tests a host that boots while cut off from the control plane. The host restarts its VMs and
//! accepts `novacron --local` commands. After the host reconnects, the control plane keeps these
//! local changes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{TargetState, VmStatus};
use novacron_tests::lab::Plan;
use novacron_tests::lab::fleet::SMALL;
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::wait;

#[test]
fn partitioned_host_boots_its_vms_and_accepts_local_overrides() -> Result<()> {
    let plan = Plan { name: "off".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        fleet.import_disk("sector", &lab.guest)?;
        for vm in ["kept", "spare"] {
            fleet.create(vm, "sector")?;
        }
        let protected =
            [&["vm", "create", "moved", "--image", "sector", "--ha=recreate"], &SMALL[..]];
        fleet.cli.run(&protected.concat())?;
        let uuid = |vm: &str| -> Result<String> { Ok(fleet.vm(vm)?.meta.id.to_string()) };
        let (kept, spare, moved) = (uuid("kept")?, uuid("spare")?, uuid("moved")?);

        lab.network.cut(1)?;
        lab.hosts[0].power_off()?;
        ensure!(hypervisor::copies(&kept)? == 0, "a guest survived the loss of power");
        lab.hosts[0].start_libvirtd()?;
        let booted = Instant::now();
        lab.hosts[0].agent.start()?;
        wait::for_true("all VMs to start", LIMIT, || {
            // No other host can have taken the HA VM over.
            Ok([&kept, &spare, &moved]
                .iter()
                .all(|vm| hypervisor::copies(vm).is_ok_and(|it| it == 1)))
        })?;
        println!("after a boot without a network VMs run again after {:.1?}", booted.elapsed());

        let stopped = lab.hosts[0].locally(&["vm", "stop", "spare", "--force"])?;
        ensure!(stopped.contains("spare is stopped"), "{stopped}");
        wait::for_true("the spare VM's process to exit", LIMIT, || {
            Ok(hypervisor::copies(&spare)? == 0)
        })?;
        let listed = lab.hosts[0].locally(&["vm", "list"])?;
        ensure!(listed.contains("stopped (local override)"), "{listed}");

        lab.network.heal(1)?;
        wait::for_true("the control plane to adopt the override", LIMIT, || {
            let is_back = fleet.host("h1")?.connectivity == Connectivity::Connected;
            Ok(is_back && fleet.vm("spare")?.target == TargetState::Stopped)
        })?;
        fleet.wait_state("spare", VmStatus::Stopped, LIMIT)?;
        fleet.wait_state("kept", VmStatus::Running, LIMIT)?;
        fleet.wait_state("moved", VmStatus::Running, LIMIT)?;
        ensure!(fleet.cli.run(&["event", "list"])?.contains("set to stopped by a local override"));
        Ok(())
    })
}

const LIMIT: Duration = Duration::from_secs(240);
