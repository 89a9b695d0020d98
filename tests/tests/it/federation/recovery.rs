//! Guests fail over to the other cluster and back, with their data.

use crate::storage::trash;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_api::federation::recovery::{RecoveryPlanView, RecoveryRole};
use novacron_protocol::federation::recovery::RecoveryState;
use novacron_tests::lab::federation::{FederationPlan, with_federation};
use novacron_tests::lab::hypervisor::{Driver, qemu_pids};
use novacron_tests::lab::testing::CpuLoad;
use novacron_tests::lab::{Lab, guest};
use novacron_tests::wait;

const VMS: [&str; 3] = ["db", "app", "web"];
const LIMIT: Duration = Duration::from_secs(240);
/// The guest prints the counter that it finds on each disk. It then counts on from there, and
/// writes each value first to its root disk and then to its data disk. The interval is long, so
/// that only the test's requests update the replicas.
const SPEC: &str = r#"
image = "worker"
memory = "128MiB"
replicate = "1h"
stop_timeout = "2s"

[[disks]]
name = "data"
size = "32MiB"

[cloud_init]
user_data = """
#!/bin/sh
n=$(head -c 5 /dev/vda | tr -cd 0-9)
echo "FOUND $n $(head -c 5 /dev/vdb | tr -cd 0-9) ."
(
    n=${n:-10000}
    while sleep 1; do
        n=$((n + 1))
        for disk in vda vdb; do
            echo $n | dd of=/dev/$disk conv=notrunc,fsync 2>/dev/null
        done
        echo "WROTE $n ."
    done
) &
"""
"#;

#[test]
fn planned_failover_keeps_every_write() -> Result<()> {
    with_federation(FederationPlan::new("planned", Driver::Qemu), CpuLoad::Low, |clusters| {
        let (east, west) = (&clusters.east, &clusters.west);
        create_vms(east, &["db"])?;
        run(east, "recovery create shop --peer west --vm db")?;
        wait_ready(east)?;
        wait_ready(west)?;
        let replicated = written(east, "db")?;
        wait::for_true("later writes", LIMIT, || Ok(written(east, "db")? > replicated + 2))?;
        run(west, "recovery failover shop")?;
        expect_data(west, "db", replicated + 2, u32::MAX)
    })
}

fn create_vms(lab: &Lab, vms: &[&str]) -> Result<()> {
    let guest = &lab.guest;
    let [kernel, initrd, disk] =
        [&guest.kernel, &guest.initrd, &guest.blank].map(|path| path.to_string_lossy());
    let files = ["--kernel", &kernel, "--initrd", &initrd, "--disk", &disk];
    let import = ["image", "import", "worker", "--cmdline", guest::CMDLINE];
    lab.cli().run(&[&import, files.as_slice()].concat())?;
    for vm in vms {
        let file = lab.dir().join("vm.toml");
        fs::write(&file, format!("name = \"{vm}\"{SPEC}"))?;
        lab.cli().run(&["vm", "create", "-f", &file.to_string_lossy()])?;
    }
    vms.iter().try_for_each(|vm| written(lab, vm).map(drop))
}

fn run(lab: &Lab, line: &str) -> Result<()> {
    let began = Instant::now();
    lab.cli().run_line(line).with_context(|| format!("{:?}", show(lab)))?;
    println!("{}: {line} took {:.1?}", lab.cluster_name, began.elapsed());
    Ok(())
}

fn show(lab: &Lab) -> Result<RecoveryPlanView> {
    lab.cli().json(&["recovery", "show", "shop"])
}

fn wait_ready(lab: &Lab) -> Result<RecoveryPlanView> {
    let is_ready = |it: &RecoveryPlanView| it.state == RecoveryState::Ready && it.problem.is_none();
    let plan = wait::until("the plan to be ready", LIMIT, || Ok(Some(show(lab)?).filter(is_ready)));
    plan.with_context(|| format!("{:?}", show(lab)))
}

fn wait_kept_disks(lab: &Lab, count: usize) -> Result<()> {
    wait::for_true("the old disks to be kept", LIMIT, || {
        let kept = trash::entries(lab)?.into_iter().filter(|entry| entry.expires_at.is_none());
        Ok(kept.map(|entry| entry.disks.len()).sum::<usize>() == count)
    })
}

/// Updates the replicas, and returns the lowest and highest counter that each can hold.
fn sync(lab: &Lab) -> Result<Vec<(u32, u32)>> {
    let before: Vec<u32> = VMS.iter().map(|vm| written(lab, vm)).collect::<Result<_>>()?;
    run(lab, "recovery sync shop")?;
    // A value is on the disks before it is printed.
    VMS.iter().zip(before).map(|(vm, low)| Ok((low, written(lab, vm)? + 1))).collect()
}

/// Waits for the last complete console line that starts with `word`, and returns its numbers.
fn printed(lab: &Lab, vm: &str, word: &str) -> Result<Vec<u32>> {
    wait::until(&format!("{vm} to print {word}"), LIMIT, || {
        let console = lab.fleet().console(vm)?;
        let rest = console.lines().rev().find_map(|it| it.split_once(word)?.1.split_once(" ."));
        Ok(rest.map(|(numbers, _)| numbers.split(' ').flat_map(str::parse).collect()))
    })
}

fn written(lab: &Lab, vm: &str) -> Result<u32> {
    printed(lab, vm, "WROTE ")?.pop().context("no counter")
}

fn expect_data(lab: &Lab, vm: &str, low: u32, high: u32) -> Result<()> {
    let found = printed(lab, vm, "FOUND ")?;
    println!("{}: {vm} found {found:?}, expected {low} to {high}", lab.cluster_name);
    let &[root, data] = found.as_slice() else { anyhow::bail!("{vm} has empty disks") };
    ensure!(low <= data && root <= high, "{vm} does not have the data of its last replica");
    ensure!(root == data || root == data + 1, "the disks of {vm} are not crash-consistent");
    Ok(())
}

fn expect_start_order(lab: &Lab) -> Result<()> {
    let events = lab.cli().run_line("event list --limit 200")?;
    let at = VMS.map(|vm| events.find(&format!("VM {vm} is running")));
    ensure!(at[0].is_some() && at.is_sorted(), "the VMs did not start in order:\n{events}");
    Ok(())
}

mod long {
    use super::*;

    #[test]
    fn three_vms_fail_over_and_back_with_their_data() -> Result<()> {
        with_federation(FederationPlan::new("recover", Driver::Qemu), CpuLoad::High, |clusters| {
            let (east, west) = (&clusters.east, &clusters.west);
            create_vms(east, &VMS)?;
            run(east, "recovery create shop --peer west --vm db:1s --vm app --vm web")?;
            wait_ready(east)?;
            let synced = sync(east)?;

            run(west, "recovery test shop")?;
            for (vm, (low, high)) in VMS.iter().zip(&synced) {
                expect_data(west, &format!("test-{vm}"), *low, *high)?;
                ensure!(west.fleet().vm(&format!("test-{vm}"))?.spec.networks.is_empty());
            }
            run(west, "recovery end-test shop")?;
            wait::for_true("the test VMs to go", LIMIT, || Ok(west.fleet().vms()?.is_empty()))?;

            // The guests keep writing in a cluster that is cut off. Those writes are lost.
            let synced = sync(east)?;
            ensure!(east.hosts[0].agent.count_in_log("incremental=true")? >= VMS.len());
            clusters.cut()?;
            for (vm, (_, high)) in VMS.iter().zip(&synced) {
                wait::for_true("later writes", LIMIT, || Ok(written(east, vm)? > high + 3))?;
            }
            ensure!(west.cli().run_line("recovery failover shop").is_err(), "it needs --force");
            ensure!(west.fleet().vms()?.is_empty());
            run(west, "recovery failover shop --force")?;
            for (vm, (low, high)) in VMS.iter().zip(&synced) {
                expect_data(west, vm, *low, *high)?;
            }
            expect_start_order(west)?;

            clusters.heal()?;
            wait::for_true("east to remove its copies", LIMIT, || {
                Ok(east.fleet().vms()?.is_empty())
            })?;
            wait_kept_disks(east, 2 * VMS.len())?;
            wait_ready(west)?;
            ensure!(wait_ready(east)?.role == RecoveryRole::Standby);

            // A planned failback includes the writes since the last replica.
            let mut last = Vec::new();
            for vm in VMS {
                let replicated = written(west, vm)?;
                wait::for_true("later writes", LIMIT, || Ok(written(west, vm)? > replicated + 3))?;
                last.push(written(west, vm)?);
            }
            run(east, "recovery failback shop")?;
            for (vm, last) in VMS.iter().zip(last) {
                expect_data(east, vm, last, u32::MAX)?;
            }
            wait::for_true("west to remove its copies", LIMIT, || {
                Ok(west.fleet().vms()?.is_empty())
            })?;
            wait_kept_disks(west, 2 * VMS.len())?;
            let plan = wait_ready(east)?;
            ensure!((plan.role, plan.epoch) == (RecoveryRole::Owner, 2), "{plan:?}");

            run(east, "recovery delete shop")?;
            let id = plan.vms[0].id.to_string();
            wait::for_true("west to drop the replicas", LIMIT, || {
                Ok(west.hosts[0].files_about(&id)?.is_empty())
            })?;
            ensure!(east.fleet().vms()?.len() == VMS.len());
            wait_kept_disks(east, 2 * VMS.len())
        })
    }

    #[test]
    fn failover_survives_a_restore_of_the_new_owner_from_a_backup_without_the_plan() -> Result<()> {
        with_federation(FederationPlan::new("fedrest", Driver::Qemu), CpuLoad::High, |clusters| {
            let (east, west) = (&clusters.east, &clusters.west);
            let (backup, key) = (west.dir().join("lab.backup"), west.dir().join("backup.key"));
            fs::write(&key, "a key of at least thirty-two characters\n")?;
            let key = key.to_string_lossy();
            run(west, &format!("cluster backup {} --key-file {key}", backup.display()))?;
            create_vms(east, &VMS)?;
            run(east, "recovery create shop --peer west --vm db --vm app --vm web")?;
            wait_ready(east)?;
            clusters.cut()?;
            run(west, "recovery failover shop --force")?;
            let guests = qemu_pids(&west.hosts[0].space)?;

            // The host reports only after the clusters have agreed that east is the owner.
            let west = &mut clusters.west;
            west.hosts[0].agent.kill()?;
            west.members[0].daemon.kill()?;
            west.members[0].wipe()?;
            west.members[0].restore(&backup, &["--key-file", &key])?;
            west.members[0].daemon.start()?;
            wait::until("the API", LIMIT, || {
                west.cli().run_line("cluster accept --force").map(Some)
            })?;
            clusters.heal()?;
            wait::for_true("west to be the standby cluster", LIMIT, || {
                Ok(show(&clusters.west)?.role == RecoveryRole::Standby)
            })?;
            clusters.west.hosts[0].agent.start()?;

            let (east, west) = (&clusters.east, &clusters.west);
            wait_kept_disks(east, 2 * VMS.len())?;
            ensure!(east.hosts[0].domains()?.is_empty(), "east still has its copies");
            let plan = wait_ready(west)?;
            ensure!((plan.role, plan.vms.len()) == (RecoveryRole::Owner, VMS.len()), "{plan:?}");
            ensure!(qemu_pids(&west.hosts[0].space)? == guests, "a guest was restarted");
            Ok(())
        })
    }
}
