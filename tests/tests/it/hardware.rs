//! Tests firmware, CPU model, disks, pools and NICs on real QEMU, before and after migration.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::agent::Host;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;

const VM: &str = "outfit";
/// An emulated UEFI boot can take minutes on a loaded machine.
const LIMIT: Duration = Duration::from_secs(480);

/// Spec of the test VM. The guest prints its hardware and pings each host through three NICs.
///
/// Host N has three addresses:
/// - 10.0.0.N on `br0`
/// - 10.0.1.N on the libvirt network
/// - 10.0.2.N on its default bridge, which has a different name on each host
const SPEC: &str = r#"
name = "outfit"
image = "tiny"
memory = "256MiB"
cpu_model = "Nehalem"
firmware = "uefi"
cdroms = [{ image = "cd" }]
root = { cache = "writethrough", pool = "fast" }
disks = [
    { name = "data", size = "3MiB", cache = "none", pool = "fast" },
    { name = "logs", size = "5MiB", bus = "scsi" },
]
networks = [{ bridge = "br0", mac = "52:54:00:12:34:56" }, { libvirt_network = "lan" }, {}]

[cloud_init]
user_data = '''
#!/bin/sh
for it in scsi_common scsi_mod sd_mod virtio_scsi failover net_failover virtio_net; do insmod /lib/$it.ko; done
[ -d /sys/firmware/efi ] && echo FOUND UEFI
grep -q Nehalem /proc/cpuinfo && echo FOUND Nehalem
echo FOUND $(cat /sys/class/net/eth0/address)
echo FOUND $(cat /sys/block/vdb/serial) of $(cat /sys/block/vdb/size) sectors
until [ -e /dev/sda ]; do sleep 0.1; done
echo FOUND a SCSI disk of $(cat /sys/block/sda/size) sectors
for nic in 0 1 2; do ip address add 10.0.$nic.9/24 dev eth$nic; ip link set eth$nic up; done
for disk in vda vdb sda; do echo $disk | dd of=/dev/$disk conv=fsync 2>/dev/null; done
disks() { for disk in vda vdb sda; do dd if=/dev/$disk count=1 iflag=direct 2>/dev/null | head -n 1; done; }
for host in 1 2; do
    for nic in 0 1 2; do until ping -c 1 -W 1 10.0.$nic.$host >/dev/null; do sleep 0.1; done; done
    echo FOUND h$host with $(disks)
done &
'''
"#;

#[test]
fn guest_sees_its_hardware_before_and_after_migration() -> Result<()> {
    let plan = Plan { name: "outfit".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        let fleet = lab.fleet();
        fleet.import_with_disk("tiny", &lab.guest, "")?;
        let cd = lab.dir().join("cd.iso");
        fs::write(&cd, guest::boot_cd())?;
        fleet.cli.run(&["image", "import", "cd", "--disk", &cd.to_string_lossy()])?;

        configure_host(&fleet, &mut lab.hosts[0])?;
        lab.create_vm(SPEC)?;
        let found = |marker: &str| {
            wait::for_true(&format!("the guest to find {marker}"), LIMIT, || {
                Ok(fleet.console(VM)?.contains(&format!("FOUND {marker}")))
            })
        };
        let disks = ["data of 6144 sectors", "a SCSI disk of 10240 sectors", "h1 with vda vdb sda"];
        ["UEFI", "Nehalem", "52:54:00:12:34:56"].into_iter().chain(disks).try_for_each(found)?;

        let rejection = fleet
            .cli
            .run(&["vm", "migrate", VM])
            .err()
            .context("migration to an unsuitable host was accepted")?;
        for lack in ["no bridge br0", "no network lan", "no pool fast"] {
            ensure!(format!("{rejection:#}").contains(lack), "{rejection:#}");
        }
        configure_host(&fleet, &mut lab.hosts[1])?;
        fleet.cli.run(&["vm", "migrate", VM])?;
        found("h2 with vda vdb sda")?;
        let id = fleet.vm(VM)?.meta.id.to_string();
        let files = virsh(&lab.hosts[1].space, &["domblklist", &id])?;
        ensure!(files.matches("/fast/").count() == 2, "two disks belong in the pool: {files}");

        // The console log migrates with the VM, so it must still show the boot on the source host.
        let boots = || fleet.console(VM).map(|console| guest::boots(&console, &id));
        wait::for_true("the console log from the source host", LIMIT, || Ok(boots()? == 1))?;
        fleet.cli.run(&["vm", "restart", VM, "--force"])?;
        wait::for_true("a boot there", LIMIT, || Ok(boots()? == 2))?;
        fleet.cli.run(&["vm", "delete", VM])?;
        wait::for_true("the VM's files to be removed", LIMIT, || {
            Ok(lab.hosts[0].files_about(&id)?.is_empty()
                && lab.hosts[1].files_about(&id)?.is_empty())
        })?;

        boots_from_its_cd(lab, &fleet)?;
        takes_disks_of_other_buses(&fleet)?;
        snapshots_outlast_changes(&fleet)?;
        Ok(())
    })
}

/// A VM with an empty disk boots from its ISO, as for an OS installation.
fn boots_from_its_cd(lab: &Lab, fleet: &Fleet) -> Result<()> {
    fleet.cli.run(&["image", "import", "empty", "--disk", &lab.guest.blank.to_string_lossy()])?;
    let spec = "name = 'new'\nimage = 'empty'\nmemory = '128MiB'\ncpus_max = 2\ncdroms = [{ image = 'cd' }]\n\
                root = { bus = 'sata' }\nnetworks = [{ model = 'e1000e' }]";
    lab.create_vm(spec)?;
    wait::for_true("a boot from the CD", LIMIT, || {
        Ok(fleet.console("new")?.contains(guest::DISK_READY))
    })
}

/// SCSI disks are hot-plugged. For SATA disks, the CLI reports that a restart is needed.
fn takes_disks_of_other_buses(fleet: &Fleet) -> Result<()> {
    for (bus, waits) in [("scsi", false), ("sata", true)] {
        let output =
            fleet.cli.run(&["vm", "disk", "attach", "new", bus, "--size", "1MiB", "--bus", bus])?;
        assert_eq!(fleet.vm("new")?.needs_restart, waits, "{output}");
        assert_eq!(output.contains("at the next start: disks"), waits, "{output}");
    }
    Ok(())
}

/// Checks that two unsafe operations are rejected: taking a snapshot after CPU hotplug, and
/// reverting after a disk was detached. Deleting the snapshots must still work.
fn snapshots_outlast_changes(fleet: &Fleet) -> Result<()> {
    let run = |line: &str| fleet.cli.run(&line.split(' ').collect::<Vec<_>>());
    let refused = |line: &str, why: &str| {
        let rejection = run(line).err().with_context(|| format!("{line} was done"))?;
        ensure!(format!("{rejection:#}").contains(why), "{rejection:#}");
        Ok(())
    };
    run("vm stop new --force")?;
    run("vm start new")?;
    run("vm snapshot create new before")?;
    run("vm resize new --cpus 2")?;
    refused("vm snapshot create new after", "hot-plugged CPUs")?;
    run("vm stop new --force")?;
    run("vm disk detach new scsi")?;
    run("vm start new")?;
    refused("vm snapshot revert new before", "a disk that was lost or detached since")?;
    run("vm disk attach new scsi --size 1MiB --bus scsi")?;
    refused("vm snapshot revert new before", "a disk that was lost or detached since")?;
    run("vm snapshot delete new before")?;
    run("vm snapshot create new before")?;
    run("vm snapshot revert new before")?;
    run("vm snapshot delete new before")?;
    run("vm disk attach new back --volume new-scsi --bus scsi")?;
    refused("vm snapshot create new before", "contains an old snapshot before")
}

/// Creates on `host` the bridges, libvirt network and storage pool that the test VM ([`SPEC`])
/// needs.
fn configure_host(fleet: &Fleet, host: &mut Host) -> Result<()> {
    host.space.show_own_interfaces()?;
    let default = format!("own{}", host.number);
    for (nic, bridge) in ["br0", "br1", &default].into_iter().enumerate() {
        let net = &host.space.net;
        net.ip(&["link", "add", bridge, "up", "type", "bridge"])?;
        net.ip(&["address", "add", &format!("10.0.{nic}.{}/24", host.number), "dev", bridge])?;
    }
    let lan = host.space.dir().join("lan.xml");
    let xml = "<network><name>lan</name><forward mode='bridge'/><bridge name='br1'/></network>";
    fs::write(&lan, xml)?;
    virsh(&host.space, &["net-define", &lan.to_string_lossy()])?;
    match host.number {
        1 => fleet.cli.run(&["pool", "create", "fast", "--dir=fast", "--host-label=rack=r1"])?,
        _ => fleet.cli.run(&["pool", "edit", "fast", "--all-hosts"])?,
    };
    host.configure(&format!("bridge = '{default}'"))?;
    wait::for_true("the host to report its bridge, network and pool", LIMIT, || {
        let shown = fleet.cli.run(&["host", "show", &host.name()])?;
        Ok(["br0", "lan", "fast"].iter().all(|it| shown.contains(it)))
    })
}
