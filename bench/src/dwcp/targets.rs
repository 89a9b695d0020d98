//! Checks benchmark results against the performance targets of NovaCron's transport. A target can
//! apply to several emulated links, and is judged by the link with the worst result.

use std::fmt::Write as _;

use serde_json::{Map, Value};

use super::record::{ResultRecord, label};
use super::system::System;
use crate::harness::report::number;

/// A performance target, together with the worst benchmark result to which it applies.
#[derive(Debug, Clone, PartialEq)]
struct TargetCheck {
    description: &'static str,
    measured: f64,
    bound: Bound,
    unit: &'static str,
    cell: String,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Bound {
    /// Returns the distance between `measured` and this performance target. It is positive if
    /// `measured` is better than the target, and negative if it is worse.
    fn slack(self, measured: f64) -> f64 {
        match self {
            Self::AtLeast(bound) => measured - bound,
            Self::AtMost(bound) => bound - measured,
        }
    }
}

/// Renders a Markdown table of the performance targets for which NovaCron has been measured.
pub(super) fn table(records: &[ResultRecord]) -> String {
    let mut table =
        "| metric | worst case | measured | target | |\n|---|---|--:|--:|---|".to_owned();
    for check in all(&Cells { records }) {
        let (sign, bound) = match check.bound {
            Bound::AtLeast(bound) => (">=", bound),
            Bound::AtMost(bound) => ("<=", bound),
        };
        let met = if check.bound.slack(check.measured) >= 0.0 { "met" } else { "**missed**" };
        let TargetCheck { description, cell, measured, unit, .. } = &check;
        let (measured, bound) = (number(*measured), number(bound));
        let _ = write!(
            table,
            "\n| {description} | {cell} | {measured} {unit} | {sign} {bound} {unit} | {met} |"
        );
    }
    table
}

fn all(cells: &Cells<'_>) -> Vec<TargetCheck> {
    use Bound::{AtLeast, AtMost};
    let rtt = |case: &Map<String, Value>| get(case, "rtt_ms");
    let lossless = |case: &Map<String, Value>| get(case, "loss_percent") == 0.0;
    let queue_bound = |case: &Map<String, Value>| {
        AtMost(1.25 * rtt(case) + if rtt(case) < 20.0 { 5.0 } else { 0.0 })
    };
    let checks = [
        cells.worst("share of the link, loss up to 1 %", "%", "goodput", "share", |case| {
            (get(case, "loss_percent") <= 1.0).then_some(AtLeast(95.0))
        }),
        cells.worst("share of the link, loss 5 %", "%", "goodput", "share", |case| {
            (get(case, "loss_percent") > 1.0).then_some(AtLeast(90.0))
        }),
        cells.worst_ratio("goodput / best baseline", "goodput", "goodput", &PEERS, |_| {
            Some(AtLeast(0.97))
        }),
        cells.worst_ratio("goodput / TCP CUBIC", "goodput", "goodput", &["tcp-cubic"], |case| {
            let is_it = rtt(case) == 150.0 && get(case, "loss_percent") == 1.0;
            (is_it && get(case, "rate_mbps") == 100.0).then_some(AtLeast(20.0))
        }),
        cells.worst(
            "command latency added by bulk traffic, p99",
            "ms",
            "command",
            "added_one_way_p99",
            |case| lossless(case).then_some(AtMost(10.0)),
        ),
        cells.worst("command round trip, p99", "ms", "command", "round_trip_p99", |case| {
            (get(case, "loss_percent") == 1.0).then(|| AtMost(2.5 * rtt(case) + 10.0))
        }),
        cells.worst_of_itself(
            "bulk goodput with / without commands",
            "command",
            "bulk_beside",
            "bulk_alone",
            0.95,
        ),
        cells.worst("RTT during bulk transfer, p95", "ms", "queueing", "rtt_p95", |case| {
            Some(queue_bound(case))
        }),
        cells.worst("link utilization with large queues", "%", "queueing", "share", |_| {
            Some(AtLeast(95.0))
        }),
        cells.worst("Jain's index beside TCP CUBIC", "", "fairness", "jain", |case| {
            case.contains_key("against").then_some(AtLeast(0.85))
        }),
        cells.worst("Jain's index among NovaCron flows", "", "fairness", "jain", |case| {
            case.contains_key("flows").then_some(AtLeast(0.95))
        }),
        cells.worst(
            "time for a new flow to reach its fair share",
            "s",
            "late joiner",
            "time_to_share",
            |case| Some(AtMost(rtt(case) / 100.0)),
        ),
        cells.worst("share after TCP CUBIC", "%", "after cubic", "share", |_| Some(AtLeast(35.0))),
        cells.worst("share after TCP CUBIC", "%", "after cubic", "share", |_| Some(AtMost(65.0))),
        cells.worst("utilization in both directions", "%", "both directions", "share", |_| {
            Some(AtLeast(85.0))
        }),
        cells.worst_ratio(
            "utilization on traces / best baseline",
            "trace",
            "share",
            &PEERS,
            |_| Some(AtLeast(0.98)),
        ),
        cells.worst_latency_on_traces(),
        cells.worst("link utilization on bandwidth traces", "%", "trace", "share", |_| {
            Some(AtLeast(90.0))
        }),
        cells.worst_ratio("loopback goodput / quinn", "loopback", "goodput", &QUINN, |case| {
            (!case.contains_key("class")).then_some(AtLeast(1.5))
        }),
        cells.worst_ratio("loopback CPU per GB / quinn", "loopback", "cpu", &QUINN, |case| {
            (!case.contains_key("class")).then_some(AtMost(1.0))
        }),
    ];
    checks.into_iter().flatten().collect()
}

struct Cells<'a> {
    records: &'a [ResultRecord],
}

impl Cells<'_> {
    fn ours<'b>(
        &'b self,
        case: &'b str,
        metric: &'b str,
    ) -> impl Iterator<Item = &'b ResultRecord> {
        self.of(System::Novacron.as_str(), case, metric)
    }

    fn of<'b>(
        &'b self,
        system: &'b str,
        case: &'b str,
        metric: &'b str,
    ) -> impl Iterator<Item = &'b ResultRecord> {
        self.records.iter().filter(move |record| record.system == system && record.is(case, metric))
    }

    /// Compares each of NovaCron's results for `metric` with its performance target, and returns
    /// the worst comparison. `bound` maps a result's link parameters to the target, or to `None` to
    /// skip that result.
    fn worst(
        &self,
        description: &'static str,
        unit: &'static str,
        case: &str,
        metric: &str,
        bound: impl Fn(&Map<String, Value>) -> Option<Bound>,
    ) -> Option<TargetCheck> {
        let checks = self.ours(case, metric).filter_map(|record| {
            let cell = label(&record.case);
            Some(TargetCheck {
                description,
                measured: record.value,
                bound: bound(&record.case)?,
                unit,
                cell,
            })
        });
        worst_of(checks)
    }

    /// Compares NovaCron with the other transports in `peers`. For each emulated link, divides
    /// NovaCron's value of `metric` by the best value among those transports. Returns the ratio
    /// that does worst against its performance target.
    fn worst_ratio(
        &self,
        description: &'static str,
        case: &str,
        metric: &str,
        peers: &[&str],
        bound: impl Fn(&Map<String, Value>) -> Option<Bound>,
    ) -> Option<TargetCheck> {
        let checks = self.ours(case, metric).filter_map(|record| {
            let (bound, cell) = (bound(&record.case)?, label(&record.case));
            let theirs = peers.iter().filter_map(|peer| {
                let mut found = self.of(peer, case, metric);
                found.find(|other| label(&other.case) == cell).map(|other| other.value)
            });
            let best = match bound {
                Bound::AtLeast(_) => theirs.max_by(f64::total_cmp)?,
                Bound::AtMost(_) => theirs.min_by(f64::total_cmp)?,
            };
            let measured = record.value / best.max(f64::MIN_POSITIVE);
            Some(TargetCheck { description, measured, bound, unit: "x", cell })
        });
        worst_of(checks)
    }

    /// Compares the command latency on each trace with that of the transport with the highest goodput there.
    fn worst_latency_on_traces(&self) -> Option<TargetCheck> {
        worst_of(self.ours("trace", "one_way_p99").filter_map(|record| {
            let cell = label(&record.case);
            let value = |peer, metric| {
                self.of(peer, "trace", metric).find(|it| label(&it.case) == cell).map(|it| it.value)
            };
            let peers = PEERS
                .iter()
                .filter_map(|peer| value(peer, "share").zip(value(peer, "one_way_p99")));
            let measured = record.value / peers.max_by(|a, b| a.0.total_cmp(&b.0))?.1;
            let description = "command p99 on traces / that of the fastest baseline";
            Some(TargetCheck { description, measured, bound: Bound::AtMost(0.5), unit: "x", cell })
        }))
    }

    /// Computes the ratio of two NovaCron metrics, `metric / of`, for each benchmark case. Returns
    /// the lowest ratio.
    fn worst_of_itself(
        &self,
        description: &'static str,
        case: &str,
        metric: &str,
        of: &str,
        bound: f64,
    ) -> Option<TargetCheck> {
        let checks = self.ours(case, metric).filter_map(|record| {
            let cell = label(&record.case);
            let whole = self.ours(case, of).find(|other| label(&other.case) == cell)?;
            let measured = record.value / whole.value.max(f64::MIN_POSITIVE);
            Some(TargetCheck {
                description,
                measured,
                bound: Bound::AtLeast(bound),
                unit: "x",
                cell,
            })
        });
        worst_of(checks)
    }
}

/// Returns the benchmark result that misses its performance target by the most, or else meets it
/// most narrowly. Margins are compared as fractions of the target, because the targets differ.
fn worst_of(checks: impl Iterator<Item = TargetCheck>) -> Option<TargetCheck> {
    let left = |check: &TargetCheck| match check.bound {
        Bound::AtLeast(bound) | Bound::AtMost(bound) => check.bound.slack(check.measured) / bound,
    };
    checks.min_by(|one, other| left(one).total_cmp(&left(other)))
}

fn get(case: &Map<String, Value>, key: &str) -> f64 {
    case.get(key).and_then(Value::as_f64).unwrap_or_default()
}

const PEERS: [&str; 8] = [
    "tcp-cubic",
    "tcp-bbr",
    "grpc-cubic",
    "grpc-bbr",
    "quinn-cubic",
    "quinn-bbr",
    "s2n-cubic",
    "s2n-bbr",
];
const QUINN: [&str; 2] = ["quinn-cubic", "quinn-bbr"];

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn record(system: &str, rtt_ms: u64, metric: &str, value: f64) -> ResultRecord {
        let line = json!({
            "case": { "name": "goodput", "rate_mbps": 100.0, "rtt_ms": rtt_ms, "loss_percent": 1.0 },
            "system": system, "metric": metric, "value": value, "unit": "x",
        });
        serde_json::from_value(line).unwrap()
    }

    #[test]
    fn the_worst_cell_decides_and_is_named() {
        let records = [
            record("novacron", 50, "share", 97.0),
            record("novacron", 150, "share", 94.0),
            record("tcp-bbr", 150, "share", 10.0),
        ];
        let table = table(&records);
        let row = "| share of the link, loss up to 1 % | 100 Mbit/s, 150 ms, loss 1 % | 94 % | >= 95 % | **missed** |";
        assert!(table.contains(row), "{table}");
        assert_eq!(table.lines().count(), 3, "{table}");
    }

    #[test]
    fn ratios_are_to_the_best_peer_of_the_same_cell() {
        let records = [
            record("novacron", 150, "goodput", 90.0),
            record("tcp-bbr", 150, "goodput", 45.0),
            record("tcp-cubic", 150, "goodput", 3.0),
            record("quinn-bbr", 50, "goodput", 1000.0),
        ];
        let found = all(&Cells { records: &records });
        let ratios: Vec<f64> = found.iter().map(|check| check.measured).collect();
        assert_eq!(ratios, [2.0, 30.0]);
    }
}
