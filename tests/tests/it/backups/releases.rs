//! The state, journal, disks and backups of an earlier release stay usable.
//!
//! To record a release, run this test with `NOVACRON_RECORD=VERSION`, and its programs in
//! `NOVACRON_BIN_DIR`. The archive has no tokens or host identity. The state is in a control-plane
//! backup, so the test restores the member and lets the host rejoin.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_agent::journal::JournalStore;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::{CpuLoad, as_root};
use novacron_tests::lab::{Lab, Plan, agent, binaries, process};
use novacron_tests::wait;

use super::support::{back_up, backups_of};

const LIMIT: Duration = Duration::from_secs(240);
const PASSPHRASE: &str = "export NOVACRON_BACKUP_PASSPHRASE='public test fixture'";

#[test]
fn vm_of_release_0_2_keeps_its_hardware_data_snapshot_and_backups() -> Result<()> {
    as_root(CpuLoad::Low, || {
        // The recorded paths contain this name.
        let plan = Plan { name: "release".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        let mut lab = Lab::lay_out(plan)?;
        match std::env::var("NOVACRON_RECORD") {
            Ok(version) => record(&mut lab, &version)?,
            Err(_) => load(&mut lab, "0.2.0").and_then(|()| verify(&lab))?,
        }
        lab.take_down()
    })
}

fn record(lab: &mut Lab, version: &str) -> Result<()> {
    lab.start()?;
    let cli = lab.cli();
    lab.add_repository()?;
    lab.fleet().import_disk("sector", &lab.guest)?;
    lab.create_vm(
        "name = 'db'\nimage = 'sector'\nmemory = '64MiB'\nmachine = 'pc-q35-7.2'\ncpu_model = 'qemu64'
         disks = [{ name = 'data', size = '1MiB' }]",
    )?;
    cli.run_line("vm stop db --force")?;
    for pattern in [1, 2] {
        access_disks(lab, "write", pattern)?;
        back_up(lab, "db")?;
    }
    access_disks(lab, "write", 3)?;
    cli.run_line("vm snapshot create db third")?;
    access_disks(lab, "write", 4)?;
    cli.run_line("vm start db")?;
    cli.write_wrapper(&lab.dir().join("novacron"))?;
    shell(lab, &format!("{PASSPHRASE}; ./novacron cluster backup $PWD/state.backup"))?;
    lab.hosts[0].power_off()?;
    let files = "--exclude=ballast state.backup backups h1/agent/journal h1/agent/images h1/agent/vms \
        h1/etc/qemu/db.xml h1/lib/qemu/snapshot";
    shell(lab, &format!("tar --sparse -caf '{}' {files}", archive(version).display()))
}

fn load(lab: &mut Lab, version: &str) -> Result<()> {
    let (archive, member) = (archive(version), lab.binaries.member.display());
    let restore = "restore --config m1/controlplane.toml state.backup";
    shell(lab, &format!("tar -xf '{}'; {PASSPHRASE}; '{member}' {restore}", archive.display()))?;
    let (_, journal) = JournalStore::open(&lab.hosts[0].data().join("journal"), |_| true)?;
    ensure!(journal.desired.vms.len() == 1, "the journal has lost its VM");
    lab.members[0].daemon.start()?;
    lab.start_hypervisors()?;
    wait::for_true("the host to rejoin", LIMIT, || {
        lab.hosts[0].join_again(&agent::rejoin_token(&lab.cli(), "h1")?).map(|()| true)
    })?;
    lab.hosts[0].agent.start()?;
    lab.fleet().accept_restore(LIMIT)
}

fn verify(lab: &Lab) -> Result<()> {
    let (cli, host) = (lab.cli(), &lab.hosts[0]);
    wait::for_true("the VM to start", LIMIT, || {
        Ok(host.domains()?.iter().any(|it| it.is_running))
    })?;
    lab.fleet().wait_state("db", VmStatus::Running, LIMIT)?;
    let xml = virsh(&host.space, &["dumpxml", "db"])?;
    for added in ["genid", "i6300esb", "freePageReporting", "cache='none'"] {
        ensure!(!xml.contains(added), "the VM has got {added}");
    }
    cli.run_line("vm stop db --force")?;
    access_disks(lab, "read", 4)?;
    cli.run_line("vm snapshot revert db third")?;
    access_disks(lab, "read", 3)?;
    cli.run_line("vm snapshot delete db third")?;
    let backups = backups_of(lab, "db")?;
    ensure!(backups.len() == 2);
    for (backup, pattern) in backups.iter().zip([2, 1]) {
        cli.run_line(&format!("backup restore {} --in-place", backup.meta.id))?;
        access_disks(lab, "read", pattern)?;
    }
    Ok(())
}

fn archive(version: &str) -> PathBuf {
    binaries::workspace().join(format!("tests/fixtures/{version}.tar.zst"))
}

/// Writes `pattern` to both disks of the stopped VM, or reads and verifies it, depending on `verb`.
fn access_disks(lab: &Lab, verb: &str, pattern: u8) -> Result<()> {
    let access = format!("qemu-io -c '{verb} -P {pattern} 64k 64k' h1/agent/vms/*/$disk.qcow2");
    shell(lab, &format!("for disk in disk data-data; do {access}; done"))
}

fn shell(lab: &Lab, script: &str) -> Result<()> {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(lab.dir());
    process::output(process::without_our_variables(&mut command)).map(drop)
}
