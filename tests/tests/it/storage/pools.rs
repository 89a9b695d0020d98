//! Faults of a shared directory as a user sees them: unmounted, replaced, vanished and full.

mod long {
    use std::fs;
    use std::time::Duration;

    use anyhow::{Context as _, Result, ensure};
    use novacron_protocol::vm::VmStatus;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan};
    use novacron_tests::wait;

    const LIMIT: Duration = Duration::from_secs(120);
    const CREATE: &str = "vm create --image tiny --memory 128MiB --stopped";

    fn run(lab: &Lab, line: &str) -> Result<String> {
        lab.cli().run(&Vec::from_iter(line.split(' ')))
    }

    fn fails(lab: &Lab, line: &str, cause: &str) -> Result<()> {
        let error = run(lab, line).err().with_context(|| format!("`{line}` succeeded"))?;
        ensure!(format!("{error:#}").contains(cause), "{error:#}");
        Ok(())
    }

    fn wait_for(lab: &Lab, line: &str, text: &str) -> Result<()> {
        let what = format!("`{line}` to print `{text}`");
        wait::for_true(&what, LIMIT, || Ok(run(lab, line)?.contains(text)))
    }

    #[test]
    fn faults_of_a_shared_directory_are_explained_and_lose_nothing() -> Result<()> {
        let plan = Plan { name: "pools".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            lab.fleet().import_disk("tiny", &lab.guest)?;
            full_pool(lab)?;
            vanishing_pool(lab)
        })
    }

    fn full_pool(lab: &Lab) -> Result<()> {
        let (dir, h1) = (lab.dir().join("small").display().to_string(), &lab.hosts[0].space);
        fs::create_dir(&dir)?;
        fails(
            lab,
            &format!("pool create small --shared {dir} --host-label rack=r1"),
            "not mounted",
        )?;
        ensure!(fs::read_dir(&dir)?.count() == 0, "the mount point was written to");
        h1.shell(&format!("mount -t tmpfs -o size=32M none {dir} && mkdir {dir}/.novacron"))?;
        wait_for(lab, "pool list", "ready")?;
        run(lab, "volume create first --size 20MiB --pool small")?;
        fails(lab, "volume create second --size 20MiB --pool small", "is unallocated")?;
        run(lab, "pool edit small --overcommit 1000")?;

        h1.shell(&format!("! cat /dev/zero >{dir}/filler"))?;
        wait_for(lab, "pool list", "full")?;
        fails(lab, &format!("{CREATE} web --pool small"), "its storage is full")?;
        fails(lab, "volume resize first 40MiB", "its storage is full")?;
        h1.shell(&format!("rm {dir}/filler"))?;
        wait::for_true("the pool to have space", LIMIT, || {
            Ok(run(lab, "volume resize first 40MiB").is_ok())
        })?;
        fails(lab, "pool delete small", "1 volume(s)")?;
        run(lab, "volume delete first")?;
        run(lab, "pool delete small").map(drop)
    }

    fn vanishing_pool(lab: &mut Lab) -> Result<()> {
        let (fleet, path) = (lab.fleet(), lab.add_shared_pool("nas")?);
        let (dir, [h1, h2]) = (path.display(), [0, 1].map(|at| &lab.hosts[at].space));
        let token = "0191e7a0-0000-7000-8000-000000000001";
        h2.shell(&format!("mount -t tmpfs none {dir}; mkdir {dir}/pool"))?;
        h2.shell(&format!("echo {token} >{dir}/pool/token"))?;
        wait_for(lab, "pool show nas", "different storage")?;
        run(lab, &format!("{CREATE} db --pool nas"))?;
        run(lab, "volume create logs --size 1MiB --pool nas")?;
        fails(lab, "vm migrate db --to h2", "its pool nas is mismatched")?;

        h1.shell(&format!("mount -t tmpfs none {dir}"))?;
        wait_for(lab, "pool list", "unavailable")?;
        run(lab, "vm start db --detach")?;
        wait_for(lab, "vm show db", "not mounted")?;
        fails(lab, "volume create more --size 1MiB --pool nas", "no host can use pool nas")?;
        fails(lab, "pool delete nas", "VM db")?;
        run(lab, &format!("{CREATE} other"))?;
        ensure!(run(lab, "volume list")?.contains("logs"), "the volume was forgotten");
        ensure!(h1.shell(&format!("ls -A {dir}"))?.trim().is_empty(), "the mount point has files");
        for host in [h1, h2] {
            host.shell(&format!("umount --lazy {dir}"))?;
        }
        let disks =
            path.join(fleet.wait_state("db", VmStatus::Running, LIMIT)?.meta.id.to_string());

        // Another host deletes the disks of a VM whose own host is gone.
        lab.hosts[0].power_off()?;
        wait_for(lab, "host list", "disconnected")?;
        run(lab, "vm delete db --detach")?;
        ensure!(disks.exists(), "the disks were deleted while the guest could be running");
        wait::until("the host's lease to expire", LIMIT, || {
            run(lab, "host remove h1 --lost").map(Some)
        })?;
        wait::for_true("h2 to remove the disks", LIMIT, || Ok(!disks.exists()))?;
        run(lab, "volume delete logs").map(drop)
    }
}
