//! Runs members and agents with clocks that are two days ahead.

use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_protocol::Millis;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::process::Daemon;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, agent};
use novacron_tests::wait;

use crate::backups::support::back_up;

const LIMIT: Duration = Duration::from_secs(120);

fn with_vm(name: &str, members: u8, test: impl FnOnce(&mut Lab) -> Result<()>) -> Result<()> {
    let plan = Plan { name: name.to_owned(), members, hosts: 1, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        lab.add_repository()?;
        lab.fleet().import_disk("sector", &lab.guest)?;
        lab.fleet().create("db", "sector")?;
        test(lab)
    })
}

fn restart_with_clock(daemon: &mut Daemon, offset: &str) -> Result<()> {
    daemon.stop(LIMIT)?;
    daemon.shift_clock(offset);
    daemon.start()
}

/// Waits until the leader and the host both date a backup `days` after the cluster's creation.
fn wait_for_day(lab: &Lab, days: u64) -> Result<()> {
    wait::for_true("a backup of the expected day", LIMIT, || {
        let (start, backup) = (lab.fleet().status()?.created_at.0, back_up(lab, "db")?);
        let ages = [backup.meta.created_at.0 - start, backup.taken_at.0 - start];
        Ok(ages.map(|Millis(ms)| ms / 86_400_000) == [days; 2])
    })
}

#[test]
fn leader_and_host_follow_the_clocks_of_most_members() -> Result<()> {
    with_vm("majority", 3, |lab| {
        restart_with_clock(&mut lab.members[1].daemon, "+2d")?;
        restart_with_clock(&mut lab.hosts[0].agent, "+2d")?;
        wait::until("m2 to lead", LIMIT, || lab.cli().run_line("member transfer m2").map(Some))?;
        wait_for_day(lab, 0)
    })
}

#[test]
fn single_member_that_was_ahead_leaves_no_lasting_effect() -> Result<()> {
    with_vm("ahead", 1, |lab| {
        for (offset, days) in [("+2d", 2), ("+0", 0)] {
            restart_with_clock(&mut lab.members[0].daemon, offset)?;
            wait_for_day(lab, days)?;
        }
        let (cli, latest) = (lab.cli(), back_up(lab, "db")?);
        cli.run_line("repository edit default --min-age-hours 0 --keep-last 1")?;
        cli.run_line("repository prune default")?;
        let coverage = cli.run_line("backup coverage -o json")?;
        ensure!(coverage.contains(&latest.taken_at.to_string()), "{coverage}");
        lab.hosts[0].agent.stop(LIMIT)?;
        let token = wait::until("a token", LIMIT, || agent::rejoin_token(&cli, "h1").map(Some))?;
        lab.hosts[0].join_again(&token)
    })
}
