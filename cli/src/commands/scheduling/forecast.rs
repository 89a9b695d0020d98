//! `novacron forecast`: expected demand, right-sizing advice and days until full.

use std::fmt::Display;

use clap::Subcommand;
use novacron_api::scheduling::forecast::{
    CapacityForecast, DemandForecast, HostForecastView, RightSizingReport, VmForecastView,
};
use novacron_api::vm::VmView;
use novacron_client::encode;
use novacron_protocol::ByteCount;
use novacron_protocol::scheduling::forecast::{ClusterResource, ResourceTrend, SizeAdvice};

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::sparkline::sparkline;
use crate::output::table::{Cell, Fields, Table};
use crate::{output, resolve};

#[derive(Debug, Subcommand)]
pub(crate) enum ForecastCommand {
    /// Show the expected CPU and memory demand of a VM
    Vm {
        /// Name or ID of the VM
        vm: String,
    },
    /// Show the expected CPU and memory demand of the VMs on a host
    Host {
        /// Name or ID of the host
        host: String,
    },
    /// List the VMs that are too large or too small for their load
    Advice {
        /// Include all projects that you may read
        #[arg(short = 'A', long)]
        all_projects: bool,
        /// Show at most this many VMs
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
    /// Estimate the days until the cluster is full
    Capacity,
}

pub(crate) fn run(invocation: &Invocation, command: ForecastCommand) -> CliResult {
    let (client, out) = (invocation.client()?, &invocation.output);
    match command {
        ForecastCommand::Vm { vm } => {
            let id = resolve::find::<VmView>(client, &vm)?.view.meta.id;
            let found = client.get::<VmForecastView>(&format!("/vms/{id}/forecast"))?;
            let advice = found.view.advice.as_ref().map(|it| {
                let (cpus, memory) = (it.recommended_cpus.0, it.recommended_memory);
                format!("resize to {cpus} vCPUs and {memory}: {}", it.reasons.join("; "))
            });
            let mut fields = fields(&found.view.forecast);
            out.show(&found.value, || Ok(out.fields(fields.push("advice", Cell::or_dash(advice)))))
        }
        ForecastCommand::Host { host } => {
            let host = encode(&resolve::host_reference(client, &host)?);
            let found = client.get::<HostForecastView>(&format!("/hosts/{host}/forecast"))?;
            let mut fields = fields(&found.view.forecast);
            fields.push("online CPUs", Cell::or_dash(found.view.online_cpus));
            out.show(&found.value, || Ok(out.fields(&fields)))
        }
        ForecastCommand::Advice { all_projects, limit } => {
            let target = format!("/forecast/advice?limit={limit}&all_projects={all_projects}");
            let found = client.get::<RightSizingReport>(&target)?;
            let RightSizingReport { items, total, without_history } = found.view;
            let mut table = Table::new(&["PROJECT", "VM", "CPUS", "MEMORY", "REASON"]);
            items.iter().for_each(|advice| table.row(advice_row(advice)));
            out.show(&found.value, || Ok(out.table_or(&table, "no advice")))?;
            if total > limit {
                output::note(&format!("showing {limit} of {total} VMs; raise --limit for more"));
            }
            if without_history > 0 {
                output::note(&format!("VMs with too little history: {without_history}"));
            }
            Ok(())
        }
        ForecastCommand::Capacity => {
            let found = client.get::<CapacityForecast>("/forecast/capacity")?;
            let mut table =
                Table::new(&["RESOURCE", ">USED", ">CAPACITY", ">GROWTH/DAY", "DAYS UNTIL FULL"]);
            found.view.resources.iter().for_each(|trend| table.row(trend_row(trend)));
            output::warn(&found.view.warnings);
            out.show(&found.value, || Ok(out.table_or(&table, "no hosts are available")))
        }
    }
}

fn fields(forecast: &DemandForecast) -> Fields {
    let mut fields = Fields::default();
    fields.push("basis", Cell::new(&forecast.summary));
    fields.push("confidence", Cell::new(format!("{}%", forecast.confidence_percent)));
    for (name, load) in [
        ("reserved", forecast.reserved),
        ("recent", forecast.recent),
        ("mean", forecast.mean),
        ("peak", forecast.peak),
        ("planned", forecast.planned),
    ] {
        let text = format!("{:.2} CPUs, {}", load.cpu_cores, ByteCount(load.memory_bytes));
        fields.push(name, Cell::new(text));
    }
    let hours: Vec<_> = forecast.hourly_cpu_cores.iter().copied().map(Some).collect();
    let chart = (!hours.is_empty()).then(|| format!("00:00 {} 24:00 UTC", sparkline(&hours, 24)));
    fields.push("daily CPU", Cell::or_dash(chart));
    fields
}

fn advice_row(advice: &SizeAdvice) -> Vec<Cell> {
    fn change<T: Display + PartialEq>(from: T, to: T) -> Cell {
        if from == to { Cell::dim(from) } else { Cell::new(format!("{from} -> {to}")) }
    }
    vec![
        Cell::new(&advice.project),
        Cell::new(&advice.vm.name),
        change(advice.cpus.0, advice.recommended_cpus.0),
        change(advice.memory, advice.recommended_memory),
        Cell::new(advice.reasons.join("; ")),
    ]
}

fn trend_row(trend: &ResourceTrend) -> Vec<Cell> {
    let amount = |value: f64| match trend.resource {
        ClusterResource::Vcpus | ClusterResource::CpuLoad => format!("{value:.1}"),
        ClusterResource::Memory | ClusterResource::Disk => {
            format!("{:.1} GiB", value / f64::from(1 << 30))
        }
    };
    vec![
        Cell::new(trend.resource),
        Cell::new(amount(trend.used)),
        Cell::new(amount(trend.capacity)),
        Cell::or_dash(trend.growth_per_day.map(amount)),
        match (trend.days_until_full, trend.growth_per_day) {
            (Some(days), _) => Cell::new(days),
            (None, Some(_)) => Cell::dim("not at this rate"),
            (None, None) => Cell::dim("too little history"),
        },
    ]
}
