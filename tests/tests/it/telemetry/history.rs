//! Every row that an agent spools is in the history exactly once, whatever fails in between.

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use novacron_protocol::Timestamp;
use novacron_protocol::api::UtcTime;
use novacron_protocol::api::metrics::QueryResult;
use novacron_protocol::host::Connectivity;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::member::Member;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(180);
/// Counts the samples of a series that is in every row.
const COUNT_ROWS: &str = "metrics query novacron_agent_dropped_samples_total --match reason=clock \
                          --function count --step 200ms";

#[test]
fn history_survives_a_link_cut_crashes_and_lost_disks() -> Result<()> {
    run("history", Duration::ZERO)
}

mod long {
    use std::time::Duration;

    #[test]
    fn history_survives_a_ten_minute_link_cut() -> anyhow::Result<()> {
        super::run("history10", Duration::from_secs(600))
    }
}

fn run(name: &str, cut_for: Duration) -> Result<()> {
    let plan = Plan { name: name.to_owned(), members: 3, hosts: 1, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        lab.hosts[0].set_metrics_interval(Duration::from_millis(200))?;
        wait::for_true("live rows", LIMIT, || Ok(stored_times(&fleet, "--since 1m")?.len() > 5))?;

        lab.network.cut(1)?;
        thread::sleep(cut_for);
        wait::for_true("h1 to be disconnected", LIMIT, || {
            Ok(fleet.host("h1")?.connectivity == Connectivity::Disconnected)
        })?;
        lab.hosts[0].agent.kill()?;
        let mut spooled = Vec::new();
        let spool = sled::Config::new().path(lab.hosts[0].data().join("spool"));
        for key in spool.segment_size(64 << 10).open()?.iter().keys() {
            spooled.push(u64::from_be_bytes(key?[..].try_into()?));
        }
        ensure!(compare(&fleet, &spooled).is_err(), "no row was held back by the cut");

        // Killing all members at once loses the rows that both owners had only in memory.
        lab.members.iter_mut().try_for_each(|member| member.daemon.kill())?;
        lab.members.iter_mut().try_for_each(|member| member.daemon.start())?;
        lab.network.heal(1)?;
        lab.hosts[0].agent.start()?;
        wait_for_rows(lab, &spooled)?;

        // Without the agent, only the other owner can refill a lost disk. The first round of
        // restarts makes both owners compare their history.
        lab.hosts[0].agent.kill()?;
        for member in &mut lab.members {
            member.daemon.stop(LIMIT)?;
            start_and_catch_up(member)?;
        }
        for member in &mut lab.members {
            member.daemon.kill()?;
            fs::remove_dir_all(member.admin_context().with_file_name("telemetry"))?;
            start_and_catch_up(member)?;
        }
        wait_for_rows(lab, &spooled)?;
        lab.hosts[0].agent.start()
    })
}

fn start_and_catch_up(member: &mut Member) -> Result<()> {
    const READY: &str = "ready to store and query metrics";
    let before = member.daemon.count_in_log(READY)?;
    member.daemon.start()?;
    wait::for_true("the member to catch up", LIMIT, || {
        Ok(member.daemon.count_in_log(READY)? > before)
    })
}

fn wait_for_rows(lab: &Lab, spooled: &[u64]) -> Result<()> {
    lab.members.iter().try_for_each(|member| {
        let fleet = lab.fleet().via(member.number);
        wait::for_true("a complete history", LIMIT, || compare(&fleet, spooled).map(|()| true))
    })
}

/// Checks that the history equals `spooled`, up to the last whole second.
fn compare(fleet: &Fleet, spooled: &[u64]) -> Result<()> {
    let (start_s, end_s) = (spooled[0] / 1000, spooled[spooled.len() - 1] / 1000);
    let end = UtcTime::from(Timestamp(end_s * 1000));
    let stored = stored_times(fleet, &format!("--since {}s --until {end}", end_s - start_s))?;
    let expected = &spooled[..spooled.partition_point(|at| *at <= end_s * 1000)];
    ensure!(stored == expected, "stored {stored:?}, but spooled {expected:?}");
    Ok(())
}

/// Returns the time of each stored row. A duplicate row appears twice.
fn stored_times(fleet: &Fleet, range: &str) -> Result<Vec<u64>> {
    let args: Vec<&str> = COUNT_ROWS.split(' ').chain(range.split(' ')).collect();
    let result: QueryResult = fleet.cli.json(&args)?;
    let points = result.series.iter().flat_map(|it| result.times_ms.iter().zip(&it.values));
    Ok(points.flat_map(|(at, count)| vec![*at; count.unwrap_or(0.0) as usize]).collect())
}
