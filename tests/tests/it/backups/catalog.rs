//! Manual backups from the CLI to the repository, with failures on the way.

mod long {
    use std::fs;
    use std::process::Command;
    use std::time::Duration;

    use anyhow::{Context, Result, ensure};
    use novacron_api::backup::BackupView;
    use novacron_protocol::ByteCount;
    use novacron_protocol::backup::catalog::{BackupConsistency, BackupState};
    use novacron_tests::lab::hypervisor::{Driver, virsh};
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan, process};
    use novacron_tests::wait;
    use serde_json::Value;

    use crate::backups::support::{back_up, backups_of};

    const LIMIT: Duration = Duration::from_secs(120);
    const SPEC: &str = "name = 'db'\nimage = 'sector'\nmemory = '64MiB'\nstop_timeout = '1s'\n\
        rpo = '1h'\n[[disks]]\nname = 'data'\nsize = '16MiB'\n";

    #[test]
    fn backups_are_incremental_survive_restarts_and_outlive_their_vm() -> Result<()> {
        let plan = Plan { name: "backup".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            let directory = lab.add_repository()?;
            lab.fleet().import_disk("sector", &lab.guest)?;
            run(lab, "host cordon h2 --reason test")?;
            lab.create_vm(SPEC)?;
            expect(lab, "backup coverage --unprotected", "no-backup")?;
            let [first, second] = only_changes_are_read(lab)?;

            let moved = directory.with_extension("moved");
            fs::rename(&directory, &moved)?;
            ensure!(back_up(lab, "db").is_err(), "the repository is gone");
            expect(lab, "backup coverage", "failing")?;
            expect(lab, "alert list", "backup-failed")?;
            fs::rename(&moved, &directory)?;
            interrupted_backup_continues(lab)?;
            expect(lab, "backup coverage", "unscheduled")?;

            run(lab, "vm stop db --force")?;
            assert_eq!(back_up(lab, "db")?.consistency, Some(BackupConsistency::Stopped));
            run(lab, "vm delete db")?;
            run(lab, &format!("backup protect {first}"))?;
            ensure!(run(lab, &format!("backup delete {first}")).is_err(), "it is protected");
            run(lab, &format!("backup unprotect {first}"))?;
            run(lab, &format!("backup delete {first}"))?;
            ensure!(backups_of(lab, "db")?.iter().all(|it| it.meta.name.as_str() != first));

            run(lab, &format!("backup restore {second} --as copy"))?;
            let id = lab.fleet().vm("copy")?.meta.id.to_string();
            let mut check = Command::new("qemu-io");
            check.args(["-r", "-c", "read -P 1 0 8M", "-c", "read -P 2 12M 4k"]);
            process::output(check.arg(lab.hosts[0].vm_dir(&id).join("data-data.qcow2")))?;
            backup_follows_a_migration(lab)
        })
    }

    /// Returns the names of a first and an incremental backup.
    fn only_changes_are_read(lab: &Lab) -> Result<[String; 2]> {
        let cost = |backup: &BackupView| backup.statistics.clone().unwrap();
        write(lab, "-P 1 0 8M")?;
        let first = back_up(lab, "db")?;
        assert!(cost(&first).full_read.is_some() && cost(&first).read >= ByteCount::mib(8));
        assert_eq!(first.consistency, Some(BackupConsistency::Crash));
        write(lab, "-P 2 12M 4k")?;
        let second = back_up(lab, "db")?;
        assert_eq!(cost(&second).full_read, None);
        assert!(cost(&second).read <= ByteCount::mib(4), "{second:?}");
        let full = lab.cli().json(&["backup", "create", "db", "--full"])?;
        assert!(cost(&full).read >= ByteCount::mib(8), "{full:?}");
        Ok([first, second].map(|backup| backup.meta.name.to_string()))
    }

    /// A backup waits while libvirtd is down, and finishes without the control plane.
    fn interrupted_backup_continues(lab: &mut Lab) -> Result<()> {
        run(lab, "repository edit default --direct")?;
        lab.hosts[0].libvirtd.as_mut().context("no libvirtd")?.kill()?;
        let start = || {
            let operation = run(lab, "backup create db --detach")?;
            expect(lab, &format!("operation show {operation}"), "will retry").map(|()| operation)
        };
        start()?;
        run(lab, &format!("backup cancel {}", backups_of(lab, "db")?[0].meta.name))?;
        let operation = start()?;

        lab.members[0].daemon.kill()?;
        let host = &mut lab.hosts[0];
        host.agent.kill()?;
        host.libvirtd.as_mut().context("no libvirtd")?.start(&host.space)?;
        host.agent.start()?;
        wait::for_true("the fourth backup", LIMIT, || {
            Ok(host.agent.count_in_log("backup complete")? == 4)
        })?;
        lab.members[0].daemon.start()?;
        expect(lab, &format!("operation show {operation}"), "done")?;
        let backups = backups_of(lab, "db")?;
        assert_eq!(
            [backups[0].state, backups[1].state],
            [BackupState::Complete, BackupState::Failed]
        );
        assert_eq!(backups.len(), 5, "the cancelled backup is gone");
        Ok(())
    }

    fn backup_follows_a_migration(lab: &Lab) -> Result<()> {
        run(lab, "vm start copy")?;
        run(lab, "host uncordon h2")?;
        run(lab, "vm migrate copy --detach")?;
        back_up(lab, "copy")?;
        assert_eq!(lab.hosts[1].agent.count_in_log("backup complete")?, 1);
        Ok(())
    }

    /// Writes to the data disk through the guest's device, with `qemu-io` arguments.
    fn write(lab: &Lab, arguments: &str) -> Result<()> {
        let space = &lab.hosts[0].space;
        let blocks = virsh(space, &["qemu-monitor-command", "db", "query-block"])?;
        let blocks: Value = serde_json::from_str(&blocks)?;
        let mut blocks = blocks["return"].as_array().into_iter().flatten();
        let disk = blocks.find(|it| it["inserted"]["image"]["virtual-size"] == 16 << 20);
        let device = disk.and_then(|it| it["qdev"].as_str()).context("no data disk")?;
        let command = format!("qemu-io -d {device} \"write {arguments}\"");
        virsh(space, &["qemu-monitor-command", "db", "--hmp", &command]).map(drop)
    }

    fn run(lab: &Lab, command: &str) -> Result<String> {
        lab.cli().run(&command.split_whitespace().collect::<Vec<_>>())
    }

    fn expect(lab: &Lab, command: &str, text: &str) -> Result<()> {
        wait::for_true(&format!("`{command}` to print {text}"), LIMIT, || {
            let output = run(lab, command)?;
            ensure!(output.contains(text), "it printed {output}");
            Ok(true)
        })
    }
}
