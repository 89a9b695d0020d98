//! Tests the actions of schedules on real guests, also while their host is cut off.

mod long {
    use std::collections::BTreeSet;
    use std::fs;
    use std::process::Command;
    use std::time::Duration;

    use anyhow::{Result, ensure};
    use novacron_api::schedule::RunList;
    use novacron_api::vm::SnapshotView;
    use novacron_protocol::schedule::RunState;
    use novacron_protocol::vm::TargetState;
    use novacron_tests::lab::fleet::Fleet;
    use novacron_tests::lab::guest::{self, Guest};
    use novacron_tests::lab::hypervisor::{self, Driver};
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan, binaries, process};
    use novacron_tests::wait;

    use crate::backups::support::backups_of;

    const LIMIT: Duration = Duration::from_secs(240);

    fn cli(fleet: &Fleet, line: &str, more: &[&str]) -> Result<String> {
        fleet.cli.run(&Vec::from_iter(line.split(' ').chain(more.iter().copied())))
    }

    /// Creates a VM that has its name in the label `role`, and is forced off quickly.
    fn create_vm(lab: &Lab, vm: &str, image: &str) -> Result<()> {
        let file = lab.dir().join("vm.toml");
        fs::write(&file, "stop_timeout = '2s'")?;
        let line = format!("vm create {vm} --image {image} --memory 192MiB --label role={vm} -f");
        cli(&lab.fleet(), &line, &[&file.to_string_lossy()]).map(drop)
    }

    /// Creates a schedule that is named after its action and runs only on request.
    fn create(fleet: &Fleet, action: &str, more: &[&str]) -> Result<()> {
        cli(fleet, &format!("schedule create {action} {action} --cron @yearly"), more)?;
        cli(fleet, "schedule pause", &[action]).map(drop)
    }

    fn history(fleet: &Fleet, schedule: &str) -> Result<RunList> {
        fleet.cli.json(&["schedule", "history", schedule])
    }

    #[test]
    fn cut_off_host_runs_its_schedules_once_and_reports_later() -> Result<()> {
        let plan = Plan { name: "cron".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            let fleet = lab.fleet();
            lab.add_repository()?;
            cli(&fleet, "repository edit default --direct", &[])?;
            fleet.import_disk("sector", &lab.guest)?;
            for vm in ["db", "spare"] {
                create_vm(lab, vm, "sector")?;
            }
            let spare = fleet.vm("spare")?.meta.id.to_string();
            for line in [
                "backup backup --selector role=db",
                "snapshot snapshot --keep 1 --selector role=db",
                "stop stop --selector role=spare",
            ] {
                cli(&fleet, &format!("schedule create {line} --cron"), &["* * * * *"])?;
            }
            // The end of this operation shows that the host has received the schedules.
            cli(&fleet, "vm snapshot create db mine", &[])?;

            lab.network.cut(1)?;
            let agent = &mut lab.hosts[0].agent;
            let before = agent.count_in_log("scheduled run finished")?;
            wait::for_true("runs without the control plane", LIMIT, || {
                Ok(agent.count_in_log("scheduled run finished")? >= before + 3)
            })?;
            agent.kill()?;
            agent.start()?;
            wait::for_true("runs after a restart", LIMIT, || {
                Ok(agent.count_in_log("scheduled run finished")? >= before + 6)
            })?;
            ensure!(hypervisor::copies(&spare)? == 0, "the spare VM still runs");
            for schedule in ["backup", "snapshot", "stop"] {
                cli(&fleet, "schedule pause", &[schedule])?;
            }

            lab.network.heal(1)?;
            let successes = |schedule| -> Result<usize> {
                let runs = history(&fleet, schedule)?.items;
                let succeeded = runs.iter().filter(|run| run.state == RunState::Succeeded);
                Ok(BTreeSet::from_iter(succeeded.map(|run| run.due_at)).len())
            };
            wait::for_true("one reported backup per run", LIMIT, || {
                let runs = successes("backup")?;
                Ok(runs >= 2 && runs == backups_of(lab, "db")?.len())
            })?;
            wait::for_true("the reports of the other runs", LIMIT, || {
                Ok(successes("snapshot")? >= 2 && fleet.vm("spare")?.target == TargetState::Stopped)
            })?;
            wait::for_true("one scheduled snapshot beside the user's", LIMIT, || {
                let all: Vec<SnapshotView> = fleet.cli.json(&["vm", "snapshot", "list", "db"])?;
                Ok(all.len() == 2 && all.iter().any(|it| it.name == "mine"))
            })
        })
    }

    #[test]
    fn actions_run_on_request_and_follow_a_migrated_vm() -> Result<()> {
        let plan = Plan { name: "jobs".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let (fleet, dir) = (lab.fleet(), lab.dir().join("qemu-ga"));
            let run = |schedule: &str| cli(&fleet, "schedule run", &[schedule]);
            lab.add_repository()?;
            let script = binaries::workspace().join("tests/scripts/qemu-ga-initrd.sh");
            process::output(Command::new(script).arg(&lab.guest.initrd).arg(&dir))?;
            let image = Guest { initrd: dir.join("initrd.img"), ..lab.guest.clone() };
            fleet.import_with_disk("qga", &image, "")?;
            create_vm(lab, "db", "qga")?;
            let has_agent = || Ok(cli(&fleet, "vm exec db -- true", &[]).is_ok());
            wait::for_true("the guest agent", LIMIT, has_agent)?;

            // The first attempt after each boot fails.
            let count = "echo >> /runs; n=$(wc -l < /runs); echo attempt $n; test $n != 1";
            let options = ["--all", "--retries=1", "--retry-delay=1s", "--", "sh", "-c", count];
            create(&fleet, "command", &options)?;
            ensure!(run("command")?.contains("attempt 2"));
            cli(&fleet, "vm migrate db", &[])?;
            ensure!(run("command")?.contains("attempt 3"), "a run was repeated or lost");
            for action in ["restart", "stop", "start", "backup"] {
                create(&fleet, action, &["--all"])?;
            }
            run("restart")?;
            wait::for_true("the guest agent after the restart", LIMIT, has_agent)?;
            ensure!(run("command")?.contains("attempt 2"), "the guest did not restart");
            cli(&fleet, "schedule edit command --timeout 2s --retries 0 -- sleep 600", &[])?;
            ensure!(run("command").is_err());
            ensure!(history(&fleet, "command")?.items[0].output == "timed out after 2s");
            run("stop")?;
            ensure!(run("command")?.contains("the VM is stopped"));

            run("backup")?;
            wait::for_true("the backup", LIMIT, || Ok(backups_of(lab, "db")?.len() == 1))?;
            create(&fleet, "boot-test", &["--all", "--expect", guest::READY])?;
            ensure!(run("boot-test")?.contains("1 of 1 backups booted"));
            let second = lab.dir().join("second");
            cli(&fleet, "repository create second", &[&second.to_string_lossy()])?;
            create(&fleet, "sync", &["--to", "second"])?;
            run("sync")?;
            ensure!(backups_of(lab, "db")?.len() == 2);
            let key = lab.dir().join("backup.key").display().to_string();
            process::run("age-keygen", &["-o", &key])?;
            let public = process::run("age-keygen", &["-y", &key])?;
            cli(&fleet, "repository edit default --control-plane-key", &[public.trim()])?;
            for action in ["control-plane-backup", "verify", "prune"] {
                create(&fleet, action, &[])?;
                run(action)?;
            }
            run("start")?;
            ensure!(hypervisor::copies(&fleet.vm("db")?.meta.id.to_string())? == 1);
            Ok(())
        })
    }
}
