//! The choice of what a backup holds, and of where it is restored.

use anyhow::{Result, ensure};
use novacron_api::vm::VmView;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};

use super::support::{back_up, backups_of};
use crate::guests::safety::{ensure_rejected, qemu_io};
use crate::storage::trash::{file, is_written, run};

#[test]
fn backups_follow_the_choice_of_disks_and_destination() -> Result<()> {
    let plan = Plan { name: "choices".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        lab.add_repository()?;
        lab.fleet().import_disk("sector", &lab.guest)?;
        run(lab, "vm create db --image sector --memory 64MiB --stopped")?;
        run(lab, "vm disk attach db data --size 1MiB")?;
        qemu_io("write", &file(lab, "db", "data-data.qcow2")?)?;
        let first = back_up(lab, "db")?.meta.name.to_string();
        deleted_disk_is_restored(lab, &first)?;
        another_project_gets_a_copy(lab, &first)?;
        skipped_disk_is_left_alone(lab)?;
        prune_does_what_its_preview_said(lab, &first)?;
        volume_comes_back_from_its_backup(lab)
    })
}

fn deleted_disk_is_restored(lab: &Lab, backup: &str) -> Result<()> {
    run(lab, "vm disk detach db data; volume delete db-data --purge")?;
    run(
        lab,
        &format!("backup restore {backup} --in-place --disk data; vm start db; vm stop db --force"),
    )?;
    ensure!(is_written(lab, "db", "data-data.qcow2")?);
    Ok(())
}

fn another_project_gets_a_copy(lab: &Lab, backup: &str) -> Result<()> {
    let restore = format!("--project staging backup restore {backup} --as db");
    run(lab, "project create staging")?;
    ensure!(run(lab, &restore).is_err());
    run(lab, &format!("{restore} --from-project default"))?;
    let copy: VmView = lab.cli().json(&["--project", "staging", "vm", "show", "db"])?;
    qemu_io("read", &lab.hosts[0].vm_dir(&copy.meta.id.to_string()).join("data-data.qcow2"))
}

fn volume_comes_back_from_its_backup(lab: &Lab) -> Result<()> {
    run(lab, "vm disk detach copy data")?;
    lab.network.cut(1)?;
    let operation = lab.cli().run_line("backup create --volume copy-data --detach")?;
    for change in ["volume delete copy-data", "vm disk attach copy data --volume copy-data"] {
        ensure_rejected(lab.cli().run_line(change), "is still running")?;
    }
    lab.network.heal(1)?;
    run(lab, &format!("operation wait {operation}; volume delete copy-data --purge"))?;
    let restore =
        format!("backup restore {} --as again", backups_of(lab, "copy-data")?[0].meta.name);
    ensure_rejected(lab.cli().run_line(&format!("{restore} --start")), "cannot be booted")?;
    run(lab, &format!("{restore}; vm disk attach copy data --volume again"))?;
    ensure!(is_written(lab, "copy", "data-data.qcow2")? && lab.fleet().vm("again").is_err());
    Ok(())
}

fn skipped_disk_is_left_alone(lab: &Lab) -> Result<()> {
    run(lab, "vm disk attach db cache --size 1MiB --skip-backup")?;
    qemu_io("write", &file(lab, "db", "data-cache.qcow2")?)?;
    let backup = back_up(lab, "db")?.meta.name;
    run(lab, &format!("backup restore {backup} --in-place; backup restore {backup} --as copy"))?;
    ensure!(
        is_written(lab, "db", "data-cache.qcow2")? && !is_written(lab, "copy", "data-cache.qcow2")?
    );
    ensure!(is_written(lab, "copy", "data-data.qcow2")?);
    Ok(())
}

fn prune_does_what_its_preview_said(lab: &Lab, older: &str) -> Result<()> {
    run(lab, "repository edit default --min-age-hours 0 --keep-last 1")?;
    let preview = lab.cli().run_line("repository prune default --dry-run")?;
    ensure!(preview.contains(older) && preview.contains("delete 1 backup(s) of VMs and keep 1"));
    run(lab, &format!("backup show {older}; repository prune default; trash restore {older}"))?;
    ensure!(lab.cli().run_line("repository prune default --dry-run")?.contains("delete 0"));
    Ok(())
}
