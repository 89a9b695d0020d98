//! Every row that an agent spools is in the history exactly once, whatever fails in between.

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use novacron_protocol::host::Connectivity;
use novacron_protocol::metrics::QueryResult;
use novacron_protocol::{Timestamp, UtcTime};
use novacron_tests::lab::Lab;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::member::Member;
use novacron_tests::wait;

use super::fixture::{kill_agent_and_read_spool, replace_disk, with_lab};

const LIMIT: Duration = Duration::from_secs(180);
/// Counts the samples of a series that is in every row.
const COUNT_ROWS: &str = "metrics query novacron_agent_dropped_samples_total --match reason=clock \
                          --function count --step 200ms";

#[test]
fn history_survives_a_link_cut_crashes_and_lost_disks() -> Result<()> {
    with_lab("history", |lab| cut_and_crash(lab, Duration::ZERO).map(drop))
}

mod long {
    use super::*;

    #[test]
    fn history_survives_a_ten_minute_link_cut() -> Result<()> {
        with_lab("history10", |lab| cut_and_crash(lab, Duration::from_secs(600)).map(drop))
    }

    #[test]
    fn history_survives_the_replacement_of_every_member() -> Result<()> {
        with_lab("handover", |lab| {
            let spooled = cut_and_crash(lab, Duration::ZERO)?;
            for index in 0..lab.members.len() {
                replace_disk(lab, index, 0)?;
                wait_for_rows(lab, &spooled)?;
                restart_members(lab)?;
            }
            wait_for_rows(lab, &spooled)
        })
    }
}

/// Checks the history after each fault. Leaves the agent stopped, and returns the rows' times.
fn cut_and_crash(lab: &mut Lab, cut_for: Duration) -> Result<Vec<u64>> {
    let fleet = lab.fleet();
    lab.hosts[0].set_metrics_interval(Duration::from_millis(200))?;
    wait::for_true("live rows", LIMIT, || Ok(stored_times(&fleet, "--since 1m")?.len() > 5))?;

    lab.network.cut(1)?;
    thread::sleep(cut_for);
    wait::for_true("h1 to be disconnected", LIMIT, || {
        Ok(fleet.host("h1")?.connectivity == Connectivity::Disconnected)
    })?;
    let spooled = kill_agent_and_read_spool(lab)?;
    ensure!(compare(&fleet, &spooled).is_err(), "no row was held back by the cut");

    // Killing all members at once loses the rows that both owners had only in memory.
    lab.members.iter_mut().try_for_each(|member| member.daemon.kill())?;
    lab.members.iter_mut().try_for_each(|member| member.daemon.start())?;
    lab.network.heal(1)?;
    lab.hosts[0].agent.start()?;
    wait_for_rows(lab, &spooled)?;

    // Without the agent, only the other owner can refill a lost disk.
    lab.hosts[0].agent.kill()?;
    restart_members(lab)?;
    for member in &mut lab.members {
        member.daemon.kill()?;
        fs::remove_dir_all(member.admin_context().with_file_name("telemetry"))?;
        start_and_catch_up(member)?;
    }
    wait_for_rows(lab, &spooled)?;
    Ok(spooled)
}

/// Restarts the members in turn. Afterwards, both owners are known to have compared their history.
fn restart_members(lab: &mut Lab) -> Result<()> {
    lab.members.iter_mut().try_for_each(|member| {
        member.daemon.stop(LIMIT)?;
        start_and_catch_up(member)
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
