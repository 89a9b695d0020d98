//! The same VM operations on a pool of each backend, as a real guest sees them.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::pool::StoragePoolView;
use novacron_protocol::storage::trash::TrashKind;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

use super::trash;
use crate::backups::support::back_up;

const LIMIT: Duration = Duration::from_secs(120);

fn with_hosts(name: &str, test: impl FnOnce(&mut Lab) -> Result<()>) -> Result<()> {
    let plan = Plan { name: name.to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, test)
}

/// Runs `novacron` commands that are separated by semicolons.
fn run(lab: &Lab, lines: &str) -> Result<()> {
    let run = |line: &str| lab.cli().run(&Vec::from_iter(line.split_whitespace())).map(drop);
    lines.split(';').try_for_each(run)
}

/// Runs `script` in a guest, once that has booted and has its data disk.
fn shell(lab: &Lab, vm: &str, script: &str) -> Result<String> {
    wait::until("the data disk", LIMIT, || lab.guest_shell(vm, "test -b /dev/vdb").map(Some))?;
    lab.guest_shell(vm, script)
}

/// Writes three letters to both disks of `vm`.
fn write(lab: &Lab, vm: &str, text: &str) -> Result<()> {
    let script = format!("for d in a b; do echo {text} | dd of=/dev/vd$d conv=fsync; done");
    shell(lab, vm, &script).map(drop)
}

fn read(lab: &Lab, vm: &str) -> Result<String> {
    shell(lab, vm, "head -c 3 /dev/vda; head -c 3 /dev/vdb")
}

fn wait_volume(lab: &Lab, name: &str) -> Result<()> {
    wait::for_true(name, LIMIT, || Ok(lab.cli().run(&["volume", "list"])?.contains(name)))
}

fn disk_operations(lab: &Lab, pool: &str) -> Result<()> {
    let view = || lab.cli().json::<StoragePoolView>(&["pool", "show", pool]);
    lab.add_repository()?;
    lab.fleet().import_with_disk("os", &lab.guest, "")?;
    lab.create_vm(&format!(
        "name = 'db'\nimage = 'os'\nmemory = '128MiB'\nroot.pool = '{pool}'\n\
         disks = [{{ name = 'data', size = '8MiB', pool = '{pool}' }}]"
    ))?;
    run(lab, "vm disk resize db data 16MiB")?;
    wait::for_true("the larger disk", LIMIT, || {
        Ok(shell(lab, "db", "blockdev --getsize64 /dev/vdb")?.trim() == "16777216")
    })?;
    write(lab, "db", "one")?;
    run(lab, "vm snapshot create db one")?;
    write(lab, "db", "two")?;
    let backup = back_up(lab, "db")?.meta.name;
    write(lab, "db", "six")?;
    run(lab, "vm clone db twin; vm migrate db")?;
    assert_eq!([read(lab, "db")?, read(lab, "twin")?], ["sixsix"; 2]);
    wait::for_true("migration cleanup", LIMIT, || Ok(lab.fleet().vm("db")?.migration.is_none()))?;
    run(lab, "vm snapshot revert db one; vm start db; vm snapshot delete db one")?;
    assert_eq!(read(lab, "db")?, "oneone");
    run(lab, &format!("vm stop db --force; backup restore {backup} --in-place --start"))?;
    assert_eq!(read(lab, "db")?, "twotwo");

    // Only a shared volume can be attached on another host.
    if !view()?.spec.backend.is_shared() {
        run(lab, "vm migrate db")?;
        wait::for_true("cleanup", LIMIT, || Ok(lab.fleet().vm("db")?.migration.is_none()))?;
    }
    run(lab, "vm disk detach db data; vm delete twin --keep-disks")?;
    wait_volume(lab, "twin-root")?;
    run(lab, "vm disk attach db kept --volume twin-root")?;
    assert_eq!(read(lab, "db")?, "twosix");
    run(lab, "vm delete db")?;
    let deleted = trash::entry(lab, "db", TrashKind::Vm)?.id;
    run(lab, &format!("trash restore {deleted} --start"))?;
    assert_eq!(read(lab, "db")?, "twosix");
    // A shared pool is listed periodically, and the next deletion makes a volume of the same name.
    wait::for_true("the volume to become a disk again", LIMIT, || {
        Ok(!lab.cli().run_line("volume list")?.contains("db-kept"))
    })?;
    run(lab, "vm delete db")?;
    for volume in ["db-kept", "db-data", "twin-data"] {
        wait_volume(lab, volume)?;
        run(lab, &format!("volume delete {volume}"))?;
    }
    trash::empty(lab)?;
    wait::for_true("an empty pool", LIMIT, || {
        view().map(|pool| pool.allocated.0 == 0 && pool.pending_removals == 0)
    })
}

/// Powers off the host of a UEFI VM, and checks that its firmware state and snapshot survive.
fn firmware_fails_over(lab: &mut Lab, pool: &str) -> Result<()> {
    let fleet = lab.fleet();
    fleet.import_disk("sector", &lab.guest)?;
    lab.create_vm(&format!(
        "name = 'box'\nimage = 'sector'\nmemory = '128MiB'\nroot.pool = '{pool}'\n\
         firmware = 'uefi'\ntpm = true\nha = 'restart'"
    ))?;
    let id = fleet.vm("box")?.meta.id.to_string();
    let host = || -> Result<usize> {
        Ok(usize::from(fleet.vm("box")?.host.context("no host")?.name.as_str() == "h2"))
    };
    let files = |lab: &Lab| -> Result<[PathBuf; 2]> {
        let host = &lab.hosts[host()?];
        let tpm = host.space.dir().join(format!("lib/swtpm/{id}/tpm2/tpm2-00.permall"));
        Ok([host.vm_dir(&id).join("nvram.fd"), tpm])
    };
    let state = |lab: &Lab| -> Result<Vec<Vec<u8>>> {
        files(lab)?.iter().map(|file| Ok(fs::read(file)?)).collect()
    };
    run(lab, "vm stop box --force; vm snapshot create box old")?;
    let (old, lost) = (state(lab)?, host()?);
    // Mark a byte in the variable store's event log, which OVMF does not use.
    let (mut marked, at) = (old[0].clone(), 0x40800);
    marked[at] = 7;
    fs::write(&files(lab)?[0], marked)?;
    run(lab, "vm snapshot create box new; vm start box")?;
    fleet.wait_protected("box", LIMIT)?;
    lab.hosts[lost].power_off()?;
    wait::for_true("the failover", LIMIT, || Ok(host()? != lost))?;
    fleet.wait_state("box", novacron_protocol::vm::VmStatus::Running, LIMIT)?;
    assert_eq!(state(lab)?[0][at], 7);
    run(lab, "vm stop box --force; vm snapshot revert box old")?;
    ensure!(state(lab)?.eq(&old), "the snapshot lost its firmware state");

    lab.hosts[lost].power_on()?;
    wait::for_true("the old host to clean up", LIMIT, || {
        Ok(!lab.hosts[lost].vm_dir(&id).exists())
    })?;
    run(lab, "vm snapshot revert box new; vm delete box --keep-disks")?;
    wait_volume(lab, "box-root")?;
    let kept = trash::entry(lab, "box", TrashKind::Vm)?;
    ensure!(kept.expires_at.is_none());
    run(lab, &format!("trash restore {}; vm snapshot revert box old", kept.id))?;
    ensure!(state(lab)?.eq(&old), "the kept snapshot lost its firmware state");
    Ok(())
}

mod long {
    use super::*;

    #[test]
    fn disk_operations_work_in_a_local_directory() -> Result<()> {
        with_hosts("poollocal", |lab| {
            run(lab, "pool create fast --dir fast")?;
            disk_operations(lab, "fast")
        })
    }

    #[test]
    fn disk_operations_work_in_a_shared_directory() -> Result<()> {
        with_hosts("poolshare", |lab| {
            let dir = lab.add_shared_pool("nas")?;
            disk_operations(lab, "nas")?;
            let is_vm = |name: &str| name.parse::<novacron_protocol::VmId>().is_ok();
            let mut entries = fs::read_dir(dir)?.flatten();
            ensure!(!entries.any(|it| is_vm(&it.file_name().to_string_lossy())), "a VM left files");
            Ok(())
        })
    }

    #[test]
    fn firmware_and_snapshots_fail_over_in_a_shared_directory() -> Result<()> {
        with_hosts("poolstate", |lab| {
            lab.add_shared_pool("nas")?;
            firmware_fails_over(lab, "nas")
        })
    }

    #[test]
    fn firmware_and_snapshots_fail_over_in_an_encrypted_directory() -> Result<()> {
        with_hosts("cryptstate", |lab| {
            let (dir, file) = (lab.dir().join("nas"), lab.dir().join("passphrase"));
            fs::create_dir_all(dir.join(".novacron"))?;
            fs::write(&file, "a-passphrase-of-32-characters-or-more")?;
            let (dir, file) = (dir.display(), file.display());
            run(lab, &format!("pool create nas --shared {dir} --passphrase-file {file}"))?;
            firmware_fails_over(lab, "nas")
        })
    }
}

mod integrations {
    use novacron_tests::lab::ceph::Ceph;

    use super::*;

    #[test]
    fn disk_operations_and_firmware_failover_work_in_ceph() -> Result<()> {
        with_hosts("poolceph", |lab| {
            let ceph = Ceph::start(&lab.network.net, lab.dir())?;
            ceph.add_pool(lab, "ceph")?;
            disk_operations(lab, "ceph")?;
            let images = ceph.shell("rbd ls vms")?;
            ensure!(images.lines().count() == 1, "only the base image may remain: {images}");
            firmware_fails_over(lab, "ceph")
        })
    }
}
