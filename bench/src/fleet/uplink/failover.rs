//! Measures two equal uplinks under two migrations and a console session, and the loss of each.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::two_uplinks::{self, received_bytes};
use novacron_tests::lab::{Lab, Plan};
use serde_json::json;

use crate::harness::report::Report;

const UPLINKS: &str =
    "[{ interface = 'eth0', priority = 1 }, { interface = 'wwan0', priority = 1 }]";
const SPAN: Duration = Duration::from_secs(8);
/// Longer than a recovered uplink stays unused.
const RETURN: Duration = Duration::from_secs(16);
const STEP: Duration = Duration::from_millis(50);
/// More than the second uplink carries without a migration.
const RESUMED_BYTES: u64 = 100_000;

pub(super) fn run(report: &mut Report) -> Result<()> {
    let plan = Plan { name: "benchlte".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    let mut lab = Lab::lay_out(plan)?;
    let (uplinks, mut echo) = two_uplinks::start(&mut lab, UPLINKS, &["one", "two"])?;
    let rate = || {
        thread::sleep(SPAN / 2);
        let (before, began) = (received_bytes(&lab)?, Instant::now());
        thread::sleep(SPAN);
        anyhow::Ok((received_bytes(&lab)? - before) as f64 / began.elapsed().as_secs_f64())
    };

    // With the second uplink down, the session and one migration are certain to be on the first.
    uplinks[1].set_uplink(false)?;
    echo.round_trip()?;
    lab.cli().run_line("vm migrate one --to h2 --detach")?;
    let alone = rate()?;
    uplinks[1].set_uplink(true)?;
    thread::sleep(RETURN);
    let (before, cut) = (uplinks[1].uplink_bytes()?, Instant::now());
    uplinks[0].set_uplink(false)?;
    let (console, migration) = thread::scope(|threads| {
        let console = threads.spawn(|| echo.round_trip());
        while uplinks[1].uplink_bytes()? < before + RESUMED_BYTES {
            ensure!(cut.elapsed() < RETURN, "the migration has not resumed");
            thread::sleep(STEP);
        }
        let migration = cut.elapsed();
        Ok((console.join().expect("the thread does not panic")?, migration))
    })?;
    uplinks[0].set_uplink(true)?;
    thread::sleep(RETURN);
    lab.cli().run_line("vm migrate two --to h2 --detach")?;
    let together = rate()?;

    for (name, gap) in [("console", console), ("migration", migration)] {
        let case = json!({ "name": format!("lost-uplink-{name}") });
        report.section("novacron", case).add_with_goal(
            "interruption_s",
            gap.as_secs_f64(),
            "s",
            3.0,
        );
    }
    let case = json!({ "name": "two-equal-uplinks" });
    report.section("novacron", case).add("goodput_ratio", together / alone, "x");
    drop(echo);
    lab.take_down()
}
