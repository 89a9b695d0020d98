//! Migration with shared disks, and moves of disks and volumes between pools.

mod long {
    use std::fs;
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
    use std::path::Path;

    use anyhow::{Context, Result, ensure};
    use novacron_api::operation::OperationView;
    use novacron_tests::lab::hypervisor::{Driver, virsh};
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan, process};
    use novacron_tests::wait;
    use rustix::process::Signal;

    use super::super::counter::{CounterVm, LIMIT, run};

    fn with_vm(name: &str, test: fn(&mut Lab, &CounterVm, &Path) -> Result<()>) -> Result<()> {
        let plan = Plan { name: name.to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let pool = lab.add_shared_pool("shared")?;
            let vm = CounterVm::create(lab, "")?;
            test(lab, &vm, &pool)
        })
    }

    fn await_idle(lab: &Lab) -> Result<()> {
        wait::for_true("the VM to be idle", LIMIT, || {
            lab.fleet().vm("db").map(|vm| vm.migration.is_none() && vm.operation.is_none())
        })
    }

    /// Runs commands that are separated by semicolons, then waits for the guest to write.
    fn steps(lab: &Lab, vm: &CounterVm, lines: &str) -> Result<()> {
        lines.split(';').try_for_each(|line| run(lab, line).and_then(|_| await_idle(lab)))?;
        vm.await_write(lab, CounterVm::host(lab)?).with_context(|| lines.to_owned())
    }

    fn has_file(dir: &Path, vm: &CounterVm, file: &str) -> bool {
        dir.join(&vm.id).join(file).exists()
    }

    #[test]
    fn guest_keeps_its_data_through_moves_and_migrations() -> Result<()> {
        with_vm("poolmove", |lab, vm, pool| {
            run(lab, "volume create extra --size 8MiB --pool shared")?;
            let volume = fs::read_dir(pool.join("volumes"))?.next().context("no volume")??.path();
            process::run("qemu-io", &["-c", "write -P 7 0 1M", &volume.to_string_lossy()])?;
            let host = lab.hosts[CounterVm::host(lab)?].name();
            run(lab, &format!("volume move extra --pool - --host {host}"))?;
            ensure!(!volume.exists(), "the original of the volume remains");
            steps(lab, vm, "vm disk attach db data --volume extra")?;

            steps(lab, vm, "volume move db/root --pool shared")?;
            let inode = || fs::metadata(pool.join(&vm.id).join("disk.qcow2")).map(|it| it.ino());
            let root = inode()?;
            steps(lab, vm, "vm snapshot create db mixed; vm migrate db")?;
            let refusal = run(lab, "vm migrate db --pool shared").err().context("no refusal")?;
            ensure!(format!("{refusal:#}").contains("snapshots"), "{refusal:#}");
            steps(lab, vm, "vm snapshot revert db mixed; vm snapshot delete db mixed")?;
            steps(lab, vm, "vm migrate db --pool shared; vm migrate db")?;
            steps(
                lab,
                vm,
                "vm pause db; vm migrate db; vm snapshot create db paused; vm resume db",
            )?;
            let host = lab.hosts[CounterVm::host(lab)?].name();
            steps(lab, vm, &format!("vm snapshot delete db paused; host drain {host}"))?;
            run(lab, &format!("host uncordon {host}"))?;
            ensure!(inode()? == root && lab.hosts.iter().all(|it| !it.boot_disk(&vm.id).exists()));

            let acknowledged = vm.acknowledged(lab, CounterVm::host(lab)?)?;
            steps(
                lab,
                vm,
                "vm stop db --force; vm migrate db; vm migrate db --pool -; vm start db",
            )?;
            vm.expect_boot(lab, CounterVm::host(lab)?, acknowledged)?;
            ensure!(!pool.join(&vm.id).exists(), "the VM left files in the pool");
            let data = lab.hosts[CounterVm::host(lab)?].vm_dir(&vm.id).join("data-data.qcow2");
            process::run("qemu-io", &["-r", "-U", "-c", "read -P 7 0 1M", &data.to_string_lossy()])
                .map(drop)
        })
    }

    /// Restarts the first agent with a `qemu-img` that copies 2 MiB per second.
    fn slow_down_copies(lab: &mut Lab) -> Result<()> {
        let (dir, path) = (lab.dir().join("slow"), std::env::var("PATH")?);
        let script = format!(
            "#!/bin/sh\n[ $1 != convert ] || set -- \"$@\" -r 2M\nPATH='{path}' exec qemu-img \"$@\"\n"
        );
        fs::create_dir(&dir)?;
        fs::write(dir.join("qemu-img"), script)?;
        fs::set_permissions(dir.join("qemu-img"), fs::Permissions::from_mode(0o755))?;
        let agent = &mut lab.hosts[0].agent;
        agent.kill()?;
        agent.set_env("PATH", &format!("{}:{path}", dir.display()));
        agent.start()?;
        lab.fleet().wait_complete(1, 1, LIMIT)
    }

    /// Starts moving the volume `extra`, and returns the operation's id once it has an estimated end.
    fn begin_volume_move(lab: &Lab) -> Result<String> {
        let id = run(lab, "volume move extra --pool - --host h1 --detach")?.trim().to_owned();
        wait::for_true("a percentage and an estimated end", LIMIT, || {
            let view: OperationView = lab.cli().json(&["operation", "show", &id])?;
            let is_partial = view.percent.is_some_and(|percent| (1..40).contains(&percent));
            Ok(is_partial && view.estimated_end.is_some_and(|end| end > view.meta.created_at))
        })?;
        Ok(id)
    }

    #[test]
    fn volume_move_reports_progress_and_survives_a_cancel_and_a_cut_uplink() -> Result<()> {
        let plan = Plan { name: "volmove".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            slow_down_copies(lab)?;
            let pool = lab.add_shared_pool("shared")?;
            run(lab, "volume create extra --size 48MiB --pool shared")?;
            let original = fs::read_dir(pool.join("volumes"))?.next().context("no volume")??.path();
            process::run("qemu-io", &["-c", "write -P 7 0 48M", &original.to_string_lossy()])?;

            let id = begin_volume_move(lab)?;
            run(lab, &format!("operation cancel {id}"))?;
            ensure!(run(lab, &format!("operation wait {id}")).is_err() && original.exists());

            let id = begin_volume_move(lab)?;
            // The rest of the copy takes longer than the leader's last request stays valid.
            lab.network.cut(1)?;
            let volumes = lab.hosts[0].vm_dir("volumes");
            let moved = volumes.join(original.file_name().context("no file name")?);
            let has_data = |path: &Path| {
                process::run(
                    "qemu-io",
                    &["-r", "-U", "-c", "read -P 7 0 48M", &path.to_string_lossy()],
                )
            };
            wait::for_true("the copy to end without an uplink", LIMIT, || {
                let mut drafts = fs::read_dir(lab.hosts[0].vm_dir("moving"))?.flatten();
                Ok(drafts.any(|draft| has_data(&draft.path()).is_ok()))
            })?;
            ensure!(original.exists() && !moved.exists(), "the host decided alone");
            lab.network.heal(1)?;
            run(lab, &format!("operation wait {id}"))?;
            ensure!(!original.exists(), "the original remains");
            has_data(&moved).map(drop)
        })
    }

    /// On NFS, a host that returned a disk to root would take it from the guest on another host.
    #[test]
    fn shared_disks_keep_qemu_as_their_owner() -> Result<()> {
        let plan = Plan { name: "poolown".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            // These are Debian's settings, on a file system that cannot remember owners.
            let settings = r#"s/^user.*/user = "libvirt-qemu"/; /^group/d; /^dynamic_ownership/d"#;
            lab.hosts[0].power_off()?;
            let file = lab.hosts[0].space.dir().join("etc/qemu.conf");
            process::run("sed", &["-i", settings, &file.to_string_lossy()])?;
            lab.hosts[0].power_on()?;
            let qemu: u32 = process::run("id", &["-u", "libvirt-qemu"])?.trim().parse()?;
            let pool = lab.add_shared_pool("shared")?;
            let vm = CounterVm::create(lab, "--pool shared")?;
            steps(lab, &vm, "vm disk attach db hot --size 8MiB --pool shared")?;
            steps(
                lab,
                &vm,
                "vm disk attach db moved --size 8MiB; volume move db/moved --pool shared",
            )?;
            run(lab, "vm stop db --force")?;
            for file in ["disk.qcow2", "data-hot.qcow2", "data-moved.qcow2"] {
                assert_eq!(fs::metadata(pool.join(&vm.id).join(file))?.uid(), qemu, "{file}");
            }
            run(lab, "vm delete db")?;
            wait::for_true("the removal", LIMIT, || Ok(!pool.join(&vm.id).exists()))
        })
    }

    /// Starts moving the root disk, and freezes the agent before it can switch to the copy.
    fn freeze_during_copy(lab: &Lab, vm: &CounterVm, pool: &Path, host: usize) -> Result<()> {
        let host = &lab.hosts[host];
        run(lab, "vm migrate db --pool shared --detach")?;
        let began = std::time::Instant::now();
        while !has_file(pool, vm, "disk.qcow2") {
            ensure!(began.elapsed() < LIMIT, "the copy did not begin");
            std::thread::yield_now();
        }
        host.agent.signal(Signal::STOP)
    }

    #[test]
    fn crash_during_a_move_loses_no_write() -> Result<()> {
        with_vm("poolcrash", |lab, vm, pool| {
            let host = CounterVm::host(lab)?;
            let copy = pool.join(&vm.id).join("disk.qcow2").display().to_string();
            for (pivots, loses_power) in [(false, false), (true, true), (true, false)] {
                freeze_during_copy(lab, vm, pool, host)?;
                lab.hosts[host].agent.kill()?;
                // Continue as the agent would have, to just before or after the pivot. It may have
                // done any of these steps already.
                let (space, id) = (&lab.hosts[host].space, &vm.id);
                let step = |line: String| drop(virsh(space, &Vec::from_iter(line.split(' '))));
                let options = "--format qcow2 --shallow --reuse-external --transient-job";
                step(format!("suspend {id}"));
                step(format!("blockcopy {id} vda {copy} {options}"));
                wait::for_true("the pivot", LIMIT, || {
                    if pivots {
                        step(format!("blockjob {id} vda --pivot"));
                    }
                    Ok(!pivots || virsh(space, &["domblklist", id])?.contains(&copy))
                })?;
                if loses_power {
                    lab.hosts[host].power_off()?;
                    let acknowledged = vm.acknowledged(lab, host)?;
                    lab.hosts[host].power_on()?;
                    vm.expect_boot(lab, host, acknowledged)?;
                } else {
                    lab.hosts[host].agent.start()?;
                }
                await_idle(lab)?;
                vm.await_write(lab, host)?;
                let has_moved = lab.fleet().vm("db")?.spec.root.pool.is_some();
                println!("pivot {pivots}, power loss {loses_power}: moved {has_moved}");
                ensure!(has_moved || !pivots || loses_power, "the pivot was not recorded");
                ensure!(has_file(pool, vm, "disk.qcow2") == has_moved);
                ensure!(lab.hosts[host].boot_disk(&vm.id).exists() != has_moved);
                if has_moved {
                    steps(lab, vm, "vm migrate db --pool -")?;
                }
            }
            Ok(())
        })
    }
}
