//! A site that is cut off makes backups, fails over with them, and restores them.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use novacron_api::backup::BackupView;
use novacron_protocol::ObjectId;
use novacron_protocol::wire::local::LocalBackups;
use novacron_tests::lab::agent::Host;
use novacron_tests::lab::process;
use novacron_tests::lab::shop::SITE;
use novacron_tests::wait;

use super::{FAILED_OVER, LIMIT, TestSite, with_site};

/// Lists the backups of `vm` that `host` finds, newest first.
fn found_by(host: &Host, vm: &str) -> Result<Vec<ObjectId>> {
    let text = host.locally(&["backup", "list", "--vm", vm, "-o", "json"])?;
    let found: LocalBackups = serde_json::from_str(&text)?;
    Ok(found.items.iter().map(|backup| backup.id).collect())
}

fn catalog(site: &TestSite) -> Result<BTreeSet<ObjectId>> {
    let all: Vec<BackupView> = site.lab.cli().json(&["backup", "list", "--vm", "ledger"])?;
    Ok(all.iter().map(|backup| backup.meta.id).collect())
}

fn qemu_io(host: &Host, vm: &str, options: &[&str]) -> Result<()> {
    let disk = host.boot_disk(vm).display().to_string();
    process::run("qemu-io", &[options, &[disk.as_str()]].concat()).map(drop)
}

/// Creates the VM `ledger` with a backup of zeros, changes its disk, and schedules further backups.
/// Returns the ids of the VM and of that backup.
fn create_ledger(site: &TestSite) -> Result<(String, ObjectId)> {
    let (cli, fleet) = (site.lab.cli(), site.lab.fleet());
    site.lab.add_repository()?;
    site.lab.cli().run_line("repository edit default --direct")?;
    cli.run_line(&format!(
        "vm create ledger --image sector --memory 64MiB --disk 64MiB --site {SITE} --ha=restore \
         --label role=ledger"
    ))?;
    let vm = fleet.vm("ledger")?.meta.id.to_string();
    let host = &site.lab.hosts[site.await_host(&vm)?];
    cli.run_line("backup create ledger")?;
    let first = catalog(site)?.pop_first().context("the catalog is empty")?;
    cli.run_line("vm stop ledger --force")?;
    qemu_io(host, &vm, &["-c", "write -P 7 48M 64k"])?;
    let line = "schedule create often backup --selector role=ledger --cron";
    cli.run(&Vec::from_iter(line.split(' ').chain(["* * * * *"])))?;
    cli.run_line("vm start ledger")?;
    wait::for_true("a standby host", LIMIT, || Ok(fleet.vm("ledger")?.standby.is_some()))?;
    site.await_protection()?;
    Ok((vm, first))
}

#[test]
fn cut_off_site_fails_over_with_its_newest_backup_and_restores_an_older_one() -> Result<()> {
    with_site("shopbak", 2, |site| {
        let (vm, first) = create_ledger(site)?;
        let lost = site.await_host(&vm)?;
        let (name, other) = (site.lab.hosts[lost].name(), 1 - lost);
        wait::for_true("the standby host to be ready", LIMIT, || {
            let peers = site.lab.hosts[other].locally(&["host", "list"])?;
            Ok(peers.contains("ledger") && !peers.contains("would not fail over"))
        })?;
        site.shop.set_uplink(false)?;
        site.expect_no_change(FAILED_OVER)?;
        let known = catalog(site)?;
        wait::for_true("a backup that the control plane does not know", LIMIT, || {
            Ok(found_by(&site.lab.hosts[lost], "ledger")?.iter().any(|id| !known.contains(id)))
        })?;
        // Only a scan of the repository would find a backup whose end the host has not recorded.
        wait::for_true("the end of the run", LIMIT, || {
            let agent = &site.lab.hosts[lost].agent;
            Ok(agent.count_in_log("scheduled run finished")?
                >= agent.count_in_log("scheduled run started")?)
        })?;
        site.lab.hosts[lost].power_off()?;

        let survivor = &site.lab.hosts[other];
        wait::for_true("the takeover", LIMIT, || {
            Ok(survivor.locally(&["host", "confirm-down", &name])?.contains("ledger"))
        })?;
        ensure!(site.await_host(&vm)? == other);
        qemu_io(survivor, &vm, &["-rU", "-c", "read -P 7 48M 64k"])?;

        let backup = first.to_string();
        let restore = ["backup", "restore", backup.as_str(), "--in-place", "--start"];
        let refusal = survivor.locally(&restore).err().context("a running VM was restored")?;
        ensure!(format!("{refusal:#}").contains("stop it first"), "{refusal:#}");
        survivor.locally(&["vm", "stop", "ledger", "--force"])?;
        wait::until("the restore", LIMIT, || survivor.locally(&restore).map(Some))?;
        ensure!(site.await_host(&vm)? == other);
        qemu_io(survivor, &vm, &["-rU", "-c", "read -P 0 48M 64k"])?;

        let made = BTreeSet::from_iter(found_by(survivor, "ledger")?);
        site.shop.set_uplink(true)?;
        site.lab.hosts[lost].power_on()?;
        wait::for_true("every backup in the catalog", LIMIT, || {
            Ok(made.is_subset(&catalog(site)?))
        })?;
        site.await_output("event list", "VM ledger failed over with backup")?;
        site.await_output("event list", &format!("the restore of VM ledger from backup {first}"))?;
        site.await_output("audit list", "host.local-request")?;
        site.await_output("trash list", "replaced")
    })
}
