//! Restores and boot tests of backups, with real guests.

mod long {
    use std::fs;
    use std::path::{Path, PathBuf};
    use std::time::Duration;

    use anyhow::{Context, Result, ensure};
    use novacron_protocol::vm::VmStatus;
    use novacron_tests::lab::agent::Host;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan, guest, process};
    use novacron_tests::wait;

    use crate::backups::support::back_up;

    const LIMIT: Duration = Duration::from_secs(120);
    const SPEC: &str = "name = 'db'\nimage = 'os'\nmemory = '128MiB'\n\
        disks = [{ name = 'data', size = '16MiB' }]\n";
    const ROOT: &str = "disk.qcow2";
    const DATA: &str = "data-data.qcow2";

    /// Runs `novacron` commands that are separated by semicolons.
    fn run(lab: &Lab, lines: &str) -> Result<()> {
        let run = |line: &str| lab.cli().run(&Vec::from_iter(line.split_whitespace())).map(drop);
        lines.split(';').try_for_each(run)
    }

    fn fails(lab: &Lab, line: &str, text: &str) -> Result<()> {
        let error = run(lab, line).err().with_context(|| format!("`{line}` succeeded"))?;
        ensure!(format!("{error:#}").contains(text), "{error:#}");
        Ok(())
    }

    fn locate<'a>(lab: &'a Lab, vm: &str) -> Result<(&'a Host, String)> {
        let vm = lab.fleet().vm(vm)?;
        Ok((
            lab.host(vm.host.context("the VM has no host")?.name.as_str())?,
            vm.meta.id.to_string(),
        ))
    }

    fn file(lab: &Lab, vm: &str, name: &str) -> Result<PathBuf> {
        locate(lab, vm).map(|(host, id)| host.vm_dir(&id).join(name))
    }

    /// Runs a shell script that has `path` as `$0`.
    fn shell(script: &str, path: &Path) -> Result<String> {
        Ok(process::run("sh", &["-ec", script, &path.to_string_lossy()])?.trim().to_owned())
    }

    /// Returns the MD5 sum of a disk as its guest sees it.
    fn sum(lab: &Lab, vm: &str, disk: &str) -> Result<String> {
        let script = "qemu-img convert -U -O raw $0 $0.raw; md5sum <$0.raw; rm $0.raw";
        Ok(shell(script, &file(lab, vm, disk)?)?[..32].to_owned())
    }

    fn sums(lab: &Lab, vm: &str) -> Result<[String; 2]> {
        Ok([sum(lab, vm, ROOT)?, sum(lab, vm, DATA)?])
    }

    fn write_random(lab: &Lab, disk: &str) -> Result<()> {
        shell("qemu-io -c 'write -s /dev/urandom 4M 4M' $0", &file(lab, "db", disk)?).map(drop)
    }

    fn wait_for_console(lab: &Lab, vm: &str, text: &str) -> Result<()> {
        wait::for_true(text, LIMIT, || Ok(lab.fleet().console(vm)?.contains(text)))
    }

    fn wait_restored(lab: &Lab, vm: &str) -> Result<()> {
        wait::until("the restore", LIMIT, || match lab.fleet().vm(vm)?.restore {
            Some(progress) => anyhow::bail!("{progress}"),
            None => Ok(Some(())),
        })
    }

    #[test]
    fn live_restore_outlasts_damage_and_an_agent_crash() -> Result<()> {
        let plan = Plan { name: "liverest".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let (repository, fleet) = (lab.add_repository()?, lab.fleet());
            fleet.import_with_disk("os", &lab.guest, "")?;
            let script = r"#!/bin/sh\necho written | dd of=/dev/vda conv=fsync; md5sum /dev/vdb";
            lab.create_vm(&format!("{SPEC}cloud_init.user_data = \"{script}\""))?;
            run(lab, "vm stop db --force")?;
            write_random(lab, DATA)?;
            let (saved, backup) = (sum(lab, "db", DATA)?, back_up(lab, "db")?.meta.name);
            let restore = format!("backup restore {backup}");
            run(lab, &format!("backup test {backup}"))?;
            fails(
                lab,
                &format!("backup test {backup} --expect never --within 1s"),
                "did not print",
            )?;

            let pack = shell("ls -S $(find $0/packs -type f) | head -n 1", &repository)?;
            let flip = || {
                let mut bytes = fs::read(&pack)?;
                bytes[500_000] ^= 1;
                fs::write(&pack, bytes)
            };
            flip()?;
            write_random(lab, DATA)?;
            write_random(lab, ROOT)?;
            let current = sums(lab, "db")?;
            fails(lab, &format!("{restore} --in-place --start"), "damaged")?;
            fails(lab, &format!("{restore} --as copy"), "damaged")?;
            wait::for_true("temporary VMs to be deleted", LIMIT, || Ok(fleet.vms()?.len() == 1))?;
            fleet.wait_state("db", VmStatus::Stopped, LIMIT)?;
            assert_eq!(sums(lab, "db")?, current);

            run(lab, &format!("{restore} --as idle --live; vm stop idle --force"))?;
            run(lab, &format!("{restore} --in-place --live"))?;
            fleet.wait_state("db", VmStatus::Paused, LIMIT)?;
            fails(lab, "vm snapshot create db early", "being restored")?;
            fails(lab, &format!("backup delete {backup}"), "restor")?;
            assert_eq!(lab.hosts[0].files_about(".replaced")?.len(), 2);
            lab.hosts[0].agent.kill()?;
            // QEMU leaves such a file if it dies at the end of a block pull.
            let idle = file(lab, "idle", DATA)?;
            wait::until("the disk's lock", LIMIT, || {
                shell("qemu-img rebase -u -b '' $0", &idle).map(Some)
            })?;
            flip()?;
            lab.hosts[0].agent.start()?;
            wait_for_console(lab, "db", &saved)?;
            for vm in ["db", "idle"] {
                wait_restored(lab, vm)?;
                assert_eq!(sum(lab, vm, DATA)?, saved);
            }
            shell("qemu-io -rU -c 'read -v 0 16' $0 | grep written", &file(lab, "db", ROOT)?)?;
            ensure!(lab.hosts[0].files_about(".replaced")?.is_empty());
            run(lab, "backup create db; vm delete db")?;
            run(lab, &format!("{restore} --as again --keep-identity --start"))?;
            wait_for_console(lab, "again", &saved)
        })
    }

    #[test]
    fn disks_and_firmware_are_restored_on_any_host() -> Result<()> {
        let plan = Plan { name: "restores".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let (fleet, image) = (lab.fleet(), lab.dir().join("os.raw"));
            lab.add_repository()?;
            fs::write(&image, [fs::read(&lab.guest.disk)?, vec![0xff; 7 << 20]].concat())?;
            run(lab, &format!("image import os --disk {}", image.display()))?;
            lab.create_vm(&format!("{SPEC}firmware = 'uefi'\ntpm = true"))?;
            run(lab, "vm stop db --force")?;
            // The image's data must never reappear in this range.
            shell("qemu-io -c 'write -z 1M 3M' $0", &file(lab, "db", ROOT)?)?;
            write_random(lab, DATA)?;
            let firmware = |vm| -> Result<[PathBuf; 2]> {
                let (host, id) = locate(lab, vm)?;
                let tpm = host.space.dir().join(format!("lib/swtpm/{id}/tpm2/tpm2-00.permall"));
                Ok([file(lab, vm, "nvram.fd")?, tpm])
            };
            let state = |vm| -> Result<[String; 4]> {
                let ([root, data], [nvram, tpm]) = (sums(lab, vm)?, firmware(vm)?);
                Ok([root, data, shell("md5sum <$0", &nvram)?, shell("md5sum <$0", &tpm)?])
            };
            let saved = state("db")?;
            let restore = format!("backup restore {}", back_up(lab, "db")?.meta.name);

            [ROOT, DATA].into_iter().try_for_each(|disk| write_random(lab, disk))?;
            firmware("db")?.iter().try_for_each(|path| fs::write(path, "later"))?;
            let mut expected = state("db")?;
            expected[1].clone_from(&saved[1]);
            run(lab, &format!("{restore} --in-place --disk data"))?;
            assert_eq!(state("db")?, expected);
            run(lab, &format!("{restore} --in-place"))?;
            assert_eq!(state("db")?, saved);

            let other = if locate(lab, "db")?.0.number == 1 { "h2" } else { "h1" };
            run(lab, &format!("{restore} --as copy --host {other}"))?;
            assert_eq!((locate(lab, "copy")?.0.name().as_str(), &state("copy")?), (other, &saved));
            run(lab, "vm snapshot create db kept; vm migrate db")?;
            run(lab, "vm start copy; vm migrate copy; vm stop copy --force")?;
            for vm in ["db", "copy"] {
                assert_eq!(sums(lab, vm)?, saved[..2]);
                run(lab, &format!("vm delete {vm}"))?;
            }
            wait::for_true("the deletions", LIMIT, || Ok(fleet.vms()?.is_empty()))?;

            // As in another cluster, only the backup is left.
            lab.create_vm(&format!("{SPEC}ha = 'restore'"))?;
            let restore = format!("backup restore {}", back_up(lab, "db")?.meta.name);
            run(lab, &format!("vm delete db; image delete os; {restore} --as db"))?;
            write_random(lab, DATA)?;
            let saved = sum(lab, "db", DATA)?;
            run(lab, "backup create db; vm start db")?;
            let lost = locate(lab, "db")?.0.number;
            fleet.wait_protected("db", LIMIT)?;
            lab.hosts[usize::from(lost) - 1].power_off()?;
            wait::for_true("the failover", LIMIT, || Ok(locate(lab, "db")?.0.number != lost))?;
            wait_for_console(lab, "db", guest::DISK_READY)?;
            assert_eq!(sum(lab, "db", DATA)?, saved);
            Ok(())
        })
    }
}
