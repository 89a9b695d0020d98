//! A backup holds one instant and never harms the guest, whatever happens while it reads the disks.

mod long {
    use std::io::{BufRead as _, BufReader};
    use std::path::{Path, PathBuf};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use anyhow::{Context, Result, ensure};
    use novacron_api::backup::BackupView;
    use novacron_protocol::backup::catalog::{BackupConsistency, BackupState};
    use novacron_tests::lab::guest::Guest;
    use novacron_tests::lab::hypervisor::{Driver, qemu_pids, virsh};
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan, binaries, process};
    use novacron_tests::wait;

    use crate::backups::support::{back_up, backups_of};

    const LIMIT: Duration = Duration::from_secs(120);
    const SPEC: &str = "name = 'db'\nimage = 'qga'\nmemory = '192MiB'\n\
        [[disks]]\nname = 'data'\nsize = '16MiB'\n";
    /// Takes write leases (`F_SETLEASE`) on files until stdin closes, so that opening one blocks.
    /// Prints a line when it has them, and another when a process is blocked.
    const LEASE: &str = r#"$| = 1; $SIG{IO} = sub { print "blocked\n" }; alarm 240;
        @all = map { open my $file, "<", $_ or die; fcntl $file, 1024, 1 or die; $file } @ARGV;
        print "ready\n"; <STDIN>"#;

    #[test]
    fn open_capture_survives_writes_crashes_and_a_full_disk() -> Result<()> {
        let plan = Plan { name: "capture".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            let repository = set_up(lab)?;
            guest(lab, "mke2fs /dev/vda; mkdir /m; mount /dev/vda /m; echo unflushed >/m/file")?;
            fill(lab, 1)?;
            let first = back_up(lab, "db")?;
            assert_eq!(first.consistency, Some(BackupConsistency::Frozen));
            let copy = expect_content(lab, &first, 1)?;
            host(lab, &format!("grep -q unflushed {copy}/disk.qcow2"))?;

            let backup = during_backup(lab, &repository, 2, |lab| fill(lab, 3))?;
            expect_content(lab, &backup, 2)?;
            let next = back_up(lab, "db")?;
            assert!(is_incremental(&backup) && is_incremental(&next));
            expect_content(lab, &next, 3)?;

            let backup = during_backup(lab, &repository, 4, |lab| {
                run(lab, "vm snapshot create db old").and_then(|_| fill(lab, 5))
            })?;
            expect_content(lab, &backup, 5)?;

            let failed = during_backup(lab, &repository, 6, |lab| {
                host(lab, "mount -o remount,size=$(($(du -sk . | cut -f1) * 21 / 20))k .")?;
                await_cleanup(lab)?;
                host(lab, "mount -o remount,size=2g .").map(drop)
            })?;
            ensure!(format!("{failed:?}").contains("not enough scratch space"), "{failed:?}");

            let backup = during_backup(lab, &repository, 7, crash_while_frozen)?;
            assert!(is_incremental(&backup));
            expect_content(lab, &backup, 7)?;

            // Stopping stores the bitmaps in the disks, where the next crash leaves them invalid.
            run(lab, "vm stop db --force")?;
            assert!(is_incremental(&back_up(lab, "db")?));
            run(lab, "vm start db")?;
            let backup = during_backup(lab, &repository, 8, |lab| {
                let pid = qemu_pids(&lab.hosts[0].space)?[0];
                process::run("kill", &["-9", &pid.to_string()]).map(drop)
            })?;
            assert!(!is_incremental(&backup));
            expect_content(lab, &backup, 8).map(drop)
        })
    }

    /// Starts a VM that has the real guest agent, and returns the repository's directory.
    fn set_up(lab: &Lab) -> Result<PathBuf> {
        host(lab, "mount -t tmpfs -o size=2g,mode=711 tmpfs $PWD; mkdir $PWD/.novacron")?;
        let dir = lab.dir().join("qemu-ga");
        let script = binaries::workspace().join("tests/scripts/qemu-ga-initrd.sh");
        process::output(Command::new(script).arg(&lab.guest.initrd).arg(&dir))?;
        let image = Guest { initrd: dir.join("initrd.img"), ..lab.guest.clone() };
        lab.fleet().import_with_disk("qga", &image, "")?;
        lab.create_vm(SPEC)?;
        lab.add_repository()
    }

    /// Leaves the host as if both daemons had died between freezing and thawing the guest.
    fn crash_while_frozen(lab: &mut Lab) -> Result<()> {
        lab.hosts[0].agent.kill()?;
        host(lab, "cd novacron-scratch/*; touch frozen")?;
        let host = &mut lab.hosts[0];
        let freeze = ["qemu-agent-command", "db", r#"{"execute":"guest-fsfreeze-freeze"}"#];
        assert_eq!(virsh(&host.space, &freeze)?.trim(), r#"{"return":1}"#);
        let libvirtd = host.libvirtd.as_mut().context("no libvirtd")?;
        libvirtd.kill()?;
        host.agent.start()?;
        libvirtd.start(&host.space)?;
        // The next attempt freezes the guest again for a moment.
        wait::for_true("the thaw", LIMIT, || guest(lab, "echo thawed >/m/file").map(|()| true))
    }

    /// Fills the disk with `byte` and backs it up. Runs `meanwhile` after the disks are captured
    /// and before they are read, while the agent waits for the previous backup's index.
    fn during_backup(
        lab: &mut Lab,
        repository: &Path,
        byte: u8,
        meanwhile: impl FnOnce(&mut Lab) -> Result<()>,
    ) -> Result<BackupView> {
        fill(lab, byte)?;
        let packs = repository.join("packs").display().to_string();
        let mut perl = Command::new("perl");
        perl.args(["-e", LEASE]).args(process::run("find", &[&packs, "-type", "f"])?.lines());
        let mut lease = perl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(lease.stdout.take().context("no stdout")?).lines();
        lines.next().context("cannot take leases")??;
        run(lab, "backup create db --detach")?;
        lines.next().context("the backup read no pack")??;
        let done = meanwhile(lab);
        lease.wait()?;
        done?;
        let backup = wait::until("the backup to end", LIMIT, || {
            let latest = backups_of(lab, "db")?.into_iter().next();
            Ok(latest.filter(|backup| backup.state != BackupState::Running))
        })?;
        await_cleanup(lab).map(|()| backup)
    }

    fn await_cleanup(lab: &Lab) -> Result<()> {
        wait::for_true("the capture to end", LIMIT, || {
            let query = ["qemu-monitor-command", "db", "query-named-block-nodes"];
            let nodes = virsh(&lab.hosts[0].space, &query).unwrap_or_default();
            let files = host(lab, "find novacron-scratch /run/novacron/captures -mindepth 1")?;
            Ok(files.is_empty() && !nodes.contains("novacron-scratch"))
        })
    }

    fn is_incremental(backup: &BackupView) -> bool {
        backup.statistics.as_ref().is_some_and(|statistics| statistics.full_read.is_none())
    }

    /// Restores `backup`, checks what [`fill`] wrote, and returns the id of the new VM.
    fn expect_content(lab: &Lab, backup: &BackupView, byte: u8) -> Result<String> {
        ensure!(backup.state == BackupState::Complete, "{backup:?}");
        run(lab, &format!("backup restore {} --as copy{byte}", backup.meta.name))?;
        let id = lab.fleet().vm(&format!("copy{byte}"))?.meta.id.to_string();
        host(lab, &format!("qemu-io -r -c 'read -P {byte} 0 256k' {id}/data-data.qcow2"))?;
        Ok(id)
    }

    fn fill(lab: &Lab, byte: u8) -> Result<()> {
        guest(
            lab,
            &format!(
                "head -c 262144 /dev/zero | tr '\\0' '\\{byte:o}' | dd of=/dev/vdb conv=fsync"
            ),
        )
    }

    /// Runs a script in the guest as soon as it has booted and is not frozen.
    fn guest(lab: &Lab, script: &str) -> Result<()> {
        wait::for_true("the guest agent", LIMIT, || run(lab, "vm exec db -- true").map(|_| true))?;
        lab.cli().run(&["vm", "exec", "db", "--", "sh", "-ec", script]).map(drop)
    }

    /// Runs a script in the host's directory of VMs.
    fn host(lab: &Lab, script: &str) -> Result<String> {
        let host = &lab.hosts[0];
        host.space.shell(&format!("set -e; cd {}/vms; {script}", host.data().display()))
    }

    fn run(lab: &Lab, command: &str) -> Result<String> {
        lab.cli().run(&command.split_whitespace().collect::<Vec<_>>())
    }
}
