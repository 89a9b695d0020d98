//! The data of a VM survives a failover without a replica, a missing disk and overlapping requests.
//! A protected VM cannot be deleted.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::token::TokenCreated;
use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::fleet::SMALL;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, agent, process};
use novacron_tests::wait;

use crate::backups::support::{back_up, backups_of};
use crate::storage::copies::replica_disk;
use crate::storage::trash;

const LIMIT: Duration = Duration::from_secs(240);

#[test]
fn disks_left_by_a_link_cut_outlive_the_vm_and_bring_it_back() -> Result<()> {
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
        fleet.wait_protected("db", LIMIT)?;

        lab.network.cut(host.number)?;
        wait::for_true("the VM to run elsewhere", LIMIT, || {
            let vm = fleet.vm("db")?;
            Ok(vm.state == VmStatus::Running && vm.host.is_some_and(|it| it.name.as_str() != from))
        })?;
        lab.network.heal(host.number)?;
        wait::for_true("the old copy to be removed", LIMIT, || {
            Ok(fleet.cli.run(&["event", "list"])?.contains("kept any disks"))
        })?;

        ensure_rejected(fleet.cli.run(&["vm", "delete", "db"]), "delete protection")?;
        fleet.cli.run(&["vm", "unprotect", "db"])?;
        fleet.cli.run(&["vm", "delete", "db"])?;
        let old = trash::entry(lab, "db", TrashKind::OldCopy)?;
        ensure!(old.expires_at.is_none() && old.disks.len() == 2);
        ensure_rejected(fleet.cli.run(&["host", "delete", &from]), "its trash has old-copy db")?;

        let deleted = trash::entry(lab, "db", TrashKind::Vm)?.id.to_string();
        fleet.cli.run(&["trash", "restore", &deleted])?;
        fleet.cli.run_line("vm recover db --from trash")?;
        ensure!(trash::entry(lab, "db", TrashKind::OldCopy)?.host != old.host);
        qemu_io("read", &host.vm_dir(&vm.meta.id.to_string()).join("data-data.qcow2"))
    })
}

#[test]
fn reinstalled_host_makes_no_blank_disk_and_the_replica_takes_over() -> Result<()> {
    let plan = Plan { name: "erased".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let (fleet, cli) = (lab.fleet(), lab.cli());
        fleet.import_disk("sector", &lab.guest)?;
        cli.run_line("host cordon h2")?;
        cli.run_line("vm create db --image sector --memory 64MiB --replicate 1m --stopped")?;
        let id = fleet.vm("db")?.meta.id.to_string();
        qemu_io("write", &lab.hosts[0].boot_disk(&id))?;
        cli.run_line("vm start db")?;
        cli.run_line("host uncordon h2")?;
        wait::for_true("a replica", LIMIT, || {
            qemu_io("read", &replica_disk(lab, "db")?)?;
            Ok(fleet.vm("db")?.replica.is_some_and(|it| it.at.is_some()))
        })?;
        let wait_disconnected = || {
            wait::for_true("h1 to disconnect", LIMIT, || {
                Ok(fleet.host("h1")?.connectivity == Connectivity::Disconnected)
            })
        };

        let host = &mut lab.hosts[0];
        host.agent.stop(LIMIT)?;
        host.space
            .shell(&format!("virsh destroy {id}; virsh undefine --checkpoints-metadata {id}"))?;
        fs::remove_dir_all(host.data())?;
        wait_disconnected()?;
        host.join(&agent::rejoin_token(&cli, "h1")?)?;
        host.agent.start()?;
        wait::for_true("the VM to fail", LIMIT, || {
            Ok(cli.run_line("vm show db")?.contains("disk root is missing"))
        })?;
        ensure!(!host.boot_disk(&id).exists());

        ensure!(cli.run_line("vm recover db")?.contains("move to host h2"));
        cli.run_line("vm recover db --from replica")?;
        cli.run_line("vm stop db --force")?;
        qemu_io("read", &lab.hosts[1].boot_disk(&id))
    })
}

#[test]
fn replaced_host_gets_its_vms_back_from_their_newest_copies() -> Result<()> {
    let plan = Plan { name: "replace".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let (fleet, cli) = (lab.fleet(), lab.cli());
        let id = |vm| fleet.vm(vm).map(|vm| vm.meta.id.to_string());
        lab.add_repository()?;
        fleet.import_disk("sector", &lab.guest)?;
        cli.run_line("host cordon h2")?;
        for vm in ["mirrored --replicate 1m", "saved", "scratch"] {
            cli.run_line(&format!("vm create {vm} --image sector --memory 64MiB --stopped"))?;
        }
        cli.run_line("volume create logs --size 1MiB --host h1")?;
        back_up(lab, "mirrored")?;
        for vm in ["mirrored", "saved"] {
            qemu_io("write", &lab.hosts[0].boot_disk(&id(vm)?))?;
        }
        back_up(lab, "saved")?;
        cli.run_line("host uncordon h2")?;
        wait::for_true("a replica", LIMIT, || {
            Ok(fleet.vm("mirrored")?.replica.is_some_and(|it| it.at.is_some()))
        })?;

        let host = &mut lab.hosts[0];
        host.agent.stop(LIMIT)?;
        host.space
            .shell("virsh list --all --uuid | xargs -n1 virsh undefine --checkpoints-metadata")?;
        fs::remove_dir_all(host.data())?;
        wait::for_true("h1 to disconnect", LIMIT, || {
            Ok(fleet.host("h1")?.connectivity == Connectivity::Disconnected)
        })?;
        host.join(&cli.json::<TokenCreated>(&["host", "replace", "h1"])?.text)?;
        host.agent.start()?;
        for (vm, host) in [("saved", 0), ("mirrored", 1)] {
            let disk = lab.hosts[host].boot_disk(&id(vm)?);
            wait::for_true(vm, LIMIT, || Ok(disk.exists() && fleet.vm(vm)?.operation.is_none()))?;
            ensure!(fleet.vm(vm)?.state == VmStatus::Stopped);
            qemu_io("read", &disk)?;
        }

        wait::for_true("a choice", LIMIT, || Ok(fleet.vm("scratch")?.missing_disks.is_some()))?;
        ensure!(cli.run_line("event list --limit 1000")?.contains("volume logs is no longer on"));
        ensure_rejected(cli.run_line("vm recover scratch --from backup"), "no complete backup")?;
        cli.run_line("vm recover scratch --from empty")?;
        cli.run_line("vm start scratch")?;
        ensure_rejected(cli.run_line("host rename h1 h2"), "host h2 already exists")?;
        cli.run_line("host rename h1 spare")?;
        ensure!(fleet.vm("saved")?.host.is_some_and(|host| host.name.as_str() == "spare"));
        only_the_missing_disk_is_replaced(lab)
    })
}

fn only_the_missing_disk_is_replaced(lab: &Lab) -> Result<()> {
    let (cli, id) = (lab.cli(), lab.fleet().vm("saved")?.meta.id.to_string());
    let root = lab.hosts[0].boot_disk(&id);
    let data = root.with_file_name("data-data.qcow2");
    cli.run_line("vm disk attach saved data --size 1MiB")?;
    let nvram = root.with_file_name("nvram.fd");
    fs::write(&nvram, "boot entries")?;
    back_up(lab, "saved")?;
    fs::remove_file(&nvram)?;
    cli.run_line("vm snapshot create saved before")?;
    qemu_io("write", &data)?;
    for from in ["backup", "empty"] {
        fs::remove_file(&root)?;
        ensure_rejected(cli.run_line("vm start saved"), "disk root is missing")?;
        cli.run_line(&format!("vm recover saved --from {from}"))?;
        cli.run_line("vm stop saved --force")?;
        ensure!(qemu_io("read", &root).is_ok() == (from == "backup"));
        // The new root disk lacks the snapshot, so a revert must not take the data disk back.
        ensure!(cli.run_line("vm snapshot revert saved before").is_err());
        qemu_io("read", &data)?;
    }
    ensure!(fs::read_to_string(nvram)? == "boot entries");
    ensure!(backups_of(lab, "saved")?[0].protected);
    cli.run_line("vm snapshot delete saved before").map(drop)
}

#[test]
fn restore_cannot_overtake_a_backup_and_replaces_a_missing_disk() -> Result<()> {
    let plan = Plan { name: "overtake".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let (fleet, cli) = (lab.fleet(), lab.cli());
        lab.add_repository()?;
        fleet.import_disk("sector", &lab.guest)?;
        cli.run_line("vm create db --image sector --memory 64MiB --stopped")?;
        cli.run_line("vm snapshot create db old")?;
        let restore = |backup| cli.run_line(&format!("backup restore {backup} --in-place"));
        let old = back_up(lab, "db")?.meta.id;
        let disk = lab.hosts[0].boot_disk(&fleet.vm("db")?.meta.id.to_string());
        qemu_io("write", &disk)?;

        // The cut keeps each request from finishing before the next.
        lab.network.cut(1)?;
        cli.run_line("vm snapshot create db new --detach")?;
        let revert = cli.run_line("vm snapshot revert db old --detach")?;
        lab.network.heal(1)?;
        cli.run(&["operation", "wait", revert.trim()])?;
        ensure!(qemu_io("read", &disk).is_err(), "the old snapshot has the new data");
        cli.run_line("vm snapshot revert db new")?;
        qemu_io("read", &disk)?;
        cli.run_line("vm snapshot delete db new")?;

        lab.network.cut(1)?;
        cli.run_line("backup create db --protect --detach")?;
        cli.run_line("vm snapshot revert db old --detach")?;
        cli.run_line("vm snapshot delete db old --detach")?;
        let last = cli.run_line(&format!("backup restore {old} --in-place --detach"))?;
        lab.network.heal(1)?;
        cli.run(&["operation", "wait", last.trim()])?;
        ensure!(qemu_io("read", &disk).is_err(), "the old backup has the new data");

        trash::empty(lab)?;
        lab.network.cut(1)?;
        cli.run_line("vm snapshot create db last --detach")?;
        let queued = cli.run_line(&format!("backup restore {old} --in-place --detach"))?;
        lab.network.heal(1)?;
        cli.run(&["operation", "wait", queued.trim()])?;
        cli.run_line("trash restore db --in-place")?;
        cli.run_line("vm snapshot delete db last")?;

        let newest = backups_of(lab, "db")?[0].meta.id;
        let away = lab.dir().join("away.qcow2");
        fs::rename(&disk, &away)?;
        let export = format!("vm export db {}", lab.dir().join("db.ova").display());
        let readers =
            ["backup create db", "vm clone db copy", "vm snapshot create db new", &export];
        for request in readers.into_iter().chain(["vm start db"]) {
            ensure_rejected(cli.run_line(request), "disk root is missing")
                .context(request.to_owned())?;
        }
        fs::rename(&away, &disk)?;
        cli.run_line("vm start db")?;
        cli.run_line("vm stop db --force")?;

        fs::remove_file(&disk)?;
        ensure_rejected(cli.run_line("vm start db"), "disk root is missing")?;
        cli.run_line("vm stop db --detach")?;
        restore(newest)?;
        qemu_io("read", &disk)
    })
}

#[test]
fn unchanged_vm_does_not_restart_without_its_directory() -> Result<()> {
    testing::TWO_HOSTS.run(|lab| {
        let fleet = lab.fleet();
        fleet.import_disk("sector", &lab.guest)?;
        fleet.create("db", "sector")?;
        let vm = fleet.vm("db")?;
        let (id, host) = (vm.meta.id.to_string(), lab.host(vm.host.unwrap().name.as_str())?);
        fs::remove_dir_all(host.vm_dir(&id))?;
        host.space.shell("kill -9 $(cat /run/libvirt/qemu/db.pid)")?;
        wait::for_true("the VM to fail", LIMIT, || {
            Ok(fleet.cli.run_line("vm show db")?.contains("disk root is missing"))
        })
    })
}

/// Writes a fixed pattern to `disk`, or reads and verifies it, depending on `verb`.
pub(crate) fn qemu_io(verb: &str, disk: &Path) -> Result<()> {
    let command = format!("{verb} -P 0x5a 64k 64k");
    // Replication opens the disk of a stopped VM for a moment, which says nothing about its data.
    wait::until("the disk to be unlocked", LIMIT, || {
        let args = ["-f", "qcow2", "-c", &command];
        match process::output(Command::new("qemu-io").args(args).arg(disk)) {
            Err(error) if error.to_string().contains("another process using") => Err(error),
            result => Ok(Some(result.map(drop))),
        }
    })?
}

pub(crate) fn ensure_rejected(result: Result<String>, reason: &str) -> Result<()> {
    let error = format!("{:#}", result.err().context("the request was accepted")?);
    ensure!(error.contains(reason), "{error}");
    Ok(())
}

mod long {
    use super::*;

    #[test]
    fn vm_with_only_a_damaged_backup_goes_back_to_its_returning_host() -> Result<()> {
        let plan = Plan { name: "return".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            let (fleet, repository) = (lab.fleet(), lab.add_repository()?);
            fleet.import_disk("sector", &lab.guest)?;
            fleet
                .cli
                .run_line("vm create db --image sector --memory 64MiB --stopped --ha=restore")?;
            fleet.cli.run_line("vm disk attach db data --size 1MiB")?;
            fleet.cli.run_line("backup create db")?;
            let damage = ["-path", "*/packs/*", "-type", "f", "-exec", "shred", "-xn1", "{}", "+"];
            process::output(Command::new("find").arg(&repository).args(damage))?;
            let vm = fleet.vm("db")?;
            let from = vm.host.clone().context("VM has no host")?.name.to_string();
            let host =
                lab.hosts.iter().find(|host| host.name() == from).context("find its host")?;
            let disk = host.vm_dir(&vm.meta.id.to_string()).join("data-data.qcow2");
            qemu_io("write", &disk)?;
            fleet.cli.run_line("vm start db")?;
            fleet.wait_protected("db", LIMIT)?;

            lab.network.cut(host.number)?;
            wait::for_true("the failover", LIMIT, || Ok(fleet.vm("db")?.host != vm.host))?;
            lab.network.heal(host.number)?;
            wait::for_true("the VM to run on its former host", LIMIT, || {
                let now = fleet.vm("db")?;
                Ok(now.state == VmStatus::Running && now.host == vm.host)
            })?;
            fleet.cli.run_line("vm stop db --force")?;
            qemu_io("read", &disk)
        })
    }
}
