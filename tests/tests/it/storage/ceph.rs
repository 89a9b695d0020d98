//! Guests on a real Ceph: migration, moves, fencing, and failures of the pool.

mod integrations {
    use std::time::Duration;

    use anyhow::{Context, Result, ensure};
    use novacron_protocol::vm::VmStatus;
    use novacron_tests::lab::agent::Host;
    use novacron_tests::lab::ceph::{ADDRESS, Ceph};
    use novacron_tests::lab::hypervisor::{self, Driver};
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan, guest, process};
    use novacron_tests::wait;
    use rustix::process::{Pid, Signal, kill_process};

    const LIMIT: Duration = Duration::from_secs(240);
    const CREATE: &str = "vm create db --image os --memory 128MiB --pool ceph";

    fn with_ceph(name: &str, test: fn(&Lab, &Ceph) -> Result<()>) -> Result<()> {
        let plan = Plan { name: name.to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let ceph = Ceph::start(&lab.network.net, lab.dir())?;
            lab.fleet().import_with_disk("os", &lab.guest, "")?;
            test(lab, &ceph).with_context(|| {
                let state = "timeout 30 ceph pg dump pgs_brief 2>&1; tail -n 20 ../ceph.log";
                format!("Ceph's state:\n{}", ceph.shell(state).unwrap_or_default())
            })
        })
    }

    /// Runs `novacron` commands that are separated by semicolons, and returns their output.
    fn run(lab: &Lab, lines: &str) -> Result<String> {
        lines.split(';').map(|it| lab.cli().run(&Vec::from_iter(it.split_whitespace()))).collect()
    }

    fn fails(lab: &Lab, line: &str, text: &str) -> Result<()> {
        let error = run(lab, line).err().with_context(|| format!("`{line}` succeeded"))?;
        ensure!(format!("{error:#}").contains(text), "{error:#}");
        Ok(())
    }

    fn host(lab: &Lab) -> Result<&Host> {
        lab.host(lab.fleet().vm("db")?.host.context("the VM has no host")?.name.as_str())
    }

    fn shell(lab: &Lab, script: &str) -> Result<String> {
        wait::until("the guest", LIMIT, || lab.guest_shell("db", script).map(Some))
    }

    fn write_script(disk: &str, word: &str) -> String {
        format!("test -b /dev/{disk}; echo {word} | dd of=/dev/{disk} conv=sync,fsync oflag=direct")
    }

    fn write(lab: &Lab, disk: &str, word: &str) -> Result<()> {
        shell(lab, &write_script(disk, word)).map(drop)
    }

    fn expect(lab: &Lab, disk: &str, word: &str) -> Result<()> {
        let script = format!("dd if=/dev/{disk} of=/read count=1 iflag=direct; strings /read");
        let found = shell(lab, &script)?;
        ensure!(found.contains(word), "{disk} has {found:?} instead of {word}");
        Ok(())
    }

    fn signal(pids: &[i32], signal: Signal) {
        // A process may have exited.
        pids.iter()
            .filter_map(|pid| Pid::from_raw(*pid))
            .for_each(|it| _ = kill_process(it, signal));
    }

    #[test]
    fn guest_keeps_its_data_through_migration_moves_and_export() -> Result<()> {
        with_ceph("cephmove", |lab, ceph| {
            ceph.add_pool(lab, "ceph")?;
            run(lab, &format!("{CREATE}; vm disk attach db data --size 8MiB"))?;
            let id = lab.fleet().vm("db")?.meta.id;
            write(lab, "vda", "first")?;
            // A hot-plugged disk follows the cloud-init seed.
            write(lab, "vdc", "local")?;
            run(lab, "vm snapshot create db mixed")?;
            write(lab, "vda", "second")?;
            write(lab, "vdc", "changed")?;
            run(lab, "vm migrate db")?;
            expect(lab, "vda", "second")?;
            expect(lab, "vdc", "changed")?;
            run(lab, "vm snapshot revert db mixed; vm start db; vm snapshot delete db mixed")?;
            expect(lab, "vda", "first")?;
            expect(lab, "vdc", "local")?;
            ensure!(ceph.shell(&format!("rbd snap ls vms/novacron.{id}.disk.raw"))?.is_empty());

            run(lab, "vm migrate db --pool ceph")?;
            expect(lab, "vdc", "local")?;
            write(lab, "vdc", "moved")?;
            let stored = format!("rbd export vms/novacron.{id}.data-data.raw - | head -c 5");
            ensure!(ceph.shell(&stored)? == "moved");
            let file = lab.dir().join("root.qcow2").display().to_string();
            run(lab, &format!("vm export db {file}"))?;
            ensure!(process::run("qemu-io", &["-c", "read -v 0 16", &file])?.contains("first"));

            lab.add_shared_pool("files")?;
            run(lab, "vm stop db --force; vm migrate db; vm start db; vm migrate db --pool files")?;
            expect(lab, "vda", "first")?;
            expect(lab, "vdc", "moved")?;
            wait::for_true("the old images to be deleted", LIMIT, || {
                Ok(!ceph.shell("rbd ls vms")?.contains(&id.to_string()))
            })
        })
    }

    #[test]
    fn encrypted_guest_keeps_its_data_and_is_fenced() -> Result<()> {
        with_ceph("cephcrypt", |lab, ceph| {
            ceph.shell("head -c 32 /dev/urandom | base64 >passphrase")?;
            let passphrase = ceph.key_file().with_file_name("passphrase");
            ceph.add_pool(lab, &format!("ceph --passphrase-file {}", passphrase.display()))?;
            run(
                lab,
                &format!("{CREATE} --ha=restart; vm disk attach db data --size 1MiB --pool ceph"),
            )?;
            write(lab, "vda", "acknowledged")?;
            run(lab, "vm snapshot create db kept; vm disk resize db data 32MiB")?;
            write(lab, "vda", "reverted")?;
            // This is more than the RBD image had room for.
            let fill = "test $(blockdev --getsize64 /dev/vdc) = 33554432; dd if=/dev/urandom of=/dev/vdc bs=1M count=32 oflag=direct";
            let sum = "dd if=/dev/vdc bs=1M iflag=direct 2>/dev/null | md5sum";
            shell(lab, fill)?;
            let before = shell(lab, sum)?;
            run(lab, "vm migrate db; vm snapshot create db second")?;
            ensure!(shell(lab, sum)? == before);
            run(lab, "vm snapshot revert db kept; vm start db")?;
            freeze_and_wake(lab)?;
            let stored = "for it in $(rbd ls vms); do rbd export --no-progress vms/$it -; done | grep -ac acknowledged || :";
            ensure!(ceph.shell(stored)?.trim() == "0");
            Ok(())
        })
    }

    #[test]
    fn frozen_host_cannot_write_after_it_wakes() -> Result<()> {
        with_ceph("cephfence", |lab, ceph| {
            ceph.add_pool(lab, "ceph")?;
            run(lab, &format!("{CREATE} --ha=restart"))?;
            write(lab, "vda", "acknowledged")?;
            freeze_and_wake(lab)?;
            // A guest that has not written since its start or migration holds no lock.
            let id = lab.fleet().vm("db")?.meta.id;
            for step in ["vm start db", "vm migrate db"] {
                run(lab, step)?;
                ensure!(ceph.shell(&format!("rbd lock ls vms/novacron.{id}.disk.raw"))?.is_empty());
                freeze_and_wake(lab)?;
            }
            write(lab, "vda", "successor")?;
            // This is what a host finds after the recovery of its site has raised the epoch.
            let epoch = host(lab)?
                .space
                .shell(&format!("cd /run/novacron/ceph; cat {id}.epoch; printf 1 >{id}.epoch"))?;
            ceph.shell(&format!(
                "omap() {{ verb=$1; shift; rados -p vms $verb novacron.{id} \"$@\"; }}
                 omap getomapval writers.{0} writers; omap clearomap; omap setomapval writers.1 <writers",
                epoch.trim()
            ))?;
            run(lab, "vm disk attach db more --size 4MiB --pool ceph")?;
            ensure!(
                ceph.shell(&format!("rados -p vms listomapkeys novacron.{id}"))?
                    .contains(epoch.trim())
            );
            write(lab, "vda", "spared")?;
            // This is what a host with an outdated assignment finds.
            ceph.shell(&format!("rados -p vms setomapval novacron.{id} claim.{} x", u64::MAX))?;
            run(lab, "vm stop db --force; vm start db --detach")?;
            wait::for_true("the refusal", LIMIT, || {
                Ok(run(lab, "vm show db")?.contains("another host has taken over"))
            })?;
            ensure!(hypervisor::copies(&id.to_string())? == 0);
            Ok(())
        })
    }

    /// Freezes the VM's host until the VM has failed over, and then makes the old guest write.
    fn freeze_and_wake(lab: &Lab) -> Result<()> {
        let (old, id) = (host(lab)?, lab.fleet().vm("db")?.meta.id.to_string());
        let all = old.space.net.pids()?;
        lab.fleet().wait_protected("db", LIMIT)?;
        signal(&all, Signal::STOP);
        wait::for_true("the failover", LIMIT, || {
            Ok(host(lab)?.number != old.number && lab.fleet().vm("db")?.state == VmStatus::Running)
        })?;
        expect(lab, "vda", "acknowledged")?;
        // The agent stays frozen, so only Ceph can stop the write.
        let is_awake = |pid: &i32| u32::try_from(*pid).ok() != old.agent.pid();
        signal(&Vec::from_iter(all.iter().copied().filter(is_awake)), Signal::CONT);
        let script = format!("(sleep 1; {}) &", write_script("vda", "stale"));
        wait::for_true("the old guest's write to fail", LIMIT, || {
            let _ = old.guest_shell(&id, &script);
            Ok(hypervisor::virsh(&old.space, &["domstate", "--reason", &id])?.contains("I/O error"))
        })?;
        signal(&all, Signal::CONT);
        wait::for_true("the old guest to be removed", LIMIT, || Ok(old.domains()?.is_empty()))?;
        expect(lab, "vda", "acknowledged")?;
        wait::for_true("the pool on both hosts", LIMIT, || {
            Ok(lab.cli().json::<serde_json::Value>(&["pool", "show", "ceph"])?["hosts_ready"] == 2)
        })
    }

    #[test]
    fn faults_of_a_pool_are_explained_and_spare_other_vms() -> Result<()> {
        with_ceph("cephfault", |lab, ceph| {
            ceph.shell("ceph-authtool --gen-print-key >key.wrong")?;
            let key = ceph.key_file().display().to_string();
            let create = format!("pool create bad --monitor {ADDRESS} --user novacron --key-file");
            fails(lab, &format!("{create} {key}.wrong --rbd vms"), "rejected the user or key")?;
            run(lab, "pool delete bad")?;
            fails(lab, &format!("{create} {key} --rbd typo"), "pool does not exist")?;
            run(lab, "pool delete bad")?;
            ceph.add_pool(lab, "ceph")?;
            run(lab, &format!("host cordon h2; {CREATE}"))?;
            write(lab, "vda", "kept")?;
            let leaks = "grep -rlsFf key /proc/[0-9]*/cmdline ../m1 ../h1 --exclude-dir=run || :";
            let leaks = ceph.shell(leaks)?;
            ensure!(leaks.is_empty(), "the key is in {leaks}");

            let pool_shows = |text: &str| {
                wait::until(text, LIMIT, || {
                    let shown = run(lab, "pool show ceph")?;
                    ensure!(shown.contains(text), "{shown}");
                    Ok(Some(()))
                })
            };
            ceph.shell("kill -STOP $(cat osd.pid)")?;
            shell(
                lab,
                &format!("({}; touch /done) >/dev/null 2>&1 &", write_script("vda", "late")),
            )?;
            pool_shows("not respond")?;
            // Only the guest's I/O waits, although its metrics have been read in the meantime.
            let tick = || Ok::<_, anyhow::Error>(guest::newest_tick(&lab.fleet().console("db")?));
            let before = tick()?;
            wait::for_true("the guest to tick", LIMIT, || Ok(tick()? > before))?;
            run(lab, "vm create other --image os --memory 128MiB; vm delete other")?;
            ceph.shell("kill -CONT $(cat osd.pid); ceph osd pool set-quota vms max_bytes 1")?;
            pool_shows("full")?;
            fails(lab, "volume create more --size 8MiB --pool ceph", "pool ceph")?;
            ceph.shell("ceph osd pool set-quota vms max_bytes 0")?;
            shell(lab, "test -e /done")?;
            expect(lab, "vda", "late")?;
            write(lab, "vda", "again")
        })
    }
}
