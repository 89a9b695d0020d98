//! Simulates a day of transfers on a recorded link, and counts the deadlines that each policy misses.
//!
//! The link is shared equally among the transfers that are not limited. A policy sees the rates of the
//! previous second, as the leader does.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use novacron_protocol::{Bitrate, ByteCount};
use novacron_transport_core::pba::{PendingTransfer, TransferQueue};
use serde_json::json;

use crate::harness::report::Report;
use crate::predict::trace;

const DAY_S: usize = 86_400;
const HOUR_S: usize = 3_600;
/// The part of the link's capacity that the day's transfers need.
const LOAD: f64 = 0.8;

#[derive(Debug, Clone, Copy)]
struct SimulatedTransfer {
    id: usize,
    start_s: usize,
    due_s: usize,
    bytes: f64,
    /// Bytes in the previous second.
    moved: f64,
    /// The VM whose replica this is.
    replica_of: Option<usize>,
}

#[derive(Debug, Clone, Copy)]
enum SharingPolicy {
    Equal,
    /// The earliest deadline always gets the link.
    WithoutPrediction,
    Planned,
}

pub(super) fn run(report: &mut Report, traces: &Path) -> Result<()> {
    for trace in trace::read(traces)? {
        let recorded = trace.test_runs().iter().flatten().map(|mbps| mbps * 125_000.0);
        let link = Vec::from_iter(recorded.cycle().take(DAY_S));
        let day = workload(link.iter().sum::<f64>() * LOAD);
        let case = json!({ "name": format!("day-{}", trace.name), "transfers": day.len() });
        let equal = missed(&link, &day, SharingPolicy::Equal);
        report.section("equal-sharing", case.clone()).add("missed_deadlines", equal, "count");
        let blind = missed(&link, &day, SharingPolicy::WithoutPrediction);
        report.section("without-prediction", case.clone()).add("missed_deadlines", blind, "count");
        let planned = missed(&link, &day, SharingPolicy::Planned);
        report.section("novacron", case).add_with_goal(
            "missed_deadlines",
            planned,
            "count",
            equal / 4.0,
        );
    }
    Ok(())
}

/// Divides `total` bytes: 40 % for four replicas with an interval of 15 minutes, 45 % for six VMs that are
/// backed up every six hours, and 15 % for an image that has the hours from 12 to 22.
fn workload(total: f64) -> Vec<SimulatedTransfer> {
    let mut day = Vec::new();
    let mut add = |start_s, span_s: usize, bytes, replica_of| {
        day.push(SimulatedTransfer {
            id: day.len(),
            start_s,
            due_s: start_s + span_s,
            bytes,
            moved: 0.0,
            replica_of,
        });
    };
    for (round, vm) in (0..96).flat_map(|round| (0..4).map(move |vm| (round, vm))) {
        add(round * 900, 900, total * 0.4 / 96.0 * (vm + 1) as f64 / 10.0, Some(vm));
    }
    for (round, vm) in (0..4).flat_map(|round| (1..=6).map(move |vm| (round, vm))) {
        add(round * 6 * HOUR_S, 6 * HOUR_S, total * 0.45 / 4.0 * f64::from(vm) / 21.0, None);
    }
    add(12 * HOUR_S, 10 * HOUR_S, total * 0.15, None);
    day
}

/// `link` has the bytes of each second.
fn missed(link: &[f64], day: &[SimulatedTransfer], policy: SharingPolicy) -> f64 {
    let (mut queue, mut active, mut in_time) =
        (TransferQueue::default(), Vec::<SimulatedTransfer>::new(), 0);
    for (now, &capacity) in link.iter().enumerate() {
        for mut new in day.iter().copied().filter(|it| now.is_multiple_of(900) && it.start_s == now)
        {
            // An unfinished update of a replica becomes part of the next one.
            if let Some(at) = active
                .iter()
                .position(|it| it.replica_of.is_some() && it.replica_of == new.replica_of)
            {
                new.bytes += active.remove(at).bytes;
            }
            active.push(new);
        }
        let limits: Vec<f64> = match policy {
            SharingPolicy::Equal => vec![f64::INFINITY; active.len()],
            SharingPolicy::WithoutPrediction => {
                let first = active.iter().min_by_key(|it| it.due_s).map(|it| it.id);
                active
                    .iter()
                    .map(|it| if Some(it.id) == first { f64::INFINITY } else { 0.0 })
                    .collect()
            }
            SharingPolicy::Planned => {
                let pending = Vec::from_iter(active.iter().map(|it| PendingTransfer {
                    key: it.id,
                    remaining: Some(ByteCount(it.bytes as u64)),
                    due_in: Some(Duration::from_secs(it.due_s.saturating_sub(now) as u64)),
                    rate: Bitrate((it.moved * 8.0) as u64),
                    is_exempt: false,
                }));
                let plans = queue.plan(Duration::from_secs(now as u64), &pending, |_| None);
                plans
                    .iter()
                    .map(|it| it.rate_max.map_or(f64::INFINITY, |rate| rate.0 as f64 / 8.0))
                    .collect()
            }
        };
        share(capacity, &mut active, &limits);
        in_time += active.iter().filter(|it| it.bytes <= 0.0 && now < it.due_s).count();
        active.retain(|it| it.bytes > 0.0);
    }
    (day.len() - in_time) as f64
}

/// Divides `capacity` by max-min fairness.
fn share(mut capacity: f64, active: &mut [SimulatedTransfer], limits: &[f64]) {
    let mut wanted =
        Vec::from_iter(active.iter_mut().zip(limits).map(|(it, limit)| (limit.min(it.bytes), it)));
    wanted.sort_by(|a, b| a.0.total_cmp(&b.0));
    let count = wanted.len();
    for (done, (wanted, transfer)) in wanted.into_iter().enumerate() {
        transfer.moved = wanted.min(capacity / (count - done) as f64);
        transfer.bytes -= transfer.moved;
        capacity -= transfer.moved;
    }
}
