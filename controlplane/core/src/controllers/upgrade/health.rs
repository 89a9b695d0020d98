//! The health gate: what the leader has seen of each node, and the limits for a wave.

use std::time::Duration;

use novacron_protocol::cluster::upgrade::HealthSample;
use novacron_protocol::wire::upgrade::{NodeReport, UpdatePhase, UpdateStatus};

/// A node fails after this many failed checks in a row.
const FAILED_CHECKS_MAX: u32 = 3;
/// A wave fails if its error rate exceeds the baseline by this many percentage points.
const ERROR_MARGIN_PERCENT: u64 = 5;
/// Fewer errors than this never fail a wave, because a leader change can cause them.
const ERRORS_MIN: u64 = 5;
/// A wave fails if its median latency exceeds the baseline by both this factor and this margin.
const LATENCY_FACTOR: u32 = 3;
const LATENCY_MARGIN_US: u32 = 250_000;
/// Number of latencies kept per node. Later ones replace the oldest.
const LATENCIES_MAX: usize = 256;

/// The reports of one node during one phase. Times are on the leader's monotonic clock.
#[derive(Debug, Default)]
pub(super) struct NodeHistory {
    pub(super) latest: Option<NodeReport>,
    pub(super) contacted_at: Option<Duration>,
    /// When the node last reported that it was installing or removing a package.
    pub(super) busy_at: Option<Duration>,
    /// When the node first passed its check with the expected software.
    pub(super) healthy_since: Option<Duration>,
    /// The report at that time.
    first: Option<NodeReport>,
    checks: u64,
    failed_checks: u64,
    failed_in_a_row: u32,
    latencies_us: Vec<u32>,
    /// Set once the node has broken a limit.
    pub(super) failure: Option<String>,
}

impl NodeHistory {
    /// Adds a report. `is_expected` tells whether it comes from the software that is to be judged.
    pub(super) fn record(&mut self, now: Duration, report: NodeReport, is_expected: bool) {
        if is_expected && self.first.is_none() && report.check.is_ok() {
            (self.healthy_since, self.first) = (Some(now), Some(report.clone()));
        }
        if let Some(first) = &self.first {
            if first.process != report.process {
                self.failure.get_or_insert_with(|| "its daemon restarted unexpectedly".to_owned());
            }
            self.count(&report.check);
        }
        (self.contacted_at, self.latest) = (Some(now), Some(report));
        if matches!(
            self.phase(),
            Some(UpdatePhase::Downloading | UpdatePhase::Installing | UpdatePhase::RollingBack)
        ) {
            self.busy_at = Some(now);
        }
    }

    fn count(&mut self, check: &Result<u32, String>) {
        self.checks += 1;
        match check {
            Ok(latency_us) => {
                self.failed_in_a_row = 0;
                if self.latencies_us.len() == LATENCIES_MAX {
                    self.latencies_us.remove(0);
                }
                self.latencies_us.push(*latency_us);
            }
            Err(error) => {
                self.failed_checks += 1;
                self.failed_in_a_row += 1;
                if self.failed_in_a_row >= FAILED_CHECKS_MAX {
                    self.failure.get_or_insert_with(|| format!("its health check fails: {error}"));
                }
            }
        }
    }

    pub(super) fn update(&self) -> Option<&UpdateStatus> {
        self.latest.as_ref()?.update.as_ref().ok()
    }

    pub(super) fn phase(&self) -> Option<UpdatePhase> {
        self.update().map(|update| update.phase)
    }

    /// Whether the node has been healthy for `duration`, up to its latest report.
    pub(super) fn is_healthy_for(&self, duration: Duration) -> bool {
        let span = self.healthy_since.zip(self.contacted_at);
        self.failed_in_a_row == 0 && span.is_some_and(|(since, at)| at >= since + duration)
    }

    /// Explains why the node is not ready.
    pub(super) fn problem(&self) -> String {
        let Some(report) = &self.latest else { return "it does not respond".to_owned() };
        match (&report.update, &report.check) {
            (Err(error), _) => error.clone(),
            (Ok(update), _) if !update.reason.is_empty() => update.reason.clone(),
            (_, Err(error)) => format!("its health check fails: {error}"),
            _ => format!("it last reported version {}", report.version),
        }
    }
}

/// Sums the checks and API requests of `nodes` since each became healthy.
pub(super) fn sample<'a>(nodes: impl Iterator<Item = &'a NodeHistory>) -> HealthSample {
    let (mut sample, mut latencies) = (HealthSample::default(), Vec::new());
    for node in nodes {
        let Some((first, latest)) = node.first.as_ref().zip(node.latest.as_ref()) else { continue };
        let requests = latest.requests.saturating_sub(first.requests).saturating_add(node.checks);
        let errors = latest.errors.saturating_sub(first.errors).saturating_add(node.failed_checks);
        sample.requests = sample.requests.saturating_add(requests);
        sample.errors = sample.errors.saturating_add(errors);
        latencies.extend(&node.latencies_us);
    }
    latencies.sort_unstable();
    sample.latency_us = latencies.get(latencies.len() / 2).copied().unwrap_or_default();
    sample
}

/// Returns the reason why `wave` is too much worse than `baseline`, if it is.
pub(super) fn regression(baseline: HealthSample, wave: HealthSample) -> Option<String> {
    let percent = |it: HealthSample| it.errors.saturating_mul(100) / it.requests.max(1);
    let (before, after) = (percent(baseline), percent(wave));
    if wave.errors >= ERRORS_MIN && after > before.saturating_add(ERROR_MARGIN_PERCENT) {
        return Some(format!("the error rate rose from {before} % to {after} %"));
    }
    let (before, after) = (baseline.latency_us, wave.latency_us);
    let limit = before.saturating_mul(LATENCY_FACTOR).max(before.saturating_add(LATENCY_MARGIN_US));
    (after > limit)
        .then(|| format!("the latency rose from {} ms to {} ms", before / 1000, after / 1000))
}
