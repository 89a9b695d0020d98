//! Measures bandwidth fairness between flows that share a bottleneck.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};

use super::TransportBench;
use super::bulk::{SLACK, micros};
use super::exchange::{EventLog, WorkloadRun};
use super::link::{Network, NetworkPath};
use super::node::NodePair;
use super::runs::{ComparisonCase, Measurement};
use super::system::{SenderPlan, System};

const PATH: NetworkPath =
    NetworkPath { rate_mbps: 100.0, rtt_ms: 40, loss_percent: 0.0, buffer_bdp: 1.0 };
const LATE_PATH: NetworkPath = NetworkPath { rtt_ms: 100, ..PATH };

pub(super) fn run(bench: &mut TransportBench) -> Result<()> {
    if !bench.select(vec![PATH]).is_empty() {
        shares(bench)?;
    }
    if !bench.select(vec![LATE_PATH]).is_empty() {
        measure(bench, LATE_PATH.case("late joiner"), late_joiner)?;
    }
    Ok(())
}

pub(super) fn duplex(bench: &mut TransportBench) -> Result<()> {
    match bench.select(vec![PATH]).is_empty() {
        true => Ok(()),
        false => measure(bench, PATH.case("both directions"), both_directions),
    }
}

fn shares(bench: &mut TransportBench) -> Result<()> {
    let case = with(PATH.case("fairness"), "against", json!("one tcp-cubic"));
    measure(bench, case, against_cubic)?;
    measure(bench, PATH.case("after cubic"), after_cubic)?;
    let flow_counts: &[u8] = if bench.quick { &[2] } else { &[2, 8] };
    for &flows in flow_counts {
        let case = with(PATH.case("fairness"), "flows", json!(flows));
        measure(bench, case, |bench, system, seed| among_themselves(bench, system, flows, seed))?;
    }
    Ok(())
}

fn with(mut case: Value, key: &str, value: Value) -> Value {
    case[key] = value;
    case
}

fn measure(
    bench: &mut TransportBench,
    case: Value,
    once: impl Fn(&TransportBench, System, u64) -> Result<Vec<Measurement>> + Sync,
) -> Result<()> {
    let mut systems = bench.systems();
    if bench.quick {
        systems.retain(|system| QUICK.contains(system));
    }
    bench.measure(
        &ComparisonCase { case, systems: &systems, rate_mbps: PATH.rate_mbps, failed: &[] },
        once,
    )
}

/// Starts one flow of `system` and one kernel TCP CUBIC flow at the same time.
fn against_cubic(bench: &TransportBench, system: System, seed: u64) -> Result<Vec<Measurement>> {
    let length = if bench.quick { Duration::from_secs(15) } else { Duration::from_secs(60) };
    let network = Network::create(PATH.config(), seed)?;
    let windows = Some(PATH.window_bytes());
    let mut cubic = WorkloadRun::start(bench, System::TcpCubic, network.nodes(), windows)?;
    let mut other = WorkloadRun::start(bench, system, network.nodes(), windows)?;
    let plan = SenderPlan::bulk(1, Duration::ZERO, length + SLACK);
    cubic.send(bench, &plan)?;
    let began_us = other.send(bench, &plan)?;
    let (cubic, other) = (cubic.finish(length + SLACK)?, other.finish(length + SLACK)?);
    let (from_us, to_us) = (began_us, began_us + micros(length));
    let (theirs, own) = (cubic.mbps(0, from_us, to_us), other.mbps(0, from_us, to_us));
    Ok(vec![
        ("jain", jain(&[own, theirs]), ""),
        ("goodput", own, "Mbit/s"),
        ("tcp_cubic_goodput", theirs, "Mbit/s"),
    ])
}

/// Starts a flow 5 s after a kernel TCP CUBIC flow, and measures its share of the link from 10 to
/// 20 s after its start.
fn after_cubic(bench: &TransportBench, system: System, seed: u64) -> Result<Vec<Measurement>> {
    let (head_start, length) = (Duration::from_secs(5), Duration::from_secs(20));
    let network = Network::create(PATH.config(), seed)?;
    let windows = Some(PATH.window_bytes());
    let mut cubic = WorkloadRun::start(bench, System::TcpCubic, network.nodes(), windows)?;
    let mut late = WorkloadRun::start(bench, system, network.nodes(), windows)?;
    cubic.send(bench, &SenderPlan::bulk(1, Duration::ZERO, head_start + length + SLACK * 4))?;
    thread::sleep(head_start);
    let began_us = late.send(bench, &SenderPlan::bulk(1, Duration::ZERO, length + SLACK))?;
    let [own, theirs] = [late.finish(length + SLACK)?, cubic.finish(length)?]
        .map(|log| log.mbps(0, began_us + micros(length / 2), began_us + micros(length)));
    Ok(vec![("share", PATH.share(own) * 100.0, "%"), ("tcp_cubic_goodput", theirs, "Mbit/s")])
}

/// Runs one connection in each direction, like a backup beside a restore, and measures the link
/// utilization of the slower one.
fn both_directions(bench: &TransportBench, system: System, seed: u64) -> Result<Vec<Measurement>> {
    let length = PATH.warm_up() + Duration::from_secs(if bench.quick { 6 } else { 20 });
    let network = Network::create(PATH.config(), seed)?;
    let windows = Some(PATH.window_bytes());
    let NodePair { sender, server } = network.nodes().clone();
    let opposite = NodePair { sender: server, server: sender };
    let mut forward = WorkloadRun::start(bench, system, network.nodes(), windows)?;
    let mut reverse = WorkloadRun::start(bench, system, &opposite, windows)?;
    let plan = SenderPlan::bulk(1, Duration::ZERO, length + SLACK * 2);
    forward.send(bench, &plan)?;
    let began_us = reverse.send(bench, &plan)?;
    let [forward, reverse] = [forward.finish(length + SLACK)?, reverse.finish(length + SLACK)?]
        .map(|log| log.mbps(0, began_us + micros(PATH.warm_up()), began_us + micros(length)));
    Ok(vec![
        ("share", PATH.share(forward.min(reverse)) * 100.0, "%"),
        ("forward_goodput", forward, "Mbit/s"),
        ("reverse_goodput", reverse, "Mbit/s"),
    ])
}

/// Measures fairness among `flows` flows of the same transport, started 500 ms apart. Only the
/// second half of the run counts.
fn among_themselves(
    bench: &TransportBench,
    system: System,
    flows: u8,
    seed: u64,
) -> Result<Vec<Measurement>> {
    let length = if bench.quick { Duration::from_secs(12) } else { Duration::from_secs(40) };
    let network = Network::create(PATH.config(), seed)?;
    let windows = Some(PATH.window_bytes());
    let mut exchange = WorkloadRun::start(bench, system, network.nodes(), windows)?;
    let mut began_us = 0;
    for flow in 0..flows {
        let left = length.saturating_sub(STAGGER * u32::from(flow)) + SLACK;
        began_us = exchange
            .send(bench, &SenderPlan { flow, ..SenderPlan::bulk(1, Duration::ZERO, left) })?;
        thread::sleep(STAGGER);
    }
    let reported = exchange.finish(length + SLACK)?;
    let to_us = began_us + micros(length.saturating_sub(STAGGER * u32::from(flows)));
    let from_us = to_us.saturating_sub(micros(length / 2));
    let shares: Vec<f64> = (0..flows).map(|flow| reported.mbps(flow, from_us, to_us)).collect();
    Ok(vec![("jain", jain(&shares), ""), ("goodput", shares.iter().sum(), "Mbit/s")])
}

/// Measures how long a new flow takes to reach its fair share against an established flow.
fn late_joiner(bench: &TransportBench, system: System, seed: u64) -> Result<Vec<Measurement>> {
    let network = Network::create(LATE_PATH.config(), seed)?;
    let windows = Some(LATE_PATH.window_bytes());
    let mut exchange = WorkloadRun::start(bench, system, network.nodes(), windows)?;
    let head_start = LATE_PATH.warm_up() + Duration::from_secs(4);
    let first = SenderPlan::bulk(1, Duration::ZERO, head_start + LATE_FOR + SLACK);
    exchange.send(bench, &first)?;
    thread::sleep(head_start);
    let joined_us = exchange
        .send(bench, &SenderPlan { flow: 1, ..SenderPlan::bulk(1, Duration::ZERO, LATE_FOR) })?;
    let reported = exchange.finish(LATE_FOR + SLACK)?;
    let after = time_to_share(&reported, joined_us);
    let end_us = joined_us + micros(LATE_FOR);
    let tail_us = end_us.saturating_sub(micros(LATE_FOR / 2));
    let shares = [0, 1].map(|flow| reported.mbps(flow, tail_us, end_us));
    Ok(vec![
        ("time_to_share", after.unwrap_or(LATE_FOR).as_secs_f64(), "s"),
        ("jain", jain(&shares), ""),
    ])
}

/// Returns how long a second flow, started at `joined_us`, takes to reach 80 % of its fair share.
/// The fair share is half of the two flows' combined throughput. Throughput is averaged over 300
/// ms.
fn time_to_share(reported: &EventLog, joined_us: u64) -> Option<Duration> {
    let (first, late) = (reported.arrivals(0), reported.arrivals(1));
    let since = late.iter().filter(|(at, _)| *at >= joined_us).map(|(at, _)| *at);
    let sum = |arrivals: &[(u64, u64)], until: u64| -> u64 {
        let span = until.saturating_sub(SHARE_OVER_US)..until;
        arrivals.iter().filter(|(at, _)| span.contains(&(at - 1))).map(|(_, bytes)| *bytes).sum()
    };
    let has_share = |at: &u64| {
        let (own, other) = (sum(&late, *at), sum(&first, *at));
        own as f64 >= SHARE * (own + other) as f64 / 2.0 && own > 0
    };
    let reached = since.into_iter().find(has_share)?;
    Some(Duration::from_micros(reached - joined_us))
}

/// Jain's fairness index: 1 for equal shares, 1/n if one flow takes all bandwidth.
fn jain(shares: &[f64]) -> f64 {
    let (sum, squares) = (shares.iter().sum::<f64>(), shares.iter().map(|x| x * x).sum::<f64>());
    if squares > 0.0 { sum * sum / (shares.len() as f64 * squares) } else { 0.0 }
}

/// The transports whose bandwidth fairness is measured with `--quick`. They were chosen because
/// they can saturate the emulated link.
const QUICK: [System; 3] = [System::Novacron, System::TcpBbr, System::QuinnBbr];
const STAGGER: Duration = Duration::from_millis(500);
const LATE_FOR: Duration = Duration::from_secs(10);
const SHARE: f64 = 0.8;
const SHARE_OVER_US: u64 = 300_000;

#[cfg(test)]
mod tests {
    use novacron_workload::Event;

    use super::*;

    #[test]
    fn jains_index_is_one_for_equal_shares_and_falls_to_one_over_n() {
        assert!((jain(&[5.0, 5.0]) - 1.0).abs() < 1e-9);
        assert!((jain(&[5.0, 0.0]) - 0.5).abs() < 1e-9);
        assert!((jain(&[1.0, 3.0]) - 0.8).abs() < 1e-9);
    }

    #[test]
    fn a_joiner_has_its_share_when_three_intervals_say_so() {
        let mut events = Vec::new();
        for tenth in 1..=20_u64 {
            let late = if tenth > 10 { 50 } else { 0 };
            let of = |flow, bytes| Event::Bytes { at_us: tenth * 100_000, flow, bytes };
            events.extend([of(0, 100 - late), of(1, late)]);
        }
        let reported = EventLog { events };
        assert_eq!(time_to_share(&reported, 500_000), Some(Duration::from_millis(800)));
        assert_eq!(time_to_share(&reported, 3_000_000), None);
    }
}
