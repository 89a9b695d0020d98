//! When a host's disk fills up, the guest pauses, the cause is reported, and no data is lost.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::vm::SnapshotView;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::fleet::SMALL;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Plan, guest, process};
use novacron_tests::wait;

const VM: &str = "writer";
const LIMIT: Duration = Duration::from_secs(240);

mod long {
    use super::*;

    #[test]
    fn guest_pauses_on_full_disk_without_data_loss() -> Result<()> {
        let plan = Plan { name: "full".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let (fleet, host) = (lab.fleet(), &lab.hosts[0]);
            let vms = host.data().join("vms").display().to_string();
            let sh =
                |line: &str| process::output(&mut host.space.command("sh", &["-ec", line, &vms])?);
            sh("mount -t tmpfs -o size=8g,mode=711 tmpfs $0; mkdir $0/.novacron")?;
            fleet.import_worker("worker", &lab.guest)?;
            fleet.cli.run(
                &[&["vm", "create", VM, "--image", "worker", "--disk", "1GiB"], &SMALL[..]]
                    .concat(),
            )?;
            let worked = || fleet.console(VM).map(|console| guest::worked(&console));
            wait::for_true("the guest to work", LIMIT, || Ok(worked()? > 0))?;

            sh("mount -o remount,size=$(($(du -sm $0 | cut -f1) + 8))m $0")?;
            wait::for_true("the guest to wait", LIMIT, || {
                Ok(fleet.vm(VM)?.state == VmStatus::Paused)
            })?;
            let shown = fleet.cli.run(&["vm", "show", VM])?;
            ensure!(shown.contains("disk is full"), "{shown}");
            for verb in
                [&["vm", "clone", VM, "clone"][..], &["vm", "snapshot", "create", VM, "snapshot"]]
            {
                let rejection =
                    fleet.cli.run(verb).err().with_context(|| format!("{verb:?} was done"))?;
                let text = format!("{rejection:#}");
                // The scheduler may reject the clone before the agent does, if the host has already
                // reported its lack of disk space. Accept either error message.
                let is_infeasible = verb[1] == "clone" && text.contains("disk wanted");
                ensure!(
                    is_infeasible || text.contains(&vms),
                    "error does not name the cause: {text}"
                );
            }
            wait::for_true(
                "the failed clone to be removed",
                LIMIT,
                || Ok(fleet.vms()?.len() == 1),
            )?;
            ensure!(
                fleet.cli.json::<Vec<SnapshotView>>(&["vm", "snapshot", "list", VM])?.is_empty()
            );

            sh("mount -o remount,size=4g $0")?;
            let before = worked()?;
            wait::for_true("the guest to verify its disk", LIMIT, || {
                Ok(worked()? > 2 * before + 4)
            })?;
            let console = fleet.console(VM)?;
            ensure!(!console.contains(guest::DAMAGED), "{console}");
            ensure!(
                guest::boots(&console, &fleet.vm(VM)?.meta.id.to_string()) == 1,
                "guest was restarted"
            );
            fleet.cli.run(&["vm", "stop", VM, "--force"])?;
            wait::for_true("the host to report its new disk capacity", LIMIT, || {
                Ok(fleet
                    .host("h1")?
                    .capacity
                    .is_some_and(|it| (2 << 30..4 << 30).contains(&it.disk.0)))
            })?;
            Ok(())
        })
    }
}
