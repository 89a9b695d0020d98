//! Quotas against what a project can fill on a real host.

use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_api::schedule::ScheduleView;
use novacron_tests::lab::Plan;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::wait;

#[test]
fn snapshots_backups_and_the_trash_count() -> Result<()> {
    let plan = Plan { name: "quota".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let cli = lab.cli();
        lab.add_repository()?;
        lab.fleet().import_disk("sector", &lab.guest)?;
        let refuses = |line: &str, text: &str| {
            let error = format!("{:#}", cli.run_line(line).expect_err(line));
            assert!(error.contains(text), "{error}");
        };
        // The VM needs 16 MiB, and each snapshot 80 MiB.
        cli.run_line("project edit default --disk 130MiB --backups 20MiB")?;
        cli.run_line("vm create db --image sector --memory 64MiB --disk 16MiB")?;
        cli.run_line("vm snapshot create db first")?;
        refuses("vm snapshot create db second", "disk quota is 130");
        cli.run_line("schedule create often snapshot --cron @yearly --keep 2 --all")?;
        wait::for_true("the block", Duration::from_secs(30), || {
            let schedule: ScheduleView = cli.json(&["schedule", "show", "often"])?;
            Ok(schedule.problem.is_some_and(|it| it.contains("disk quota")))
        })?;
        cli.run_line("vm snapshot delete db first")?;
        cli.run_line("vm snapshot create db second")?;

        cli.run_line("backup create db")?;
        refuses("backup create db", "backup quota is 20");

        cli.run_line("vm delete db")?;
        // The image, the schedule, the backup and the trash entry.
        cli.run_line("project edit default --objects 4")?;
        refuses("volume create spare --size 1MiB --host h1", "its trash counts too");
        cli.run_line("trash purge db")?;
        cli.run_line("volume create spare --size 1MiB --host h1")?;
        ensure!(cli.run_line("project show default")?.contains("4 of 4"));
        Ok(())
    })
}
