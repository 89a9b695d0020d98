//! A VM with local disks whose host loses its power: it runs again on the host that has a copy of its disks, with what
//! its guest wrote, and is copied from there on.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_protocol::api::vm::{ReplicaView, VmStatus};
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::privilege::{Privilege, acquire_for_test};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;

/// Says what it finds on its two disks, then counts up on both, one after the other.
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
    done
) &
"""
"#;

#[test]
fn a_vm_with_local_disks_outlives_its_host_with_what_its_guest_wrote() -> Result<()> {
    let name = "a_vm_with_local_disks_outlives_its_host_with_what_its_guest_wrote";
    if acquire_for_test(name)? == Privilege::Delegated {
        return Ok(());
    }
    let plan = Plan { name: "replica".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    let mut lab = Lab::for_test(plan)?;
    let fleet = lab.fleet();
    import(&fleet, &lab)?;
    let file = lab.dir().join("vm.toml");
    fs::write(&file, SPEC)?;
    fleet.cli.run(&["vm", "create", "-f", &file.to_string_lossy()])?;
    fleet.wait_booted(VM, LIMIT)?;
    let from = fleet.vm(VM)?.host.context("it runs somewhere")?.name.to_string();

    let first = await_copy(&fleet, None)?;
    let keeper = first.host.as_ref().context("it is somewhere")?.name.to_string();
    assert_ne!(keeper, from, "it would be lost with the VM");
    // The next one refers to it, and has what was written meanwhile.
    let second = await_copy(&fleet, Some(&first))?;
    assert_eq!(second.host, first.host);

    let at = lab.hosts.iter().position(|host| host.name() == from).context("find its host")?;
    let begun = Instant::now();
    lab.hosts[at].power_off()?;
    lab.network.cut(lab.hosts[at].number)?;
    wait::for_true("the VM to run on the host with its copy", LIMIT, || {
        let vm = fleet.vm(VM)?;
        let is_there = vm.host.as_ref().is_some_and(|host| host.name.as_str() == keeper);
        Ok(is_there && vm.state == VmStatus::Running)
    })?;
    println!("it ran on {keeper} after {:.1?}", begun.elapsed());
    let [root, data] = found(&fleet)?;
    println!("its guest found {root} and {data}");
    ensure!(root > 1010, "the guest found {root}: that is the first copy, or none");
    ensure!(root == data || root == data + 1, "{root} and {data} are not of one moment");
    let events = fleet.cli.run(&["event", "list"])?;
    ensure!(events.contains("from its copy of 2"), "nobody was told: {events}");

    lab.network.heal(lab.hosts[at].number)?;
    lab.hosts[at].power_on()?;
    let next = await_copy(&fleet, Some(&second))?;
    assert_eq!(next.host.map(|host| host.name.to_string()), Some(from));
    let id = fleet.vm(VM)?.id.to_string();
    fleet.cli.run(&["vm", "delete", VM])?;
    wait::for_true("nothing of it to be left", LIMIT, || {
        let left = lab.hosts.iter().map(|host| host.files_about(&id));
        Ok(left.collect::<Result<Vec<_>>>()?.concat().is_empty())
    })?;
    lab.take_down()
}

/// A Linux with a disk of its own.
fn import(fleet: &Fleet, lab: &Lab) -> Result<()> {
    let path = |path: &std::path::Path| path.to_string_lossy().into_owned();
    let (kernel, initrd) = (path(&lab.guest.kernel), path(&lab.guest.initrd));
    let disk = path(&lab.guest.blank);
    let files = ["--kernel", &kernel, "--initrd", &initrd, "--disk", &disk];
    let image = ["image", "import", "worker", "--cmdline", guest::CMDLINE];
    fleet.cli.run(&[&image, files.as_slice()].concat()).map(drop)
}

/// Waits for a copy that is newer than `before`.
fn await_copy(fleet: &Fleet, before: Option<&ReplicaView>) -> Result<ReplicaView> {
    let last = before.and_then(|before| before.at);
    let mut reason = None;
    let copied = wait::until("a copy of the VM's disks", LIMIT, || {
        let replica = fleet.vm(VM)?.replica.context("it is to be copied")?;
        reason.clone_from(&replica.reason);
        Ok(Some(replica).filter(|replica| replica.at > last))
    });
    copied.with_context(|| format!("no copy: {reason:?}"))
}

/// What the guest found on its disks when it booted last.
fn found(fleet: &Fleet) -> Result<[u32; 2]> {
    wait::until("what the guest found", LIMIT, || {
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
const LIMIT: Duration = Duration::from_secs(180);
