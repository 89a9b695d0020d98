//! After its host loses power, a replicated VM restarts from its replica with its data, and
//! replication resumes.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_api::vm::ReplicaView;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;

/// Spec of a VM that writes an increasing counter every second, first to its root disk and then to
/// its data disk. At boot it prints the values found on both disks.
const SPEC: &str = r#"
name = "db"
image = "worker"
memory = "128MiB"
ha = "restart"
replicate = "1m"

[[disks]]
name = "data"
size = "32MiB"

[cloud_init]
user_data = """
#!/bin/sh
echo "FOUND root=$(head -c 4 /dev/vda) data=$(head -c 4 /dev/vdb) ."
(
    n=1000
    while sleep 1; do
        n=$((n + 1))
        for disk in vda vdb; do
            echo $n | dd of=/dev/$disk conv=notrunc,fsync 2>/dev/null
        done
        echo "WROTE $n"
    done
) &
"""
"#;

#[test]
fn replicated_vm_fails_over_with_its_data() -> Result<()> {
    let plan = Plan { name: "replica".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        import(&fleet, lab)?;
        let file = lab.dir().join("vm.toml");
        fs::write(&file, SPEC)?;
        fleet.cli.run(&["vm", "create", "-f", &file.to_string_lossy()])?;
        wait::for_true("the guest to write its counters", LIMIT, || {
            Ok(fleet.console(VM)?.contains("WROTE 1012"))
        })?;
        let from = fleet.vm(VM)?.host.context("VM has no host")?.name.to_string();

        let first = wait_for_replica(&fleet, None)?;
        let replica_host = first.host.as_ref().context("replica has no host")?.name.to_string();
        assert_ne!(replica_host, from, "replica must be on another host");
        // Wait for a second round of disk replication. That round is incremental: it copies the
        // data that the guest wrote since the first round.
        let second = wait_for_replica(&fleet, Some(&first))?;
        assert_eq!(second.host, first.host);

        let at = lab.hosts.iter().position(|host| host.name() == from).context("find its host")?;
        wait::for_true("an incremental update in the log", LIMIT, || {
            Ok(lab.hosts[at].agent.count_in_log("incremental=true")? > 0)
        })?;
        fleet.wait_protected(VM, LIMIT)?;
        let started = Instant::now();
        lab.hosts[at].power_off()?;
        lab.network.cut(lab.hosts[at].number)?;
        wait::for_true("the VM to run on the host with its copy", LIMIT, || {
            let vm = fleet.vm(VM)?;
            let is_there = vm.host.as_ref().is_some_and(|host| host.name.as_str() == replica_host);
            Ok(is_there && vm.state == VmStatus::Running)
        })?;
        println!("it ran on {replica_host} after {:.1?}", started.elapsed());
        let [root, data] = counters_at_boot(&fleet)?;
        println!("its guest found {root} and {data}");
        ensure!(root > 1010, "counter {root} predates the second replica");
        ensure!(
            root == data || root == data + 1,
            "counters {root} and {data} are not crash-consistent"
        );
        let events = fleet.cli.run(&["event", "list"])?;
        ensure!(events.contains("from its replica of 2"), "no failover event: {events}");

        lab.network.heal(lab.hosts[at].number)?;
        lab.hosts[at].power_on()?;
        let next = wait_for_replica(&fleet, Some(&second))?;
        assert_eq!(next.host.map(|host| host.name.to_string()), Some(from));
        let id = fleet.vm(VM)?.meta.id.to_string();
        fleet.cli.run(&["vm", "delete", VM])?;
        wait::for_true("the VM's files to be removed", LIMIT, || {
            let left = lab.hosts.iter().map(|host| host.files_about(&id));
            Ok(left.collect::<Result<Vec<_>>>()?.concat().is_empty())
        })?;
        Ok(())
    })
}

/// Imports the VM image `worker`, which consists of the test kernel, its initrd and a blank root
/// disk.
fn import(fleet: &Fleet, lab: &Lab) -> Result<()> {
    let path = |path: &std::path::Path| path.to_string_lossy().into_owned();
    let (kernel, initrd) = (path(&lab.guest.kernel), path(&lab.guest.initrd));
    let disk = path(&lab.guest.blank);
    let files = ["--kernel", &kernel, "--initrd", &initrd, "--disk", &disk];
    let image = ["image", "import", "worker", "--cmdline", guest::CMDLINE];
    fleet.cli.run(&[&image, files.as_slice()].concat()).map(drop)
}

/// Waits until disk replication has produced a copy of the VM's disks that is newer than `before`.
fn wait_for_replica(fleet: &Fleet, before: Option<&ReplicaView>) -> Result<ReplicaView> {
    let last = before.and_then(|before| before.at);
    let mut reason = None;
    let copied = wait::until("a copy of the VM's disks", LIMIT, || {
        let replica = fleet.vm(VM)?.replica.context("VM is not replicated")?;
        reason.clone_from(&replica.reason);
        Ok(Some(replica).filter(|replica| replica.at > last))
    });
    copied.with_context(|| format!("no copy: {reason:?}"))
}

/// Returns the counter values that the guest found on its root disk and data disk at its last boot.
/// The guest writes an increasing counter to both disks, so the values show how recent the data is.
fn counters_at_boot(fleet: &Fleet) -> Result<[u32; 2]> {
    wait::until("the guest to print its counters", LIMIT, || {
        let console = fleet.console(VM)?;
        let line =
            console.lines().rev().find(|line| line.contains("FOUND ") && line.contains(" ."));
        let number = |name: &str| {
            let rest = line?.split_once(name)?.1;
            rest.split(' ').next()?.parse().ok()
        };
        Ok(number("root=").zip(number("data=")).map(|(root, data)| [root, data]))
    })
}

const VM: &str = "db";
const LIMIT: Duration = Duration::from_secs(240);
