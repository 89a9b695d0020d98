//! `novacron vm create --cluster auto`: lets the control plane choose the cluster of a new VM.

use novacron_api::federation::placement::GlobalPlacement;
use novacron_client::JsonResponse;
use serde_json::Value;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output;
use crate::output::table::{Cell, Table, Tone};

// The options of `--cluster auto`.
#[derive(Debug, clap::Args)]
pub(crate) struct GlobalPlacementArgs {
    /// With `--cluster auto`, choose the cluster by this criterion [default: balanced]
    #[arg(long, value_name = "CRITERION")]
    #[arg(value_parser = ["balanced", "capacity", "cost", "latency"])]
    prefer: Option<String>,
}

impl GlobalPlacementArgs {
    /// Whether the command line has `--cluster auto`. Fails if it has only `--prefer`.
    pub(crate) fn is_requested(&self, invocation: &Invocation) -> CliResult<bool> {
        let is_auto = invocation.chooses_cluster();
        if !is_auto && self.prefer.is_some() {
            return Err(CliError::new("--prefer needs `--cluster auto`"));
        }
        Ok(is_auto)
    }

    /// Prints the ranking of the clusters for the VM in `request`.
    pub(crate) fn explain(&self, invocation: &Invocation, request: &Value) -> CliResult {
        let placement = self.send(invocation, request, true)?;
        invocation.output.print(&placement.value, ranking(invocation, &placement.view))
    }

    /// Reserves room for the VM in `request`. Returns an invocation for the chosen cluster.
    pub(crate) fn reserve(
        &self,
        invocation: &Invocation,
        request: &Value,
    ) -> CliResult<Invocation> {
        let GlobalPlacement { cluster, reservation, .. } =
            self.send(invocation, request, false)?.view;
        let Some((cluster, reservation)) = cluster.zip(reservation) else {
            return Err(CliError::new("the control plane chose no cluster"));
        };
        output::note(&format!("creating {} in cluster {cluster}", reservation.meta.name));
        Ok(invocation.for_cluster(cluster))
    }

    fn send(
        &self,
        invocation: &Invocation,
        request: &Value,
        dry_run: bool,
    ) -> CliResult<JsonResponse<GlobalPlacement>> {
        let prefer = self.prefer.as_deref().unwrap_or("balanced");
        let target = format!("/federation/placements?prefer={prefer}&dry_run={dry_run}");
        Ok(invocation.client()?.post(&target, request)?)
    }
}

fn ranking(invocation: &Invocation, placement: &GlobalPlacement) -> String {
    let mut table =
        Table::new(&["CLUSTER", ">SCORE", "HOST", ">FREE", ">HOURLY", ">RTT", "RESULT"]);
    for it in &placement.clusters {
        table.row(vec![
            Cell::new(&it.cluster),
            Cell::or_dash(it.score),
            Cell::or_dash(it.host.as_ref()),
            Cell::or_dash(it.free_permille.map(|free| format!("{}%", free / 10))),
            Cell::or_dash(it.cost.map(|cost| cost.hourly)),
            Cell::or_dash(it.rtt_ms.map(|rtt| format!("{rtt} ms"))),
            match &it.refusal {
                Some(reason) => Cell::toned(reason, Tone::Warn),
                None if placement.cluster.as_ref() == Some(&it.cluster) => {
                    Cell::toned("chosen", Tone::Good)
                }
                None => Cell::new("eligible"),
            },
        ]);
    }
    table.render(invocation.output.colour)
}
