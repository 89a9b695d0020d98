//! Imports VMs from the servers of other hypervisors.

mod integrations;

use std::fs;

use anyhow::{Context as _, Result};
use novacron_api::import::{BatchVmView, ImportBatchView};
use novacron_protocol::import::batch::ImportState;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::source_host::{LIMIT, SourceHost, last_number};
use novacron_tests::lab::testing::{CpuLoad, with_lab};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

const ON_LAN: &str = "--map-network lan=default";

/// Runs `test` with a host that receives VMs, and a second that can be a source.
fn with_hosts(name: &str, hosts: u8, test: impl FnOnce(&mut Lab) -> Result<()>) -> Result<()> {
    with_lab(
        Plan { name: name.to_owned(), members: 1, hosts, driver: Driver::Qemu },
        CpuLoad::High,
        test,
    )
}

fn run(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run_line(line)
}

#[track_caller]
fn assert_refused(lab: &Lab, line: &str, cause: &str) {
    let error = format!("{:#}", run(lab, line).unwrap_err());
    assert!(error.contains(cause), "{line}: {error}");
}

fn batch(lab: &Lab, name: &str) -> Result<ImportBatchView> {
    lab.cli().json(&["import", "show", name])
}

/// Waits until the batch is idle, and returns its first VM.
fn settle(lab: &Lab, name: &str) -> Result<BatchVmView> {
    wait::until("the batch", 4 * LIMIT, || {
        Ok(Some(batch(lab, name)?).filter(|it| !it.is_busy).map(|mut it| it.vms.remove(0)))
    })
}

/// Checks that the disks of the VM `name`, which is on the first host, equal the `originals`.
fn assert_equal(lab: &Lab, name: &str, originals: &[String]) -> Result<()> {
    let space = &lab.hosts[0].space;
    let xml = virsh(space, &["dumpxml", name, "--xpath", "//disk[@device='disk']/source/@file"])?;
    let files = Vec::from_iter(xml.split('"').skip(1).step_by(2));
    assert_eq!(files.len(), originals.len(), "{xml}");
    for (file, original) in files.iter().zip(originals) {
        space.shell(&format!("qemu-img compare -U -f qcow2 {file} {original}"))?;
    }
    Ok(())
}

fn refuses_strangers_and_unsafe_disks(lab: &Lab, source: &SourceHost) -> Result<()> {
    let (dir, address) = (source.dir.display(), &source.address);
    let other = format!(
        "ssh-keygen -q -t ed25519 -N '' -f {dir}/other; echo \"* $(cat {dir}/other.pub)\" >{dir}/wrong"
    );
    lab.hosts[0].space.shell(&other)?;
    run(lab, &format!("secret create other -f {dir}/other"))?;
    let create = format!(
        "import source create wrong libvirt {address} --secret old --known-hosts {dir}/wrong"
    );
    assert_refused(lab, &create, "is not among the source's `known_hosts`");
    let edit = format!("import source edit wrong --secret other --known-hosts {dir}/known_hosts");
    assert_refused(lab, &edit, "refuses the SSH key");

    source.define(
        lab,
        "cluster",
        "truncate -s 8M quorum",
        "--disk quorum,format=raw,shareable=on",
    )?;
    assert!(run(lab, "import vms old")?.contains("blocked: vda: shareable"));
    assert_refused(lab, &format!("import create no --from old cluster {ON_LAN}"), "shareable");
    assert_refused(lab, "import create no --from old db", "its network \"lan\" is not mapped");
    assert!(lab.fleet().vms()?.is_empty());
    Ok(())
}

/// Creates a pool in the first host's memory, whose `size` does not depend on this machine. Returns its path.
fn memory_pool(lab: &Lab, name: &str, size: &str) -> Result<String> {
    let pool = lab.dir().join(name).display().to_string();
    lab.hosts[0]
        .space
        .shell(&format!("mkdir {pool}; mount -t tmpfs -o size={size} tmpfs {pool}"))?;
    run(lab, &format!("pool create {name} --dir {pool} --host-label rack=r1"))?;
    Ok(pool)
}

/// The pool has no room for what the guest's disk has gained since the first copy.
fn failed_cutover_starts_the_source_again(lab: &Lab, source: &SourceHost) -> Result<()> {
    let (space, pool) = (&lab.hosts[0].space, memory_pool(lab, "small", "4G")?);
    run(lab, &format!("import create first --from old db {ON_LAN} --pool small --detach"))?;
    assert_eq!(settle(lab, "first")?.state, ImportState::Ready);
    assert_refused(lab, "vm start db", "is being imported");

    // The source's `virsh` holds the shutdown back until the pool is full.
    let hook = format!(
        "#!/bin/sh\ncase \"$*\" in *shutdown*) touch {pool}.asked; until [ -e {pool}.full ]; do sleep 0.1; done;; esac\nexec /usr/bin/virsh \"$@\""
    );
    space.shell(&format!(
        "cd {}; mkdir -p bin; echo '{hook}' >bin/virsh; chmod +x bin/virsh",
        source.dir.display()
    ))?;
    run(lab, "import cutover first --detach")?;
    wait::for_true("the shutdown", LIMIT, || Ok(fs::exists(format!("{pool}.asked"))?))?;
    space.shell(&format!("mount -o remount,size=200M {pool}; touch {pool}.full"))?;
    let failed = settle(lab, "first")?;
    assert!(
        failed.error.as_ref().is_some_and(|it| it.contains("pool small is full")),
        "{failed:?}"
    );
    source.await_write("db")?;

    run(lab, "vm delete db")?;
    assert_eq!(settle(lab, "first")?.state, ImportState::Cancelled);
    assert_eq!(space.shell(&format!("find {pool} -size +1M"))?.trim(), "");
    source.await_write("db")
}

fn stopped_vm_of_proxmox_keeps_its_disks_and_uefi_variables(lab: &Lab) -> Result<()> {
    let dir = SourceHost::dir_of(lab, "pve")?;
    fs::create_dir_all(dir.join("pve/qemu-server"))?;
    let config = "name: Wiki.old\nbios: ovmf\nmachine: q35\nmemory: 256\nonboot: 1\nboot: order=virtio1\n\
        efidisk0: lvm:vm-100-disk-2,efitype=4m,size=4M\nvirtio0: lvm:vm-100-disk-0,size=8M\n\
        virtio1: local:100/vm-100-disk-1.qcow2,size=65G\nnet0: virtio=BC:24:11:00:00:01,bridge=vmbr0,tag=20\n";
    fs::write(dir.join("pve/qemu-server/100.conf"), config)?;
    let volumes = dir.join("volumes").display().to_string();
    lab.hosts[0].space.shell(&format!(
        "mkdir {volumes}; cd {volumes}; head -c 8M /dev/urandom >vm-100-disk-0
         qemu-img create -f qcow2 vm-100-disk-1.qcow2 65G; qemu-io -c 'write -P 7 64G 1000k' vm-100-disk-1.qcow2
         cp /usr/share/OVMF/OVMF_VARS_4M.fd vm-100-disk-2; truncate -s 4M vm-100-disk-2
         echo marker | dd of=vm-100-disk-2 bs=1k seek=100 conv=notrunc"
    ))?;
    memory_pool(lab, "large", "80G")?;
    let source = SourceHost::start(lab, "pve", 1, 2223)?;
    source.register(lab, "proxmox")?;
    run(
        lab,
        "import create wiki --from pve 100 --map-network vmbr0.20=default --pool large --cutover --detach",
    )?;
    assert_eq!(settle(lab, "wiki")?.state, ImportState::Done);
    let vm = lab.fleet().vm("wiki-old")?;
    assert_eq!(vm.state, VmStatus::Stopped);
    assert_equal(
        lab,
        "wiki-old",
        &[format!("{volumes}/vm-100-disk-0"), format!("{volumes}/vm-100-disk-1.qcow2")],
    )?;
    let variables = fs::read(lab.hosts[0].vm_dir(&vm.meta.id.to_string()).join("nvram.fd"))?;
    assert!(variables[100 << 10..].starts_with(b"marker"));
    assert!(fs::read_to_string(dir.join("qm.log"))?.ends_with("set 100 --onboot 0\n"));
    Ok(())
}

#[test]
fn guest_that_keeps_writing_comes_from_a_libvirt_host_with_every_write() -> Result<()> {
    with_hosts("sources", 2, |lab| {
        let source = SourceHost::start(lab, "old", 1, 2222)?;
        source.start_writer(lab, "db", 64)?;
        source.virsh(lab, "autostart db")?;
        assert!(source.register(lab, "libvirt")?.contains("has 1 VM(s)"));
        refuses_strangers_and_unsafe_disks(lab, &source)?;
        failed_cutover_starts_the_source_again(lab, &source)?;

        run(
            lab,
            &format!("import create second --from old db {ON_LAN} --test --expect SYNCED --detach"),
        )?;
        let tested = settle(lab, "second")?;
        assert!(tested.is_tested && tested.state == ImportState::Ready, "{tested:?}");
        lab.hosts[0].agent.kill()?;
        lab.hosts[0].agent.start()?;
        source.await_write("db")?;
        run(lab, "import cutover second --detach")?;
        assert_eq!(settle(lab, "second")?.state, ImportState::Done);

        let (acknowledged, uuid) = (source.acknowledged("db")?, source.virsh(lab, "domuuid db")?);
        let console = wait::until("a write", LIMIT, || {
            let console = lab.fleet().console("db")?;
            Ok((last_number(&console, "SYNCED")? > Some(acknowledged)).then_some(console))
        })?;
        let found = last_number(&console, "FOUND")?.context("the guest did not boot")?;
        assert!(found >= acknowledged && console.contains(&uuid), "{acknowledged}: {console}");
        let mac = lab.fleet().vm("db")?.spec.networks[0].mac.context("no MAC address")?;
        assert!(source.virsh(lab, "domiflist db")?.contains(&mac.to_string()));
        assert_eq!(source.virsh(lab, "domstate db")?, "shut off");
        assert_eq!(source.virsh(lab, "list --all --autostart --name")?, "");
        run(lab, "vm stop db")?;

        stopped_vm_of_proxmox_keeps_its_disks_and_uefi_variables(lab)
    })
}

mod long {
    use super::*;

    #[test]
    fn imported_vm_fails_over_to_its_replica() -> Result<()> {
        with_hosts("importha", 2, |lab| {
            let source = SourceHost::start(lab, "old", 1, 2222)?;
            source.start_writer(lab, "db", 1)?;
            source.register(lab, "libvirt")?;
            run(lab, "import create db --from old db --map-network lan=none --cutover --detach")?;
            assert_eq!(settle(lab, "db")?.state, ImportState::Done);
            let (fleet, acknowledged) = (lab.fleet(), source.acknowledged("db")?);
            source.virsh(lab, "undefine db")?;
            run(lab, &format!("host uncordon {}", lab.hosts[1].name()))?;
            run(lab, "vm replicate db 1m --ha")?;
            fleet.wait_protected("db", LIMIT)?;
            lab.hosts[0].power_off()?;
            lab.network.cut(1)?;
            let console =
                lab.hosts[1].vm_dir(&fleet.vm("db")?.meta.id.to_string()).join("console.log");
            wait::for_true("a write after the failover", LIMIT, || {
                Ok(last_number(&fs::read_to_string(&console)?, "SYNCED")? > Some(acknowledged))
            })?;
            assert!(last_number(&fs::read_to_string(&console)?, "FOUND")? >= Some(acknowledged));
            Ok(())
        })
    }
}
