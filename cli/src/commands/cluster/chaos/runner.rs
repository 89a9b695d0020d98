//! The course of a drill: steady state, fault, recovery and result.

use novacron_api::cluster::DrillView;
use novacron_protocol::cluster::drill::{DrillOutcome, DrillResult};
use novacron_protocol::{Millis, Name, ObjectId};
use serde::Serialize;

use super::file::{DrillFile, Probe};
use crate::error::CliResult;

/// Pause between two rounds of probes.
const INTERVAL: Millis = Millis(500);

/// The cluster and the clock that a drill uses.
pub(super) trait DrillEnvironment {
    /// Returns the time on a monotonic clock.
    fn now(&self) -> Millis;
    fn sleep(&mut self, time: Millis);
    /// Reports progress to the user.
    fn note(&self, text: &str);
    /// Runs a probe's check. The error says why it failed.
    fn check(&mut self, probe: &Probe) -> Result<(), String>;
    /// Returns the reason if a user has asked to abort the drill.
    fn abort_request(&mut self) -> Option<String>;
    /// Injects the fault.
    fn start(&mut self) -> CliResult<DrillView>;
    /// Ends the fault and records `result`, unless the drill already has one.
    fn finish(&mut self, drill: ObjectId, result: &DrillResult) -> CliResult<DrillView>;
}

/// The report of `novacron chaos run`.
#[derive(Debug, Serialize)]
pub(super) struct DrillReport {
    pub(super) experiment: Name,
    pub(super) outcome: DrillOutcome,
    pub(super) reason: String,
    /// The drill as the API returns it; `None` if no fault was injected.
    pub(super) drill: Option<DrillView>,
    /// Time from the end of the fault until all probes passed.
    pub(super) recovery_ms: Option<Millis>,
    pub(super) probes: Vec<ProbeReport>,
}

/// The results of one probe over the whole drill.
#[derive(Debug, Default, Serialize)]
pub(super) struct ProbeReport {
    pub(super) name: String,
    pub(super) checks: u32,
    pub(super) failures: u32,
    /// The longest time from the start of a failed check to the end of a later one, with no passed
    /// check between them.
    pub(super) longest_failure_ms: Millis,
    pub(super) last_failure: Option<String>,
    #[serde(skip)]
    failing_since: Option<Millis>,
}

struct DrillRun<'a, E> {
    file: &'a DrillFile,
    environment: &'a mut E,
    probes: Vec<ProbeReport>,
}

/// Runs a drill to its end.
///
/// # Errors
/// If the control plane refuses to inject the fault.
pub(super) fn run(
    file: &DrillFile,
    environment: &mut impl DrillEnvironment,
) -> CliResult<DrillReport> {
    let report = |probe: &Probe| ProbeReport { name: probe.name.clone(), ..Default::default() };
    let mut run =
        DrillRun { file, environment, probes: file.hypothesis.iter().map(report).collect() };
    let unsteady = run.check_all(false);
    let unsteady = unsteady.map(|it| format!("the hypothesis is false before the fault: {it}"));
    if let Some(reason) = unsteady.or_else(|| run.environment.abort_request()) {
        return Ok(run.report(aborted(reason), None, None));
    }
    run.environment.note("the hypothesis holds");
    let mut drill = run.environment.start()?;
    let (mut result, recovery) = match run.watch_fault().and_then(|end| run.await_recovery(end)) {
        Ok(recovery) => {
            let reason = "the hypothesis held, and the cluster recovered".to_owned();
            (DrillResult { outcome: DrillOutcome::Passed, reason }, Some(recovery))
        }
        Err(result) => (result, None),
    };
    match run.environment.finish(drill.meta.id, &result) {
        Ok(finished) => drill = finished,
        Err(error) => {
            let text = format!("cannot end the drill: {error}; its fault expires by itself");
            result.reason = format!("{}; {text}", result.reason);
            if result.outcome == DrillOutcome::Passed {
                result.outcome = DrillOutcome::Failed;
            }
        }
    }
    // An abort by another user may have ended the fault early without this run noticing.
    if let Some(recorded) = drill.result.clone().filter(|it| it.outcome == DrillOutcome::Aborted)
        && result.outcome != DrillOutcome::Aborted
    {
        result = recorded;
    }
    Ok(run.report(result, Some(drill), recovery))
}

fn aborted(reason: String) -> DrillResult {
    DrillResult { outcome: DrillOutcome::Aborted, reason }
}

impl<E: DrillEnvironment> DrillRun<'_, E> {
    /// Checks the probes until the fault expires, and returns that time.
    fn watch_fault(&mut self) -> Result<Millis, DrillResult> {
        let ends = self.environment.now() + self.file.duration;
        while self.environment.now() < ends {
            if let Some(failure) = self.check_all(true) {
                return Err(aborted(format!(
                    "the hypothesis is false during the fault: {failure}"
                )));
            }
            self.pause()?;
        }
        self.environment.note("the fault has ended; waiting for the recovery");
        Ok(ends)
    }

    /// Waits until all probes pass in one round, and returns the time since `fault_ended`.
    fn await_recovery(&mut self, fault_ended: Millis) -> Result<Millis, DrillResult> {
        let mut cause = "the probes passed too late".to_owned();
        loop {
            let failure = self.check_all(false);
            let waited = self.environment.now().saturating_sub(fault_ended);
            match failure {
                Some(failure) => cause = failure,
                None if waited <= self.file.recovery => return Ok(waited),
                None => {}
            }
            if waited >= self.file.recovery {
                let reason = format!("no recovery within {}: {cause}", self.file.recovery);
                return Err(DrillResult { outcome: DrillOutcome::Failed, reason });
            }
            self.pause()?;
        }
    }

    fn pause(&mut self) -> Result<(), DrillResult> {
        self.environment.sleep(INTERVAL);
        self.environment.abort_request().map(aborted).map_or(Ok(()), Err)
    }

    /// Runs the probes and describes the first failure. During the fault, a failure counts only
    /// once it has lasted for the probe's tolerance, and then ends the round.
    fn check_all(&mut self, is_during_fault: bool) -> Option<String> {
        let mut first = None;
        for (probe, report) in self.file.hypothesis.iter().zip(&mut self.probes) {
            let (name, started) = (&probe.name, self.environment.now());
            let mut checked = self.environment.check(probe);
            let now = self.environment.now();
            if checked.is_ok() && now.saturating_sub(started) > probe.timeout {
                checked = Err(format!("no answer within {}", probe.timeout));
            }
            report.checks += 1;
            let Err(cause) = checked else {
                if report.failing_since.take().is_some() {
                    self.environment.note(&format!("probe `{name}` passes again"));
                }
                continue;
            };
            if report.failing_since.is_none() {
                self.environment.note(&format!("probe `{name}` fails: {cause}"));
            }
            let failing = now.saturating_sub(*report.failing_since.get_or_insert(started));
            report.failures += 1;
            report.longest_failure_ms = report.longest_failure_ms.max(failing);
            report.last_failure = Some(cause.clone());
            if !is_during_fault {
                first.get_or_insert(format!("probe `{name}` failed: {cause}"));
            } else if failing >= probe.tolerance {
                let tolerance = probe.tolerance;
                return Some(format!(
                    "probe `{name}` exceeded its tolerance of {tolerance}: {cause}"
                ));
            }
        }
        first
    }

    fn report(
        self,
        DrillResult { outcome, reason }: DrillResult,
        drill: Option<DrillView>,
        recovery_ms: Option<Millis>,
    ) -> DrillReport {
        let experiment = self.file.name.clone();
        DrillReport { experiment, outcome, reason, drill, recovery_ms, probes: self.probes }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use serde_json::json;

    use super::*;

    /// A cluster whose only probe fails during `outages`, in milliseconds from the start.
    #[derive(Default)]
    struct ScriptedCluster {
        now: Millis,
        outages: Vec<Range<u64>>,
        interrupted_at: Option<Millis>,
        finished_at: Option<Millis>,
    }

    fn file() -> DrillFile {
        let probe = json!({ "name": "api", "check": { "kind": "leader" }, "tolerance": "3s" });
        let file = json!({
            "name": "test", "hypothesis": [probe], "fault": { "kind": "stop-leader" },
            "duration": "10s", "recovery": "5s", "blast_radius": { "hosts": 0, "vms": 0 },
        });
        serde_json::from_value(file).unwrap()
    }

    impl DrillEnvironment for ScriptedCluster {
        fn now(&self) -> Millis {
            self.now
        }

        fn sleep(&mut self, time: Millis) {
            self.now += time;
        }

        fn note(&self, _: &str) {}

        fn check(&mut self, _: &Probe) -> Result<(), String> {
            let is_down = self.outages.iter().any(|outage| outage.contains(&self.now.0));
            if is_down { Err("no leader".to_owned()) } else { Ok(()) }
        }

        fn abort_request(&mut self) -> Option<String> {
            self.interrupted_at.filter(|at| self.now >= *at).map(|_| "interrupted".to_owned())
        }

        fn start(&mut self) -> CliResult<DrillView> {
            let drill = json!({
                "id": "00000001-0000-7000-8000-000000000000", "project": "default", "name": "a",
                "labels": {}, "created_at": "2026-11-21T08:37:00.000Z", "etag": 1,
                "spec": file().request(), "summary": "", "targets": [],
                "affected": { "hosts": 0, "vms": 0 }, "running": true,
            });
            Ok(serde_json::from_value(drill).unwrap())
        }

        fn finish(&mut self, _: ObjectId, result: &DrillResult) -> CliResult<DrillView> {
            self.finished_at = Some(self.now);
            Ok(DrillView { result: Some(result.clone()), ..self.start()? })
        }
    }

    /// Returns the report, and the time at which the drill was finished.
    fn run_with(outages: &[(u64, u64)]) -> (DrillReport, Option<Millis>) {
        let outages = outages.iter().map(|&(from, to)| from..to).collect();
        let mut cluster = ScriptedCluster { outages, ..ScriptedCluster::default() };
        (run(&file(), &mut cluster).unwrap(), cluster.finished_at)
    }

    #[test]
    fn separate_outages_within_the_tolerance_pass() {
        let (report, _) = run_with(&[(1_000, 3_500), (4_000, 6_500), (9_000, 12_000)]);
        assert_eq!(
            (report.outcome, report.recovery_ms),
            (DrillOutcome::Passed, Some(Millis(2_000)))
        );
    }

    #[test]
    fn no_fault_is_injected_without_a_steady_state() {
        let (report, finished_at) = run_with(&[(0, 1)]);
        assert_eq!(
            (report.outcome, report.drill, finished_at),
            (DrillOutcome::Aborted, None, None)
        );
        assert!(report.reason.ends_with("before the fault: probe `api` failed: no leader"));
    }

    #[test]
    fn outage_beyond_the_tolerance_ends_the_fault_at_once() {
        let (report, finished_at) = run_with(&[(1_000, 9_000)]);
        assert_eq!((report.outcome, finished_at), (DrillOutcome::Aborted, Some(Millis(4_000))));
        assert!(report.reason.ends_with("probe `api` exceeded its tolerance of 3s: no leader"));
    }

    #[test]
    fn missed_recovery_deadline_fails_the_drill() {
        let (report, finished_at) = run_with(&[(9_000, 15_500)]);
        assert_eq!((report.outcome, finished_at), (DrillOutcome::Failed, Some(Millis(15_000))));
        assert_eq!(report.reason, "no recovery within 5s: probe `api` failed: no leader");
    }

    #[test]
    fn interrupt_ends_the_fault() {
        let interrupted_at = Some(Millis(2_000));
        let mut cluster = ScriptedCluster { interrupted_at, ..ScriptedCluster::default() };
        let report = run(&file(), &mut cluster).unwrap();
        assert_eq!((report.outcome, cluster.finished_at), (DrillOutcome::Aborted, interrupted_at));
    }
}
