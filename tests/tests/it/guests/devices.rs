//! Tests OS profiles, CD drives, I/O limits and device addresses on real QEMU.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_tests::lab::hypervisor::virsh;
use novacron_tests::lab::testing::TWO_HOSTS;
use novacron_tests::lab::{Lab, guest};
use novacron_tests::wait;

const BASE: &str = "name = 'box'\nimage = 'blank'\nmemory = '200MB'\n";
const BOOT_TIMEOUT: Duration = Duration::from_secs(240);

fn run(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run(&line.split(' ').collect::<Vec<_>>())
}

fn import(lab: &Lab, name: &str, content: &[u8]) -> Result<()> {
    let file = lab.dir().join(name);
    fs::write(&file, content)?;
    lab.cli().run(&["image", "import", name, "--raw", "--disk", &file.to_string_lossy()]).map(drop)
}

/// Runs a `virsh` command on the test VM's domain.
fn inspect(lab: &Lab, command: &str, args: &[&str]) -> Result<String> {
    let vm = lab.fleet().vm("box")?;
    let (id, host) = (vm.meta.id.to_string(), vm.host.context("the VM has no host")?);
    let mut line = vec![command, &id];
    line.extend(args);
    virsh(&lab.host(host.name.as_str())?.space, &line)
}

fn monitor(lab: &Lab, command: &str) -> Result<String> {
    inspect(lab, "qemu-monitor-command", &["--hmp", command])
}

#[test]
fn devices_keep_their_addresses_and_odd_sizes_start() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        import(lab, "blank", &vec![0; 1 << 20])?;
        let (nic, disk) = ("{ model = 'e1000' }", "{ name = 'b', size = '3MB' }");
        lab.create_vm(&format!(
            "{BASE}networks = [{{}}, {nic}]\ndisks = [{{ name = 'a', size = '2MB' }}]"
        ))?;
        run(lab, "vm disk attach box b --size 3MB")?;
        let nic_parts = "//interface[model/@type='e1000']/*[self::mac or self::address]";
        let parts = format!("{nic_parts} | //disk[serial='b']/*[self::target or self::address]");
        let before = inspect(lab, "dumpxml", &["--xpath", &parts])?;
        assert_eq!(before.trim().lines().count(), 4, "{before}");

        run(lab, "vm stop box --force")?;
        let file = lab.dir().join("box.toml");
        fs::write(&file, format!("{BASE}disk = '150MB'\nnetworks = [{nic}]\ndisks = [{disk}]"))?;
        lab.cli().run(&["vm", "edit", "box", "-f", &file.to_string_lossy()])?;
        run(lab, "vm start box")?;
        assert_eq!(inspect(lab, "dumpxml", &["--xpath", &parts])?, before);
        assert!(inspect(lab, "domblkinfo", &["vda"])?.contains("150000128"));

        run(lab, "vm disk limit box b --iops 321")?;
        assert!(monitor(lab, "info block")?.contains("iops=321"));
        run(lab, "vm disk limit box b")?;
        assert!(!monitor(lab, "info block")?.contains("iops=321"));
        let fleet = lab.fleet();
        wait::for_true("the detached disk to be deleted", BOOT_TIMEOUT, || {
            Ok(fleet.cli.run(&["volume", "delete", "box-a"]).is_ok())
        })
    })
}

#[test]
fn eight_hot_plugged_disks_keep_their_names_after_a_restart() -> Result<()> {
    const LISTING: &str = "#!/bin/sh
        cd /sys/block; while sleep 1; do echo BOOT $(cat /proc/sys/kernel/random/boot_id) $(grep . vd*/serial) END; done &";
    TWO_HOSTS.run(|lab| {
        lab.fleet().import_with_disk("lister", &lab.guest, "")?;
        lab.create_vm(&format!(
            "name = 'box'\nimage = 'lister'\nmemory = '128MiB'\ncloud_init.user_data = {LISTING:?}"
        ))?;
        // Returns the boot id and the disks, once a boot other than `old` has a disk with `serial`.
        let listing = |old: &str, serial: &str| {
            wait::until(&format!("the guest to list {serial}"), BOOT_TIMEOUT, || {
                let console = lab.fleet().console("box")?;
                let last = console.lines().rev().find_map(|it| {
                    it.trim().strip_prefix("BOOT ")?.strip_suffix("END")?.split_once(' ')
                });
                Ok(last
                    .filter(|(boot, disks)| *boot != old && disks.contains(serial))
                    .map(|(boot, disks)| (boot.to_owned(), disks.to_owned())))
            })
        };
        let mut live = listing("", "")?;
        for number in 1..=8 {
            run(lab, &format!("vm disk attach box d{number} --size 1MiB"))?;
            assert!(
                !lab.fleet().vm("box")?.needs_restart,
                "disk {number} waits for the next start"
            );
            live = listing("", &format!(":d{number}"))?;
        }
        run(lab, "vm restart box --force")?;
        assert_eq!(listing(&live.0, ":d8")?.1, live.1);
        Ok(())
    })
}

#[test]
fn qemu_provides_the_hardware_of_each_profile() -> Result<()> {
    let legacy = "os = 'generic'\nmachine = 'pc'\nvideo = 'vmvga'\nsound = true\n\
                  scsi_controller = 'vmpvscsi'\nnetworks = [{ model = 'vmxnet3' }]\n\
                  disks = [{ name = 'a', size = '1MiB', bus = 'scsi' }]";
    let cases: [(&str, &[&str], &[&str]); 3] = [
        ("display = 'vnc'", &["usb-tablet", "virtio-blk-pci"], &["offset='utc'"]),
        (
            "os = 'windows'\ncpus = 2",
            &["usb-tablet", "e1000e", "ide-hd"],
            &["secure='yes'", "tpm-crb", "offset='localtime'", "cores='2'"],
        ),
        (legacy, &["usb-tablet", "vmware-svga", "ich9-intel-hda", "pvscsi", "vmxnet3"], &["'hda'"]),
    ];
    TWO_HOSTS.run(|lab| {
        import(lab, "blank", &vec![0; 1 << 20])?;
        for (spec, devices, settings) in cases {
            lab.create_vm(&format!("{BASE}{spec}"))?;
            let (tree, xml) = (monitor(lab, "info qtree")?, inspect(lab, "dumpxml", &[])?);
            for device in devices {
                assert!(tree.contains(&format!("dev: {device},")), "no {device} for {spec}");
            }
            assert!(settings.iter().all(|setting| xml.contains(setting)), "{xml}");
            run(lab, "vm delete box")?;
        }
        Ok(())
    })
}

mod long {
    use super::*;

    #[test]
    fn rescue_cd_boots_before_the_disk_and_media_change_live() -> Result<()> {
        TWO_HOSTS.run(|lab| {
            // A boot sector that only halts, so the firmware never falls back to the CD.
            let mut disk = vec![0; 1 << 20];
            disk[..3].copy_from_slice(&[0xf4, 0xeb, 0xfd]);
            disk[510..512].copy_from_slice(&[0x55, 0xaa]);
            import(lab, "blank", &disk)?;
            import(lab, "rescue", &guest::boot_cd())?;
            import(lab, "drivers", &vec![7; 20_480])?;
            lab.create_vm(&format!("{BASE}cdroms = [{{ image = 'rescue' }}, {{}}]"))?;
            run(lab, "vm boot-order box cdrom disk")?;
            run(lab, "vm restart box --force")?;
            wait::for_true("a boot from the CD", BOOT_TIMEOUT, || {
                Ok(lab.fleet().console("box")?.contains(guest::DISK_READY))
            })?;

            run(lab, "vm cdrom insert box drivers")?;
            run(lab, "vm cdrom insert box rescue --drive 1")?;
            assert!(inspect(lab, "domblkinfo", &["sda"])?.contains("20480"));
            assert!(!monitor(lab, "info block")?.contains("not inserted"));
            run(lab, "vm cdrom eject box")?;
            assert!(monitor(lab, "info block")?.contains("not inserted"));
            assert!(!lab.fleet().vm("box")?.needs_restart);
            Ok(())
        })
    }
}
