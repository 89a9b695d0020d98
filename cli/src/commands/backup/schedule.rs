//! `novacron schedule`: manages schedules and shows their runs.

use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use novacron_api::schedule::{NextRuns, RunList, RunView, ScheduleView};
use novacron_client::{ApiRequest, Client, JsonResponse, encode};
use novacron_protocol::limits::SCHEDULE_RUNS_RETAINED;
use novacron_protocol::schedule::{RunState, RunTotals};
use novacron_protocol::{Labels, Millis, Name};
use serde_json::{Value, json};

use crate::commands::resource;
use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output::progress::Progress;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::{output, resolve, sanitize};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for runs that have not appeared, such as those on unreachable hosts.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const ACTIONS: [&str; 12] = [
    "backup",
    "snapshot",
    "start",
    "stop",
    "restart",
    "command",
    "boot-test",
    "webhook",
    "prune",
    "verify",
    "sync",
    "control-plane-backup",
];

#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// List schedules
    List(resource::ProjectScope),
    /// Show a schedule, its next runs and its success rate
    Show(ScheduleArg),
    /// Create a schedule
    #[command(after_help = "Examples:
  novacron schedule create nightly backup --cron '0 2 * * *' --time-zone Europe/Berlin --all
  novacron schedule create hourly snapshot --cron @hourly --keep 24 --selector tier=db
  novacron schedule create trim command --cron @weekly --all -- fstrim --all")]
    #[command(mut_arg("cron", |arg| arg.required(true)))]
    Create {
        /// Name for the schedule
        name: Name,
        /// The action to perform
        #[arg(value_parser = ACTIONS)]
        action: String,
        #[command(flatten)]
        options: Box<ScheduleOptions>,
    },
    /// Change a schedule; it then runs with your permissions
    Edit {
        /// Name or ID of the schedule
        schedule: String,
        #[command(flatten)]
        options: Box<ScheduleOptions>,
    },
    /// Run a schedule now, and wait for the results
    Run {
        /// Name or ID of the schedule
        schedule: String,
        /// Return without waiting
        #[arg(long)]
        detach: bool,
    },
    /// Stop starting runs until the schedule is resumed
    Pause(ScheduleArg),
    /// Resume a paused schedule from its next time
    Resume(ScheduleArg),
    /// List the latest runs of a schedule
    History {
        /// Name or ID of the schedule
        schedule: String,
        /// Print all retained output instead of its last line
        #[arg(long)]
        full: bool,
    },
    /// Explain a cron expression and list its next times
    Preview {
        /// Cron expression, such as '0 2 * * MON-FRI'
        cron: String,
        /// Interpret the expression in this IANA time zone
        #[arg(long, value_name = "ZONE", default_value = "UTC")]
        time_zone: String,
    },
    /// Delete a schedule and its history; its backups and snapshots remain
    Delete(ScheduleArg),
}

#[derive(Debug, Args)]
pub(crate) struct ScheduleArg {
    /// Name or ID of the schedule
    schedule: String,
}

#[derive(Debug, Args)]
pub(crate) struct ScheduleOptions {
    /// Run at these times: minute, hour, day of month, month and day of week, or @daily and so on
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// Interpret the expression in this IANA time zone instead of UTC
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Act on the VMs that have all of these labels
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    selector: Vec<String>,
    /// Act on all VMs of the project
    #[arg(long, conflicts_with = "selector")]
    all: bool,
    /// Use this repository instead of the default one
    #[arg(long)]
    repository: Option<Name>,
    /// Sync to this repository
    #[arg(long, value_name = "REPOSITORY")]
    to: Option<Name>,
    /// Keep this many of the schedule's snapshots per VM
    #[arg(long, value_name = "COUNT")]
    keep: Option<u32>,
    /// Post the webhook to this URL
    #[arg(long)]
    url: Option<String>,
    /// Sign the webhook with this secret of the project
    #[arg(long)]
    secret: Option<Name>,
    /// Pass a boot test when the serial console prints this text
    #[arg(long, value_name = "TEXT")]
    expect: Option<String>,
    /// Include the images in a control-plane backup
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    images: Option<bool>,
    /// Fail an attempt after this time
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Millis>,
    /// Repeat a failed attempt up to this many times
    #[arg(long, value_name = "COUNT")]
    retries: Option<u32>,
    /// Wait this long before the first retry, and twice as long before each further one
    #[arg(long, value_name = "DURATION")]
    retry_delay: Option<Millis>,
    /// Delay each VM's runs by up to this time
    #[arg(long, value_name = "DURATION")]
    jitter: Option<Millis>,
    /// Handle a run that is due during the previous one this way
    #[arg(long, value_parser = ["skip", "queue", "replace"])]
    overlap: Option<String>,
    /// Handle the runs that an outage prevented this way
    #[arg(long, value_parser = ["skip", "run-latest"])]
    missed: Option<String>,
    /// Program and arguments to run in the guest
    #[arg(last = true)]
    command: Vec<String>,
}

impl ScheduleOptions {
    /// Refuses the options that `action` does not take. A new schedule must also have those that
    /// the action needs.
    fn check(&self, action: &str, is_new: bool) -> CliResult {
        let on_vms = "backup snapshot start stop restart command boot-test";
        let on_repository = "backup prune verify sync control-plane-backup";
        for (option, is_given, actions, is_needed) in [
            ("--all or --selector", self.all || !self.selector.is_empty(), on_vms, true),
            ("--repository", self.repository.is_some(), on_repository, false),
            ("--to", self.to.is_some(), "sync", true),
            ("--keep", self.keep.is_some(), "snapshot", true),
            ("--url", self.url.is_some(), "webhook", true),
            ("--secret", self.secret.is_some(), "webhook", false),
            ("--expect", self.expect.is_some(), "boot-test", false),
            ("--images", self.images.is_some(), "control-plane-backup", false),
            ("a program after `--`", !self.command.is_empty(), "command", true),
        ] {
            let applies = actions.split(' ').any(|it| it == action);
            if is_given && !applies {
                let hint = match (option, action) {
                    ("--keep", "backup") => {
                        "use `novacron repository edit --keep-last N`".to_owned()
                    }
                    _ => format!("it applies to: {}", actions.replace(' ', ", ")),
                };
                return Err(
                    CliError::new(format!("the action {action} does not take {option}")).hint(hint)
                );
            }
            if is_new && is_needed && applies && !is_given {
                return Err(CliError::new(format!("the action {action} needs {option}")));
            }
        }
        Ok(())
    }

    fn apply(&self, spec: &mut Value, is_new: bool) -> CliResult {
        self.check(spec["action"]["kind"].as_str().unwrap_or_default(), is_new)?;
        let labels = Labels::from_pairs(self.selector.iter().map(String::as_str))
            .map_err(|error| CliError::new(format!("invalid selector: {error}")))?;
        let seconds = |time: Option<Millis>| json!(time.map(|it| it.0.div_ceil(1000)));
        for (path, value) in [
            ("cron", json!(self.cron)),
            ("time_zone", json!(self.time_zone)),
            ("selector", json!((self.all || !labels.is_empty()).then_some(&labels))),
            ("action/repository", json!(self.repository)),
            ("action/to", json!(self.to)),
            ("action/keep", json!(self.keep)),
            ("action/url", json!(self.url)),
            ("action/secret", json!(self.secret)),
            ("action/expect", json!(self.expect)),
            ("action/images", json!(self.images)),
            ("action/command", json!((!self.command.is_empty()).then_some(&self.command))),
            ("timeout_s", seconds(self.timeout)),
            ("retries", json!(self.retries)),
            ("retry_delay_s", seconds(self.retry_delay)),
            ("jitter_s", seconds(self.jitter)),
            ("overlap", json!(self.overlap)),
            ("missed", json!(self.missed)),
        ] {
            if !value.is_null() {
                *path.split('/').fold(&mut *spec, |object, key| &mut object[key]) = value;
            }
        }
        Ok(())
    }
}

pub(crate) fn run(invocation: &Invocation, command: ScheduleCommand) -> CliResult {
    let client = invocation.client()?;
    let set_paused = |arg: ScheduleArg, paused: bool| {
        edit(client, &arg.schedule, |spec| {
            spec["paused"] = paused.into();
            Ok(())
        })
    };
    let schedule: JsonResponse<ScheduleView> = match command {
        ScheduleCommand::List(scope) => return resource::list_in(invocation, scope, "", list),
        ScheduleCommand::Delete(arg) => {
            return resource::delete::<ScheduleView>(invocation, &arg.schedule);
        }
        ScheduleCommand::Run { schedule, detach } => return run_now(invocation, &schedule, detach),
        ScheduleCommand::History { schedule, full } => {
            let runs = client.get::<RunList>(&format!("{}/runs", path_of(client, &schedule)?))?;
            return invocation.output.print(&runs.value, history(invocation, &runs.view, full));
        }
        ScheduleCommand::Preview { cron, time_zone } => {
            let query = format!("cron={}&time_zone={}", encode(&cron), encode(&time_zone));
            let next = client.get::<NextRuns>(&format!("/schedule-preview?{query}"))?;
            let mut lines = vec![sanitize::one_line(&next.view.description)];
            lines.extend(next.view.times.iter().map(ToString::to_string));
            return invocation.output.print(&next.value, lines.join("\n") + "\n");
        }
        ScheduleCommand::Show(arg) => resolve::find(client, &arg.schedule)?,
        ScheduleCommand::Create { name, action, options } => {
            let mut spec = json!({ "action": { "kind": action } });
            options.apply(&mut spec, true)?;
            client.post("/schedules", &json!({ "name": name, "spec": spec }))?
        }
        ScheduleCommand::Edit { schedule, options } => {
            edit(client, &schedule, |spec| options.apply(spec, false))?
        }
        ScheduleCommand::Pause(arg) => set_paused(arg, true)?,
        ScheduleCommand::Resume(arg) => set_paused(arg, false)?,
    };
    if schedule.view.vms == Some(0) && schedule.view.problem.is_none() {
        output::warn(["the schedule selects no VM at the moment"]);
    }
    invocation.output.print(&schedule.value, summary(invocation, &schedule))
}

fn path_of(client: &Client, reference: &str) -> CliResult<String> {
    Ok(format!("/schedules/{}", resolve::find::<ScheduleView>(client, reference)?.view.meta.id))
}

fn edit(
    client: &Client,
    reference: &str,
    change: impl FnOnce(&mut Value) -> CliResult,
) -> CliResult<JsonResponse<ScheduleView>> {
    let mut schedule = resolve::find::<ScheduleView>(client, reference)?;
    let (meta, spec) = (&schedule.view.meta, &mut schedule.value["spec"]);
    change(spec)?;
    let body = json!({ "name": meta.name, "labels": meta.labels, "spec": spec });
    let request = ApiRequest::replace(&format!("/schedules/{}", meta.id), &body, meta.etag);
    Ok(client.execute(&request)?.json()?)
}

fn run_now(invocation: &Invocation, reference: &str, detach: bool) -> CliResult {
    let client = invocation.client()?;
    let path = path_of(client, reference)?;
    let schedule = client.post_empty::<ScheduleView>(&format!("{path}/run"))?;
    let follow = format!("see `novacron schedule history {}`", schedule.view.meta.name);
    let expected = schedule.view.vms.unwrap_or(1) as usize;
    if detach || expected > SCHEDULE_RUNS_RETAINED {
        return invocation.output.print(&schedule.value, format!("run requested; {follow}\n"));
    }
    let _hint = InterruptHint::set(format!("the runs continue; {follow}"));
    let (progress, started) = (Progress::start(), Instant::now());
    let runs = loop {
        thread::sleep(POLL_INTERVAL);
        let mut runs = client.get::<RunList>(&format!("{path}/runs"))?.view;
        runs.items.retain(|run| run.manual && Some(run.due_at) == schedule.view.requested_at);
        let finished = runs.items.iter().filter(|run| run.state.is_finished()).count();
        let is_idle = finished == runs.items.len();
        if is_idle && (finished >= expected || started.elapsed() > START_TIMEOUT) {
            break runs;
        }
        progress.set(format!("run {reference}"), format!("{finished} of {expected} finished"));
    };
    drop(progress);
    invocation.output.print(&json!(runs), history(invocation, &runs, false))?;
    let is_fine = |run: &&RunView| matches!(run.state, RunState::Succeeded | RunState::Skipped);
    match expected.saturating_sub(runs.items.iter().filter(is_fine).count()) {
        0 => Ok(()),
        bad => {
            let cause = format!("{bad} of {expected} runs failed or have not started");
            Err(CliError::new(cause).hint(follow))
        }
    }
}

fn list(invocation: &Invocation, schedules: &[ScheduleView]) -> String {
    let mut table =
        Table::new(&["NAME", "ACTION", "CRON", "TIME ZONE", ">VMS", "LAST", ">SUCCESS", "NEXT"]);
    for schedule in schedules {
        table.row(vec![
            Cell::new(&schedule.meta.name),
            Cell::new(&schedule.spec.action),
            Cell::new(&schedule.spec.cron),
            Cell::new(&schedule.spec.time_zone),
            Cell::or_dash(schedule.vms),
            schedule.last_state.map_or_else(|| Cell::dim("-"), |it| Cell::toned(it, tone(it))),
            success(schedule),
            next_runs(schedule, 1),
        ]);
    }
    invocation.output.table_or(&table, "no schedules")
}

fn summary(invocation: &Invocation, response: &JsonResponse<ScheduleView>) -> String {
    let (schedule, spec) = (&response.view, &response.view.spec);
    let RunTotals { succeeded, failed, skipped, missed } = schedule.totals;
    let runs =
        format!("{succeeded} succeeded, {failed} failed, {missed} missed, {skipped} skipped");
    let mut fields = Fields::default();
    fields.push("name", Cell::new(&schedule.meta.name)).push("action", Cell::new(&spec.action));
    let details = response.value["spec"]["action"].as_object().into_iter().flatten();
    for (key, value) in details.filter(|(key, value)| *key != "kind" && !value.is_null()) {
        fields.push(key, value.as_str().map_or_else(|| Cell::new(value), Cell::new));
    }
    if let Some(labels) = &spec.selector {
        let selector = if labels.is_empty() { Cell::new("all VMs") } else { Cell::new(labels) };
        fields.push("selector", selector).push("VMs", Cell::or_dash(schedule.vms));
    }
    let retries = format!("{}, first after {}s", spec.retries, spec.retry_delay_s);
    fields
        .push("cron", Cell::new(format!("{} ({})", spec.cron, spec.time_zone)))
        .push("next runs", next_runs(schedule, 3))
        .push("timeout", Cell::new(spec.timeout()))
        .push("retries", Cell::or_dash((spec.retries > 0).then_some(retries)))
        .push("jitter", Cell::new(format!("{}s", spec.jitter_s)))
        .push("on overlap", Cell::new(spec.overlap))
        .push("missed runs", Cell::new(spec.missed_policy()))
        .push("runs as", Cell::new(&schedule.author))
        .push("runs", Cell::new(runs))
        .push("success rate", success(schedule));
    invocation.output.fields(&fields)
}

fn history(invocation: &Invocation, runs: &RunList, full: bool) -> String {
    let mut table = Table::new(&["DUE", "VM", "STATE", ">ATTEMPTS", ">DURATION", "OUTPUT"]);
    for run in &runs.items {
        let series = if run.count > 1 { format!(" ({} runs)", run.count) } else { String::new() };
        let hidden = if full { 0 } else { run.output.lines().count().saturating_sub(1) };
        let mut lines = run.output.lines().skip(hidden);
        table.row(vec![
            Cell::new(format!("{}{}", run.due_at, if run.manual { " (manual)" } else { "" })),
            Cell::or_dash(run.vm.as_ref()),
            Cell::toned(format!("{}{series}", run.state), tone(run.state)),
            Cell::new(run.attempts),
            Cell::or_dash(run.duration_ms.map(|ms| format!("{}s", (ms + 500) / 1000))),
            Cell::or_dash(lines.next()),
        ]);
        lines.for_each(|line| table.row(["", "", "", "", "", line].map(Cell::new).into()));
    }
    invocation.output.table_or(&table, "no runs")
}

fn next_runs(schedule: &ScheduleView, count: usize) -> Cell {
    let times = Vec::from_iter(schedule.next_runs.iter().take(count).map(ToString::to_string));
    match &schedule.problem {
        Some(problem) => Cell::toned(format!("blocked: {problem}"), Tone::Bad),
        None if schedule.spec.paused => Cell::toned("paused", Tone::Warn),
        None => Cell::new(times.join(", ")),
    }
}

fn success(schedule: &ScheduleView) -> Cell {
    Cell::or_dash(schedule.success_percent.map(|percent| format!("{percent} %")))
}

const fn tone(state: RunState) -> Tone {
    match state {
        RunState::Succeeded => Tone::Good,
        RunState::Failed | RunState::Missed => Tone::Bad,
        RunState::Pending | RunState::Running | RunState::Skipped => Tone::Plain,
    }
}
