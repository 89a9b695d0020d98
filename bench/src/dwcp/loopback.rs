//! Measures one encrypted session on loopback with MTU 1500. Reports its goodput and its CPU time
//! per gigabyte.
//!
//! Each transport keeps its default flow control windows. On loopback, larger windows add CPU cache
//! misses and no throughput.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use novacron_protocol::wire::TrafficClass;
use novacron_workload::clock::now_us;
use serde_json::{Value, json};

use super::TransportBench;
use super::exchange::WorkloadRun;
use super::node::Loopback;
use super::runs::{ComparisonCase, Measurement};
use super::system::{SenderPlan, System};

pub(super) fn run(bench: &mut TransportBench) -> Result<()> {
    let loopback = Loopback::create(&bench.new_dir("loopback")?)?;
    let streams: &[u8] = if bench.quick { &[1] } else { &[1, 4] };
    for &streams in streams {
        let systems = bench.systems();
        let case = json!({ "name": "loopback", "mtu_bytes": 1500, "streams": streams });
        measure(bench, &loopback, case, &systems, &plan(streams, None))?;
    }
    if bench.quick {
        return Ok(());
    }
    for class in TrafficClass::ALL.into_iter().filter(|class| *class != TrafficClass::Bulk) {
        let systems = bench.only_ours();
        let case = json!({
            "name": "loopback", "mtu_bytes": 1500, "streams": 1, "class": class.as_str(),
        });
        measure(bench, &loopback, case, &systems, &plan(1, Some(class)))?;
    }
    Ok(())
}

fn plan(streams: u8, class: Option<TrafficClass>) -> SenderPlan {
    SenderPlan { class, ..SenderPlan::bulk(streams, Duration::ZERO, WARM_UP + WINDOW + SLACK) }
}

fn measure(
    bench: &mut TransportBench,
    loopback: &Loopback,
    case: Value,
    systems: &[System],
    plan: &SenderPlan,
) -> Result<()> {
    let failed = &[("goodput", 0.0, "Mbit/s")];
    let cell = ComparisonCase { case, systems, rate_mbps: f64::INFINITY, failed };
    bench.measure(&cell, |bench, system, _| once(bench, loopback, system, plan))
}

fn once(
    bench: &TransportBench,
    loopback: &Loopback,
    system: System,
    plan: &SenderPlan,
) -> Result<Vec<Measurement>> {
    let mut exchange = WorkloadRun::start(bench, system, &loopback.nodes(), None)?;
    exchange.send(bench, plan)?;
    thread::sleep(WARM_UP);
    let (from_us, before) = (now_us(), exchange.cpu()?);
    thread::sleep(WINDOW);
    let (to_us, after) = (now_us(), exchange.cpu()?);
    let reported = exchange.finish(WARM_UP + WINDOW + SLACK)?;
    let used: f64 =
        after.iter().zip(&before).map(|(after, before)| after.seconds_since(*before)).sum();
    let mbps = reported.mbps(0, from_us, to_us);
    let gigabytes = mbps * (to_us - from_us) as f64 / 1e6 / 8e3;
    Ok(vec![
        ("goodput", mbps, "Mbit/s"),
        ("cpu", used / gigabytes.max(f64::MIN_POSITIVE), "CPU s/GB"),
    ])
}

const WARM_UP: Duration = Duration::from_secs(1);
const WINDOW: Duration = Duration::from_secs(3);
/// The bulk transfer continues for this long after the measurement ends, so that stopping the
/// transfer cannot affect the result.
const SLACK: Duration = Duration::from_millis(300);
