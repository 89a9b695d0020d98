//! Adopts running domains that `virt-install` created.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::{CpuLoad, with_lab};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;

const TIMEOUT: Duration = Duration::from_secs(240);
/// XPath of the hardware that must be the same after a restart.
const HARDWARE: &str = "//os/type | //loader | //topology | //clock/@offset | //tpm//@version \
    | //disk/target | //disk/source/@file | //disk/driver/@type | //disk/address | //mac \
    | //interface/model | //interface/address | //video/model/@type | //total_iops_sec | //vcpu";

/// Runs `test` on two hosts that each have a bridge `lan`.
fn with_hosts(name: &str, test: impl FnOnce(&Lab) -> Result<()>) -> Result<()> {
    let plan = Plan { name: name.to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    with_lab(plan, CpuLoad::High, |lab| {
        for host in &mut lab.hosts {
            host.space.show_own_interfaces()?;
            host.space.shell("ip link add lan type bridge")?;
            // Restart the agent, so that it reports the bridge at once.
            host.configure("")?;
        }
        let fleet = lab.fleet();
        wait::for_true("the hosts to report their bridges", TIMEOUT, || {
            Ok(fleet.hosts()?.iter().all(|host| format!("{:?}", host.networks).contains("\"lan\"")))
        })?;
        test(lab)
    })
}

fn run(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run(&line.split(' ').collect::<Vec<_>>())
}

/// Starts a domain on the first host. `options` can use the bootable disks `raw`, `qcow2` and
/// `overlay`, and the disk `empty`.
fn install(lab: &Lab, name: &str, options: &str) -> Result<()> {
    let (dir, disk) = (lab.dir().display(), lab.guest.disk.display());
    let host = &lab.hosts[0];
    let is_kvm = run(lab, &format!("host show {}", host.name()))?.contains("(kvm)");
    let kind = if is_kvm { "kvm" } else { "qemu" };
    let script = format!(
        "mkdir {dir}/{name}; cd {dir}/{name}
         qemu-img convert {disk} base; truncate -s 2M base empty; cp base raw
         qemu-img convert -O qcow2 base qcow2; qemu-img create -f qcow2 -F raw -b base overlay
         # Debian 13's virt-install takes the first python3, which may be that of the test tools.
         PATH=/usr/bin:$PATH
         XDG_CACHE_HOME=$PWD virt-install --connect qemu:///system --virt-type {kind} --name {name} \
           --memory 128 --import --noautoconsole --network bridge=lan --osinfo {options}"
    );
    host.space.shell(&script).map(drop)
}

fn adopt(lab: &Lab, arguments: &str) -> Result<String> {
    run(lab, &format!("vm adopt {} {arguments}", lab.hosts[0].name()))
}

/// Evaluates `xpath` on the current XML of a domain on host number `host`.
fn query(lab: &Lab, host: usize, name: &str, xpath: &str) -> Result<String> {
    Ok(virsh(&lab.hosts[host].space, &["dumpxml", name, "--xpath", xpath])?.trim().to_owned())
}

fn survives_restart(lab: &Lab, name: &str, options: &str) -> Result<()> {
    install(lab, name, options)?;
    let inspect = |xpath| query(lab, 0, name, xpath);
    // `virsh` prints the matches in no particular order.
    let hardware = || {
        let mut lines: Vec<String> = inspect(HARDWARE)?.lines().map(str::to_owned).collect();
        lines.sort();
        anyhow::Ok(lines)
    };
    let (id, before) = (inspect("/domain/@id")?, hardware()?);
    adopt(lab, name)?;
    assert_eq!(inspect("/domain/@id")?, id, "adoption restarted the domain");
    run(lab, &format!("vm restart {name} --force"))?;
    assert_ne!(inspect("/domain/@id")?, id);
    assert_eq!(hardware()?, before, "{options}");
    let vm = lab.fleet().vm(name)?;
    assert_eq!((vm.state, vm.needs_restart), (VmStatus::Running, false));
    // UEFI cannot run the boot sector, so wait for the firmware's attempt to boot from the disk.
    let ready = if vm.spec.platform().uefi { "BdsDxe" } else { guest::DISK_READY };
    wait::for_true("a boot", TIMEOUT, || Ok(lab.fleet().console(name)?.contains(ready)))?;
    run(lab, &format!("vm delete {name}")).map(drop)
}

/// Checks that each disk of the VM `name` is a qcow2 file with the content of the file `base`.
fn assert_copied(lab: &Lab, host: usize, name: &str) -> Result<()> {
    let files = query(lab, host, name, "//disk/source/@file")?;
    assert_eq!(files.lines().count(), 2);
    for file in files.split('"').skip(1).step_by(2) {
        let dir = lab.dir().display();
        lab.hosts[host]
            .space
            .shell(&format!("qemu-img compare -U -f qcow2 {file} {dir}/old/base"))?;
    }
    Ok(())
}

#[test]
fn raw_disks_backing_files_and_uefi_variables_are_carried_over() -> Result<()> {
    with_hosts("adopt", |lab| {
        install(lab, "old", "debian11 --disk raw,boot.order=1 --disk overlay --watchdog i6300esb")?;
        let refused = format!("{:#}", adopt(lab, "old").unwrap_err());
        assert!(refused.contains("would drop: watchdog"), "{refused}");
        adopt(lab, "old --force")?;
        let refused = format!("{:#}", run(lab, "vm snapshot create old first").unwrap_err());
        assert!(refused.contains("disk vda is raw"), "{refused}");
        run(lab, "vm clone old hot --stopped")?;
        assert_copied(lab, 0, "hot")?;
        run(lab, "vm stop old --force")?;
        run(lab, "vm clone old cold --stopped")?;
        assert_copied(lab, 0, "cold")?;
        run(lab, "vm start old")?;
        run(lab, "vm migrate old")?;
        assert_copied(lab, 1, "old")?;
        for name in ["old", "hot", "cold"] {
            run(lab, &format!("vm delete {name}"))?;
        }

        install(lab, "efi", "debian11 --disk qcow2 --boot uefi --tpm none")?;
        let (space, original) = (&lab.hosts[0].space, query(lab, 0, "efi", "//nvram/text()")?);
        adopt(lab, "efi")?;
        // Change an unused part of the variable store after the adoption.
        space.shell(&format!("echo marker | dd of={original} bs=1k seek=100 conv=notrunc"))?;
        run(lab, "vm restart efi --force")?;
        let copy = query(lab, 0, "efi", "//nvram/text()")?;
        space.shell(&format!("rm {original}; grep marker {copy}"))?;
        assert!(lab.fleet().vm("efi")?.spec.platform().secure_boot);
        run(lab, "vm stop efi --force").map(drop)
    })
}

mod long {
    use super::*;

    #[test]
    fn twelve_virt_install_domains_are_adopted_and_survive_a_restart() -> Result<()> {
        let command_lines = [
            "debian11 --disk qcow2",
            "generic --disk qcow2",
            "win10 --disk qcow2 --vcpus 2",
            "win11 --disk qcow2 --vcpus 2",
            "debian11 --disk qcow2 --boot uefi",
            "ubuntu20.04 --disk raw --graphics none",
            "debian11 --disk qcow2 --network bridge=lan,model=e1000e",
            "rhel8.0 --disk overlay",
            "debian11 --disk empty --disk qcow2,boot.order=1 --sound default",
            "fedora36 --disk qcow2,bus=scsi --vcpus 2,cores=2 --cpu Nehalem",
            "freebsd13.0 --disk qcow2 --disk device=cdrom --boot cdrom,hd",
            "centos7.0 --machine pc --disk qcow2,serial=os,total_iops_sec=500 --vcpus 1,maxvcpus=2",
        ];
        with_hosts("adopt12", |lab| {
            for (at, options) in command_lines.into_iter().enumerate() {
                survives_restart(lab, &format!("vm{at}"), options).context(options)?;
            }
            Ok(())
        })
    }

    #[test]
    fn adopted_uefi_guest_migrates_before_its_first_restart() -> Result<()> {
        with_hosts("adoptmv", |lab| {
            install(lab, "old", "debian11 --disk raw --disk overlay --boot uefi")?;
            adopt(lab, "old")?;
            run(lab, "vm migrate old")?;
            assert_copied(lab, 1, "old")?;
            let nvram = query(lab, 1, "old", "//nvram/text()")?;
            run(lab, "vm restart old --force")?;
            assert_eq!(query(lab, 1, "old", "//nvram/text()")?, nvram);
            assert!(fs::exists(lab.dir().join("old/raw"))?, "the original disk was deleted");
            Ok(())
        })
    }
}
