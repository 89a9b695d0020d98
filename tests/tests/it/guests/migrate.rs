//! Migrates paused VMs and VMs with snapshots on real QEMU, without a guest OS.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::virsh;
use novacron_tests::lab::testing::TWO_HOSTS;
use novacron_tests::lab::{Lab, guest, process};
use novacron_tests::wait;

const TIMEOUT: Duration = Duration::from_secs(120);

fn run(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run(&line.split(' ').collect::<Vec<_>>())
}

/// Creates the VM `box` on the first host, and returns its id.
fn create(lab: &Lab, spec: &str) -> Result<String> {
    lab.fleet().import_disk("boot", &lab.guest)?;
    run(lab, "host cordon h2")?;
    lab.create_vm(&format!("name = 'box'\nimage = 'boot'\nmemory = '64MiB'\n{spec}"))?;
    run(lab, "host uncordon h2")?;
    Ok(lab.fleet().vm("box")?.meta.id.to_string())
}

/// Waits for the end of a migration, and checks the domain's state and snapshots on `host`.
fn assert_on(lab: &Lab, host: usize, expected: &str) -> Result<()> {
    wait::for_true("the cleanup", TIMEOUT, || Ok(lab.fleet().vm("box")?.migration.is_none()))?;
    let query = "domstate box; snapshot-list box --tree";
    let found = virsh(&lab.hosts[host].space, &[query])?;
    assert_eq!(found.split_whitespace().collect::<Vec<_>>().join(" "), expected);
    Ok(())
}

#[test]
fn drain_moves_a_vm_with_its_snapshots() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        let cd = lab.dir().join("cd.iso");
        fs::write(&cd, [guest::boot_cd(), vec![1; 2048]].concat())?;
        lab.cli().run(&["image", "import", "cd", "--disk", &cd.to_string_lossy()])?;
        let id = create(lab, "cdroms = [{ image = 'cd' }]")?;
        let disk_io = |host: usize, command: &str| {
            let disk = lab.hosts[host].boot_disk(&id);
            process::output(Command::new("qemu-io").args(["-c", command]).arg(disk))
        };
        run(lab, "vm snapshot create box live")?;
        run(lab, "vm stop box --force")?;
        run(lab, "vm cdrom eject box")?;
        disk_io(0, "write -P 1 64k 128k")?;
        run(lab, "vm snapshot create box off")?;
        disk_io(0, "write -P 2 64k 64k")?;
        let before = run(lab, "vm snapshot list box -o json")?;

        run(lab, "host drain h1")?;
        assert_on(lab, 1, "shut off live | +- off")?;
        assert_eq!(run(lab, "vm snapshot list box -o json")?, before);
        disk_io(1, "read -P 2 64k 64k")?;
        run(lab, "vm snapshot revert box off")?;
        disk_io(1, "read -P 1 64k 128k")?;
        // This snapshot needs its memory, and the CD image that the spec no longer names.
        run(lab, "vm snapshot revert box live")?;
        wait::until("the stop", TIMEOUT, || disk_io(1, "read -P 0 64k 128k").map(Some))?;
        let disk = lab.hosts[1].boot_disk(&id);
        process::output(Command::new("qemu-img").arg("check").arg(disk)).map(drop)
    })
}

#[test]
fn paused_vm_keeps_its_state_and_snapshots_whether_or_not_it_moves() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        create(lab, "")?;
        run(lab, "vm pause box")?;
        // Deleting a parent must succeed although the stored definition lacks a hot-plugged disk.
        run(lab, "vm disk attach box data --size 1MiB")?;
        run(lab, "vm snapshot create box parent")?;
        run(lab, "vm snapshot create box kept")?;
        run(lab, "vm snapshot delete box parent")?;
        let registers = ["qemu-monitor-command box --hmp 'p $pc'"];
        let before = virsh(&lab.hosts[0].space, &registers)?;

        // A domain with the same name makes libvirt refuse the guest after the snapshots were sent.
        let (other, file) = (&lab.hosts[1].space, lab.dir().join("namesake.xml"));
        let body = "<name>box</name><memory>1024</memory><os><type>hvm</type></os>";
        fs::write(&file, format!("<domain type='qemu'>{body}</domain>"))?;
        virsh(other, &["define", &file.to_string_lossy()])?;
        let error = run(lab, "vm migrate box").err().context("the migration succeeded")?;
        assert!(error.to_string().contains("already"), "{error}");
        assert_on(lab, 0, "paused kept")?;
        virsh(other, &["undefine box"])?;

        run(lab, "vm migrate box")?;
        assert_on(lab, 1, "paused kept")?;
        assert_eq!(virsh(other, &registers)?, before);
        assert_eq!(lab.fleet().vm("box")?.state, VmStatus::Paused);
        run(lab, "vm migrate box")?;
        assert_on(lab, 0, "paused kept")?;
        run(lab, "vm resume box")?;
        assert_on(lab, 0, "running kept")
    })
}

#[test]
fn plugged_memory_moves_with_the_vm_and_is_part_of_its_next_start() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        lab.fleet().import_disk("boot", &lab.guest)?;
        run(lab, "host cordon h2")?;
        lab.create_vm(
            "name = 'box'\nimage = 'boot'\nmemory = '128MiB'\nmemory_hotplug_max = '1GiB'",
        )?;
        run(lab, "host uncordon h2")?;
        let assert_mib = |host: usize, base: u64, plugged: u64| {
            let expected = format!("base memory: {} plugged memory: {}", base << 20, plugged << 20);
            let query = ["qemu-monitor-command box --hmp 'info memory_size_summary'"];
            wait::for_true(&expected, TIMEOUT, || {
                let found = virsh(&lab.hosts[host].space, &query)?;
                Ok(found.split_whitespace().collect::<Vec<_>>().join(" ") == expected)
            })
        };
        run(lab, "vm resize box --memory 384MiB")?;
        assert_mib(0, 128, 256)?;
        run(lab, "vm migrate box")?;
        assert_on(lab, 1, "running")?;
        run(lab, "vm resize box --memory 512MiB")?;
        assert_mib(1, 128, 384)?;
        run(lab, "vm stop box --force")?;
        run(lab, "vm start box")?;
        assert_mib(1, 512, 0)
    })
}
