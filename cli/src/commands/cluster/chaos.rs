//! `novacron chaos`: runs failure drills and reports their results.

mod file;
mod probe;
mod runner;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Subcommand;
use novacron_api::cluster::DrillView;
use novacron_client::Client;
use novacron_protocol::cluster::drill::{DrillFault, DrillOutcome, DrillResult, StartDrill};
use novacron_protocol::{Millis, Name, ObjectId};
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};

use self::file::{DrillFile, Probe};
use self::runner::{DrillEnvironment, DrillReport};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::output::{self, age};
use crate::sanitize;

/// Longest reason that is recorded with a drill, in characters. The API allows 1,024 bytes.
const REASON_LEN_MAX: usize = 256;

#[derive(Debug, Subcommand)]
pub(crate) enum ChaosCommand {
    /// Run a drill: check its hypothesis, inject its fault, and wait for the recovery
    ///
    /// The drill is aborted and its fault ended if a probe fails for longer than its tolerance, or
    /// on Ctrl-C. The exit status is 0 only if the drill passes.
    Run {
        /// Read the drill from this YAML file
        file: PathBuf,
        /// Check the file and the blast radius, and inject no fault
        #[arg(long)]
        dry_run: bool,
    },
    /// List the running drill and past ones
    List,
    /// Abort the running drill and end its fault
    Abort,
}

pub(crate) fn run(invocation: &Invocation, command: ChaosCommand) -> CliResult {
    match command {
        ChaosCommand::Run { file, dry_run } => run_file(invocation, &file, dry_run),
        ChaosCommand::List => list(invocation),
        ChaosCommand::Abort => abort(invocation),
    }
}

fn run_file(invocation: &Invocation, path: &Path, dry_run: bool) -> CliResult {
    let file = DrillFile::load(path)?;
    let mut request = file.request();
    if let DrillFault::KillVm { project: project @ None, .. } = &mut request.fault {
        *project = invocation.project()?;
    }
    let client = invocation.client()?;
    let plan = client.post::<DrillView>("/drills?dry_run=true", &request)?;
    if dry_run {
        let text = format!("the drill would {}\n", describe(&plan.view));
        return invocation.output.print(&plan.value, text);
    }
    let mut cluster = LiveCluster {
        client,
        probes: invocation.new_client()?.with_stale_reads(false).with_retry_timeout(Duration::ZERO),
        request,
        epoch: Instant::now(),
        interrupted: watch_signals()?,
        drill: None,
    };
    let report = runner::run(&file, &mut cluster)?;
    invocation.output.print(&json!(report), render(invocation, &report))?;
    if report.outcome == DrillOutcome::Passed { Ok(()) } else { Err(CliError::silent()) }
}

/// Returns a flag that the first SIGINT or SIGTERM sets. A second one ends the process.
fn watch_signals() -> CliResult<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&flag))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&flag)))
            .map_err(|error| CliError::new(format!("cannot handle signals: {error}")))?;
    }
    Ok(flag)
}

/// Connects a drill to the API and the clock.
struct LiveCluster<'a> {
    client: &'a Client,
    /// A client without retries, which would hide outages.
    probes: Client,
    request: StartDrill,
    epoch: Instant,
    interrupted: Arc<AtomicBool>,
    drill: Option<ObjectId>,
}

impl DrillEnvironment for LiveCluster<'_> {
    fn now(&self) -> Millis {
        self.epoch.elapsed().into()
    }

    fn sleep(&mut self, time: Millis) {
        thread::sleep(time.into());
    }

    fn note(&self, text: &str) {
        output::note(&format!("[{:>5.1} s] {text}", self.epoch.elapsed().as_secs_f64()));
    }

    fn check(&mut self, probe: &Probe) -> Result<(), String> {
        probe::check(&self.probes, &probe.check).map_err(|error| error.to_string())
    }

    fn abort_request(&mut self) -> Option<String> {
        if self.interrupted.load(Ordering::Relaxed) {
            return Some("interrupted by a signal".to_owned());
        }
        let target = format!("/drills/{}?consistency=stale", self.drill?);
        Some(self.probes.get::<DrillView>(&target).ok()?.view.result?.reason)
    }

    fn start(&mut self) -> CliResult<DrillView> {
        let drill: DrillView = self.client.post("/drills", &self.request)?.view;
        self.drill = Some(drill.meta.id);
        self.note(&format!("fault injected: {}", describe(&drill)));
        Ok(drill)
    }

    fn finish(&mut self, drill: ObjectId, result: &DrillResult) -> CliResult<DrillView> {
        let reason = sanitize::one_line(&result.reason).chars().take(REASON_LEN_MAX).collect();
        let result = DrillResult { outcome: result.outcome, reason };
        match self.client.post(&format!("/drills/{drill}/finish"), &result) {
            Ok(finished) => Ok(finished.view),
            // Another user may have aborted the drill.
            Err(error) => {
                let current = self.probes.get::<DrillView>(&format!("/drills/{drill}")).ok();
                let ended = current.map(|it| it.view).filter(|it| it.result.is_some());
                ended.ok_or_else(|| error.into())
            }
        }
    }
}

fn describe(drill: &DrillView) -> String {
    let targets: Vec<&str> = drill.targets.iter().map(Name::as_str).collect();
    let (hosts, vms) = (drill.affected.hosts, drill.affected.vms);
    let summary = sanitize::one_line(&drill.summary);
    format!("{summary}, affecting {hosts} host(s) and {vms} VM(s); target: {}", targets.join(", "))
}

fn render(invocation: &Invocation, report: &DrillReport) -> String {
    let seconds = |time: Millis| format!("{:.1} s", Duration::from(time).as_secs_f64());
    let tone = if report.outcome == DrillOutcome::Passed { Tone::Good } else { Tone::Bad };
    let mut fields = Fields::default();
    fields
        .push("Drill", Cell::new(&report.experiment))
        .push("Fault", Cell::new(report.drill.as_ref().map_or("not injected".into(), describe)))
        .push("Outcome", Cell::toned(report.outcome, tone))
        .push("Reason", Cell::new(&report.reason))
        .push("Recovery", Cell::or_dash(report.recovery_ms.map(seconds)));
    let mut table = Table::new(&["PROBE", "CHECKS", "FAILED", "LONGEST FAILURE", "LAST FAILURE"]);
    for probe in &report.probes {
        table.row(vec![
            Cell::new(&probe.name),
            Cell::new(probe.checks),
            Cell::new(probe.failures),
            Cell::or_dash((probe.failures > 0).then(|| seconds(probe.longest_failure_ms))),
            Cell::or_dash(probe.last_failure.as_ref()),
        ]);
    }
    format!("{}\n{}", invocation.output.fields(&fields), invocation.output.table_or(&table, ""))
}

fn list(invocation: &Invocation) -> CliResult {
    let drills = invocation.client()?.list::<DrillView>("/drills")?;
    let mut table = Table::new(&["NAME", "FAULT", "STATE", "USER", "AGE", "REASON"]);
    for drill in &drills.view {
        table.row(vec![
            Cell::new(&drill.spec.experiment),
            Cell::new(&drill.summary),
            Cell::new(drill.state()),
            Cell::or_dash(drill.meta.owner.as_ref()),
            Cell::new(age::since(drill.meta.created_at, invocation.now)),
            Cell::or_dash(drill.result.as_ref().map(|result| &result.reason)),
        ]);
    }
    invocation.output.print(&drills.value, invocation.output.table_or(&table, "no drills"))
}

fn abort(invocation: &Invocation) -> CliResult {
    let client = invocation.client()?;
    let find = |target| -> CliResult<_> {
        Ok(client.list::<DrillView>(target)?.view.into_iter().find(|it| it.running))
    };
    // A stale read also works if the cluster has lost its quorum during the drill.
    let running = match find("/drills?consistency=stale")? {
        None => find("/drills")?,
        found => found,
    };
    let drill = running.ok_or_else(|| CliError::new("no drill is running"))?;
    let reason = "ended by `novacron chaos abort`".to_owned();
    let result = DrillResult { outcome: DrillOutcome::Aborted, reason };
    let ended = client.post::<DrillView>(&format!("/drills/{}/finish", drill.meta.id), &result)?;
    invocation.output.print(&ended.value, format!("drill {} aborted\n", drill.spec.experiment))
}
