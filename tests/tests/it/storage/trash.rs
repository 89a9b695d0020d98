//! Deleted and replaced data comes back from the trash, expires, and yields to running guests.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::trash::{TrashEntryView, TrashState};
use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

use crate::backups::support::{back_up, backups_of};
use crate::guests::safety::{ensure_rejected, qemu_io};

const LIMIT: Duration = Duration::from_secs(120);

pub(crate) fn entries(lab: &Lab) -> Result<Vec<TrashEntryView>> {
    lab.cli().json(&["trash", "list"])
}

/// Waits for the entry of that name and kind.
pub(crate) fn entry(lab: &Lab, name: &str, kind: TrashKind) -> Result<TrashEntryView> {
    wait::until(&format!("{kind} {name} in the trash"), LIMIT, || {
        Ok(entries(lab)?.into_iter().find(|it| it.name.as_str() == name && it.kind == kind))
    })
}

/// Purges all entries, and waits until their files are gone.
pub(crate) fn empty(lab: &Lab) -> Result<()> {
    wait::for_true("an empty trash", LIMIT, || {
        run(lab, "trash purge --all")?;
        Ok(entries(lab)?.is_empty())
    })
}

fn with_hosts(name: &str, hosts: u8, test: impl FnOnce(&mut Lab) -> Result<()>) -> Result<()> {
    let plan = Plan { name: name.to_owned(), members: 1, hosts, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        lab.fleet().import_disk("sector", &lab.guest)?;
        test(lab)
    })
}

/// Runs `novacron` commands that are separated by semicolons.
pub(crate) fn run(lab: &Lab, lines: &str) -> Result<()> {
    lines.split(';').try_for_each(|line| lab.cli().run_line(line.trim()).map(drop))
}

/// Returns the path of a file in the VM's directory on its host.
pub(crate) fn file(lab: &Lab, vm: &str, name: &str) -> Result<PathBuf> {
    let vm = lab.fleet().vm(vm)?;
    let host = lab.host(vm.host.context("the VM has no host")?.name.as_str())?;
    Ok(host.vm_dir(&vm.meta.id.to_string()).join(name))
}

pub(crate) fn is_written(lab: &Lab, vm: &str, disk: &str) -> Result<bool> {
    let disk = file(lab, vm, disk)?;
    ensure!(disk.exists(), "{vm} lacks {}", disk.display());
    Ok(qemu_io("read", &disk).is_ok())
}

#[test]
fn deleted_and_replaced_data_comes_back_until_it_expires() -> Result<()> {
    with_hosts("trash", 2, |lab| {
        lab.add_repository()?;
        deleted_vm_comes_back_whole(lab)?;
        restore_in_place_is_undone(lab)?;
        kept_root_volume_comes_back_as_it_is_now(lab)?;
        dropped_replica_becomes_a_vm(lab)?;
        deletion_on_an_unreachable_host_is_taken_back(lab)?;
        shared_disks_come_back_on_another_host(lab)?;

        run(lab, "vm delete db; image delete sector")?;
        let id = entry(lab, "db", TrashKind::Vm)?.id;
        ensure_rejected(lab.cli().run_line(&format!("trash restore {id}")), "--copy")?;
        run(lab, &format!("trash restore {id} --copy --as orphan"))?;
        ensure!(is_written(lab, "orphan", "data-root.qcow2")?);

        run(lab, "trash retention 1s")?;
        wait::for_true("the expiry", LIMIT, || Ok(entries(lab)?.is_empty()))?;
        for host in &lab.hosts {
            ensure!(fs::read_dir(host.data().join("vms/trash"))?.next().is_none());
        }
        Ok(())
    })
}

fn deleted_vm_comes_back_whole(lab: &Lab) -> Result<()> {
    lab.create_vm(
        "name = 'box'\nimage = 'sector'\nmemory = '128MiB'\nfirmware = 'uefi'\ntpm = true",
    )?;
    let vm = lab.fleet().vm("box")?;
    let host = lab.host(vm.host.context("no host")?.name.as_str())?;
    let tpm = host.space.dir().join(format!("lib/swtpm/{}/tpm2/tpm2-00.permall", vm.meta.id));
    run(
        lab,
        &format!("vm stop box --force; volume create extra --size 1MiB --host {}", host.name()),
    )?;
    run(lab, "volume delete extra; trash restore extra; vm disk attach box data --volume extra")?;
    run(lab, "vm snapshot create box blank")?;
    let disks = ["disk.qcow2", "data-data.qcow2"];
    disks.iter().try_for_each(|disk| qemu_io("write", &file(lab, "box", disk)?))?;
    let nvram = file(lab, "box", "nvram.fd")?;
    let firmware = || Result::<_>::Ok([fs::read(&tpm)?, fs::read(&nvram)?]);
    let before = firmware()?;
    for steps in [
        "vm delete box; trash restore box --as crate",
        "vm delete crate --keep-disks; vm recover crate --from trash",
    ] {
        run(lab, steps)?;
        ensure!(
            lab.fleet().vm("crate")?.meta.id == vm.meta.id && firmware()?.eq(&before),
            "{steps}"
        );
        ensure!(
            is_written(lab, "crate", disks[0])? && is_written(lab, "crate", disks[1])?,
            "{steps}"
        );
    }
    run(lab, "vm snapshot revert crate blank")?;
    ensure!(!is_written(lab, "crate", disks[0])? && !is_written(lab, "crate", disks[1])?);
    // The snapshot has none of the image's data, which ends with the boot signature.
    host.space.shell(&format!(
        "qemu-io -c 'read -P 0xaa 511 1' {}",
        file(lab, "crate", disks[0])?.display()
    ))?;
    run(lab, "vm start crate; vm delete crate --purge; volume delete crate-data --purge")?;
    ensure!(entries(lab)?.is_empty() && !tpm.exists());
    Ok(())
}

fn restore_in_place_is_undone(lab: &Lab) -> Result<()> {
    let has_snapshot =
        || Result::<_>::Ok(lab.cli().run_line("vm snapshot list db")?.contains("newer"));
    run(lab, "vm create db --image sector --memory 64MiB --stopped")?;
    let backup = back_up(lab, "db")?.meta.name;
    run(
        lab,
        &format!(
            "backup delete {backup}; repository prune default --immediate; repository scan default"
        ),
    )?;
    ensure!(backups_of(lab, "db")?.is_empty());
    qemu_io("write", &file(lab, "db", "disk.qcow2")?)?;
    run(
        lab,
        &format!(
            "vm snapshot create db newer; trash restore {backup}; backup restore {backup} --in-place"
        ),
    )?;
    ensure!(!is_written(lab, "db", "disk.qcow2")? && !has_snapshot()?);
    for is_undone in [true, false, true] {
        run(lab, "trash restore db --in-place")?;
        ensure!([is_written(lab, "db", "disk.qcow2")?, has_snapshot()?] == [is_undone; 2]);
    }
    run(lab, "vm snapshot revert db newer")
}

fn kept_root_volume_comes_back_as_it_is_now(lab: &Lab) -> Result<()> {
    run(
        lab,
        "vm create grown --image sector --memory 64MiB --stopped; vm delete grown --keep-disks",
    )?;
    run(lab, "volume resize grown-root 90MiB")?;
    (1..=2).try_for_each(|host| lab.network.cut(host))?;
    run(lab, "vm recover grown --from trash --detach")?;
    let claimed = lab.cli().run_line("volume delete grown-root");
    (1..=2).try_for_each(|host| lab.network.heal(host))?;
    ensure_rejected(claimed, "claimed")?;
    let vm = lab
        .fleet()
        .wait_state("grown", VmStatus::Stopped, LIMIT)
        .and_then(|_| lab.fleet().vm("grown"))?;
    assert_eq!(vm.spec.disk, Some("90MiB".parse()?));
    run(lab, "vm delete grown --purge")
}

fn dropped_replica_becomes_a_vm(lab: &Lab) -> Result<()> {
    let edit = |extra: &str| {
        let spec = lab.dir().join("db.toml");
        fs::write(&spec, format!("name = 'db'\nimage = 'sector'\nmemory = '64MiB'\n{extra}"))?;
        run(lab, &format!("vm edit db -f {}", spec.display()))
    };
    edit("replicate = '1m'")?;
    wait::for_true("a replica", LIMIT, || {
        Ok(lab.fleet().vm("db")?.replica.is_some_and(|it| it.at.is_some()))
    })?;
    edit("")?;
    let replica = entry(lab, "db", TrashKind::Replica)?;
    run(lab, &format!("trash restore {} --copy --as twin", replica.id))?;
    ensure!(is_written(lab, "twin", "disk.qcow2")? && lab.fleet().vm("twin")?.host == replica.host);
    run(lab, "vm delete twin")?;
    empty(lab)
}

fn deletion_on_an_unreachable_host_is_taken_back(lab: &Lab) -> Result<()> {
    run(lab, "vm start db")?;
    let host = lab.host(lab.fleet().vm("db")?.host.context("no host")?.name.as_str())?;
    let domain = host.space.shell("virsh domid db")?;
    lab.network.cut(host.number)?;
    lab.fleet().wait_state("db", VmStatus::Unknown, LIMIT)?;
    run(lab, "vm delete db --detach")?;
    ensure!(entry(lab, "db", TrashKind::Vm)?.state == TrashState::Deleting);
    let operation = lab.cli().run_line("trash restore db --detach")?;
    lab.network.heal(host.number)?;
    run(lab, &format!("operation wait {operation}"))?;
    ensure!(host.space.shell("virsh domid db")? == domain, "the guest was restarted");
    Ok(())
}

fn shared_disks_come_back_on_another_host(lab: &Lab) -> Result<()> {
    let pool = lab.add_shared_pool("nas")?;
    lab.create_vm("name = 'far'\nimage = 'sector'\nmemory = '64MiB'\nroot.pool = 'nas'")?;
    let vm = lab.fleet().vm("far")?;
    let (disk, host) =
        (pool.join(format!("{}/disk.qcow2", vm.meta.id)), vm.host.context("no host")?.name);
    run(lab, "vm stop far --force; vm snapshot create far blank")?;
    qemu_io("write", &disk)?;
    run(
        lab,
        &format!("vm delete far; host cordon {host}; trash restore far; host uncordon {host}"),
    )?;
    ensure!(lab.fleet().vm("far")?.host.is_some_and(|it| it.name != host));
    qemu_io("read", &disk)?;
    run(lab, "vm snapshot revert far blank; vm start far; vm delete far")
}

#[test]
fn pool_that_runs_short_evicts_the_oldest_entry() -> Result<()> {
    with_hosts("evict", 1, |lab| {
        let host = &lab.hosts[0];
        let vms = host.data().join("vms").display().to_string();
        host.space.shell(&format!(
            "mount -t tmpfs -o size=8g,mode=711 tmpfs {vms}; mkdir {vms}/.novacron"
        ))?;
        for vm in ["older", "newer"] {
            run(
                lab,
                &format!("vm create {vm} --image sector --memory 64MiB --disk 64MiB --stopped"),
            )?;
            host.space.shell(&format!(
                "qemu-io -c 'write 0 48M' {}",
                file(lab, vm, "disk.qcow2")?.display()
            ))?;
            run(lab, &format!("vm delete {vm}"))?;
        }
        host.space.shell(&format!("mount -o remount,size=104m {vms}"))?;
        wait::for_true("the eviction", LIMIT, || Ok(entries(lab)?.len() == 1))?;
        ensure!(
            lab.cli().run_line("event list")?.contains("older was purged from the trash early")
        );
        ensure!(entries(lab)?[0].name.as_str() == "newer");
        Ok(())
    })
}
