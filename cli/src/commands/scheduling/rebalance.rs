//! `novacron rebalance`: configures the rebalancer, and shows and applies its plans.

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use novacron_api::scheduling::rebalance::{ApplyRebalance, RebalancerView};
use novacron_client::JsonResponse;
use novacron_protocol::scheduling::rebalance::{
    DailyWindow, PlannedMove, RebalanceGoal, RebalanceMode, RebalancePlan, RebalancerSettings,
};
use novacron_protocol::{Bitrate, ByteCount, Millis};

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table};
use crate::wait;

#[derive(Debug, Subcommand)]
pub(crate) enum RebalanceCommand {
    /// Show the settings, the remaining budget and the plan in progress
    Status,
    /// List the recommended migrations with their gain and cost
    Plan,
    /// Run the recommended migrations, also outside the time windows
    Apply {
        /// Return without waiting for the migrations
        #[arg(long)]
        detach: bool,
    },
    /// Drop the migrations that have not started yet
    Cancel,
    /// Change the given settings
    #[command(alias = "set")]
    Edit(SettingsArgs),
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct SettingsArgs {
    /// Choose whether plans are made, and whether they run by themselves
    #[arg(long, value_parser = PossibleValuesParser::new(["off", "recommend", "automatic"])
        .try_map(|text| text.parse::<RebalanceMode>()))]
    mode: Option<RebalanceMode>,
    /// Relieve contended hosts only, or also even out the load or empty hosts
    #[arg(long, value_parser = PossibleValuesParser::new(["relieve", "balance", "consolidate"])
        .try_map(|text| text.parse::<RebalanceGoal>()))]
    goal: Option<RebalanceGoal>,
    /// Relieve a host above this share of its physical CPUs
    #[arg(long, value_name = "PERCENT")]
    cpu_percent: Option<u32>,
    /// Relieve a host with memory overcommit above this share of its memory
    #[arg(long, value_name = "PERCENT")]
    memory_percent: Option<u32>,
    /// Limit concurrent migrations
    #[arg(long, value_name = "COUNT")]
    parallel: Option<u32>,
    /// Limit the migrations in any hour
    #[arg(long, value_name = "COUNT")]
    moves_per_hour: Option<u32>,
    /// Limit the data migrated in any hour, such as 500GiB
    #[arg(long, value_name = "SIZE")]
    bytes_per_hour: Option<ByteCount>,
    /// Skip migrations that would take longer than this
    #[arg(long, value_name = "DURATION")]
    duration_max: Option<Millis>,
    /// Leave a VM in place for this long after a migration
    #[arg(long, value_name = "DURATION")]
    cooldown: Option<Millis>,
    /// Start automatic migrations only in these periods (UTC); give none to allow any time
    #[arg(long, value_name = "HH:MM-HH:MM", num_args = 0.., value_delimiter = ',')]
    windows: Option<Vec<DailyWindow>>,
    /// Allow moves to another site
    #[arg(long, value_name = "BOOL")]
    across_sites: Option<bool>,
    /// Assume this bandwidth within a site and for links without a prediction
    #[arg(long, value_name = "RATE")]
    bandwidth: Option<Bitrate>,
}

impl SettingsArgs {
    fn applied_to(self, old: RebalancerSettings) -> RebalancerSettings {
        RebalancerSettings {
            mode: self.mode.unwrap_or(old.mode),
            goal: self.goal.unwrap_or(old.goal),
            cpu_percent: self.cpu_percent.unwrap_or(old.cpu_percent),
            memory_percent: self.memory_percent.unwrap_or(old.memory_percent),
            parallel: self.parallel.unwrap_or(old.parallel),
            moves_per_hour: self.moves_per_hour.unwrap_or(old.moves_per_hour),
            bytes_per_hour: self.bytes_per_hour.unwrap_or(old.bytes_per_hour),
            duration_max: self.duration_max.unwrap_or(old.duration_max),
            cooldown: self.cooldown.unwrap_or(old.cooldown),
            windows: self.windows.unwrap_or(old.windows),
            across_sites: self.across_sites.unwrap_or(old.across_sites),
            bandwidth: self.bandwidth.unwrap_or(old.bandwidth),
        }
    }
}

pub(crate) fn run(invocation: &Invocation, command: RebalanceCommand) -> CliResult {
    let client = invocation.client()?;
    let rebalancer: JsonResponse<RebalancerView> = match command {
        RebalanceCommand::Plan => return show_plan(invocation).map(drop),
        RebalanceCommand::Apply { detach } => return apply(invocation, detach),
        RebalanceCommand::Status => client.get("/rebalancer")?,
        RebalanceCommand::Cancel => client.post_empty("/rebalancer/cancel")?,
        RebalanceCommand::Edit(args) => {
            let old = client.get::<RebalancerView>("/rebalancer")?.view.settings;
            client.put("/rebalancer", &args.applied_to(old))?
        }
    };
    invocation.output.show(&rebalancer.value, || Ok(status(invocation, &rebalancer.view)))
}

fn show_plan(invocation: &Invocation) -> CliResult<RebalancePlan> {
    let plan: JsonResponse<RebalancePlan> = invocation.client()?.get("/rebalancer/plan")?;
    let RebalancePlan { moves, emptied_hosts, watts_saved, notes } = &plan.view;
    let mut fields = Fields::default();
    if !emptied_hosts.is_empty() {
        let names: Vec<&str> = emptied_hosts.iter().map(|host| host.name.as_str()).collect();
        fields.push("empties", Cell::new(names.join(", ")));
    }
    if let Some(watts) = watts_saved {
        fields.push("saves", Cell::new(format!("{watts} W once these hosts are off")));
    }
    for note in notes {
        fields.push("note", Cell::new(note));
    }
    let output = &invocation.output;
    let text = output.table_or(&table(moves), "no move is recommended") + &output.fields(&fields);
    output.print(&plan.value, text)?;
    Ok(plan.view)
}

fn apply(invocation: &Invocation, detach: bool) -> CliResult {
    let (client, plan) = (invocation.client()?, show_plan(invocation)?);
    if plan.moves.is_empty() {
        return Ok(());
    }
    let request = ApplyRebalance { moves: Some(plan.reviewed()) };
    let view = client.post::<RebalancerView>("/rebalancer/apply", &request)?.view;
    if detach {
        return Ok(());
    }
    let ended = wait::until_end(client, wait::fetch(client, view.operation.as_ref())?)?;
    // The operation omits the cause, which can name a VM of any project.
    let after = client.get::<RebalancerView>("/rebalancer")?.view;
    match after.stopped_because.filter(|_| after.operation == view.operation) {
        Some(reason) => Err(CliError::new(format!("cannot finish the plan: {reason}"))
            .hint("see the result of each migration with `novacron operation list`")),
        None => wait::ensure_done(&ended.view),
    }
}

fn table(moves: &[PlannedMove]) -> Table {
    let mut table = Table::new(&["VM", "FROM", "TO", "REASON", "SIZE", "TIME", "DOWNTIME", "GAIN"]);
    for planned in moves {
        table.row(vec![
            Cell::new(format!("{}/{}", planned.project, planned.vm.name)),
            Cell::new(&planned.from.name),
            Cell::new(&planned.to.name),
            Cell::new(planned.reason),
            Cell::new(planned.cost.bytes),
            Cell::new(format!("{} s", planned.cost.duration.0.div_ceil(1_000))),
            Cell::new(format!("{} ms", planned.cost.downtime.0)),
            Cell::new(&planned.gain),
        ]);
    }
    table
}

fn status(invocation: &Invocation, view: &RebalancerView) -> String {
    let it = &view.settings;
    let windows: Vec<String> = it.windows.iter().map(|window| format!("{window} UTC")).collect();
    let plan = match (&view.stopped_because, view.started.len(), view.queued.len()) {
        (Some(reason), ..) => format!("stopped: {reason}"),
        (None, 0, 0) => "none in progress".to_owned(),
        (None, started, queued) => format!("{started} move(s) started, {queued} queued"),
    };
    let rows = [
        ("mode", it.mode.to_string()),
        ("goal", it.goal.to_string()),
        ("thresholds", format!("CPU {} %, memory {} %", it.cpu_percent, it.memory_percent)),
        ("hourly budget", format!("{} moves, {}", it.moves_per_hour, it.bytes_per_hour)),
        ("budget left", format!("{} moves, {}", view.moves_left, view.bytes_left)),
        ("migrations", format!("{} at a time, each up to {}", it.parallel, it.duration_max)),
        ("cooldown", it.cooldown.to_string()),
        ("windows", if windows.is_empty() { "any time".to_owned() } else { windows.join(", ") }),
        ("across sites", it.across_sites.to_string()),
        ("bandwidth", it.bandwidth.to_string()),
        ("plan", plan),
    ];
    let mut fields = Fields::default();
    for (name, value) in rows {
        fields.push(name, Cell::new(value));
    }
    invocation.output.fields(&fields)
}
