//! The data of a VM survives a failover without a replica, and a protected VM cannot be deleted.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::api::volume::VolumeView;
use novacron_tests::lab::fleet::SMALL;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Plan, process};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(240);

#[test]
fn disks_left_by_a_link_cut_become_volumes_and_outlive_the_vm() -> Result<()> {
    let plan = Plan { name: "keep".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        fleet.import_disk("sector", &lab.guest)?;
        let create = |ha: &str| {
            let args = ["vm", "create", "db", "--image", "sector", "--stopped", "--protect", ha];
            fleet.cli.run(&[&args[..], &SMALL[..]].concat())
        };
        ensure_rejected(create("--ha"), "requires a disk replica")?;
        create("--ha=recreate")?;
        fleet.cli.run(&["vm", "disk", "attach", "db", "data", "--size", "1MiB"])?;
        let vm = fleet.vm("db")?;
        let from = vm.host.context("VM has no host")?.name.to_string();
        let host = lab.hosts.iter().find(|host| host.name() == from).context("find its host")?;
        qemu_io("write", &host.vm_dir(&vm.meta.id.to_string()).join("data-data.qcow2"))?;
        fleet.cli.run(&["vm", "start", "db"])?;

        lab.network.cut(host.number)?;
        wait::for_true("the VM to run elsewhere", LIMIT, || {
            let vm = fleet.vm("db")?;
            Ok(vm.state == VmStatus::Running && vm.host.is_some_and(|it| it.name.as_str() != from))
        })?;
        lab.network.heal(host.number)?;
        wait::for_true("the old copy to be removed", LIMIT, || {
            Ok(fleet.cli.run(&["event", "list"])?.contains("kept any disks as volumes"))
        })?;

        ensure_rejected(fleet.cli.run(&["vm", "delete", "db"]), "delete protection")?;
        fleet.cli.run(&["vm", "unprotect", "db"])?;
        fleet.cli.run(&["vm", "delete", "db"])?;
        wait::for_true("both disks to be listed as volumes", LIMIT, || {
            Ok(fleet.cli.json::<Vec<VolumeView>>(&["volume", "list"])?.len() == 2)
        })?;
        qemu_io("read", host.files_about(".db-data.qcow2")?.first().context("find the volume")?)
    })
}

/// Writes a fixed pattern to `disk`, or reads and verifies it, depending on `verb`.
fn qemu_io(verb: &str, disk: &Path) -> Result<()> {
    let command = format!("{verb} -P 0x5a 0 64k");
    process::output(Command::new("qemu-io").args(["-f", "qcow2", "-c", &command]).arg(disk))
        .map(drop)
}

fn ensure_rejected(result: Result<String>, reason: &str) -> Result<()> {
    let error = format!("{:#}", result.err().context("the request was accepted")?);
    ensure!(error.contains(reason), "{error}");
    Ok(())
}
