//! `novacron recovery`: replicates VMs to a peer cluster, and fails them over and back.

use clap::{Args, Subcommand};
use novacron_api::federation::recovery::{
    RecoveryFailover, RecoveryPlanView, RecoveryRole, RecoveryTest,
};
use novacron_client::{Client, JsonResponse};
use novacron_protocol::federation::recovery::{RecoveryPlanSpec, RecoveryState, RecoveryStep};
use novacron_protocol::{Millis, Name};
use serde_json::json;

use super::migrate::MappingArgs;
use crate::commands::resource;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::output::{self, age};
use crate::{resolve, wait};

#[derive(Debug, Subcommand)]
pub(crate) enum RecoveryCommand {
    /// List recovery plans
    List(resource::ProjectScope),
    /// Show a plan and the age of its replicas
    Show(PlanArg),
    /// Create a plan, and start to replicate its VMs to a peer cluster
    #[command(after_help = "Examples:
  novacron recovery create shop --peer west --vm db:30s --vm web --map-network lan=dr-lan")]
    Create {
        /// Name for the plan in both clusters
        name: Name,
        /// Replicate to this peer
        #[arg(long)]
        peer: Name,
        #[command(flatten)]
        settings: PlanSettings,
    },
    /// Replace the VMs or the mappings of a plan; a VM that leaves it loses its replica
    #[command(alias = "set")]
    Edit {
        #[command(flatten)]
        plan: PlanArg,
        #[command(flatten)]
        settings: PlanSettings,
    },
    /// Replicate the VMs now (on the owner)
    Sync {
        #[command(flatten)]
        plan: PlanArg,
        #[command(flatten)]
        wait: WaitArg,
    },
    /// Boot isolated copies of the replicas (on the standby cluster)
    Test {
        #[command(flatten)]
        plan: PlanArg,
        /// Connect the copies to this managed network; otherwise they have no NICs
        #[arg(long)]
        network: Option<Name>,
        #[command(flatten)]
        wait: WaitArg,
    },
    /// Delete the VMs of a test
    EndTest(PlanArg),
    /// Move the VMs from the cluster that created the plan to its peer
    Failover(FailoverArgs),
    /// Return the VMs to the cluster that created the plan
    Failback(FailoverArgs),
    /// Cancel a planned failover or failback, and start the VMs again (on the owner)
    Cancel(PlanArg),
    /// Delete a plan and its replicas, but not its VMs (on the owner)
    Delete {
        #[command(flatten)]
        plan: PlanArg,
        /// Delete only this cluster's side, without waiting for the peer
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct PlanArg {
    /// Name or ID of the recovery plan
    plan: String,
}

#[derive(Debug, Args)]
pub(crate) struct WaitArg {
    /// Return without waiting
    #[arg(long)]
    detach: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PlanSettings {
    /// Include this VM, and let it run for DELAY before the next starts (repeatable, in start order)
    #[arg(long = "vm", value_name = "NAME[:DELAY]", value_parser = parse_step)]
    vms: Vec<RecoveryStep>,
    #[command(flatten)]
    mappings: MappingArgs,
}

#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    #[command(flatten)]
    plan: PlanArg,
    /// Take the VMs over without their owner, and lose their writes since the last replica
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitArg,
}

type PlanResponse = JsonResponse<RecoveryPlanView>;

pub(crate) fn run(invocation: &Invocation, command: RecoveryCommand) -> CliResult {
    let client = invocation.client()?;
    let find = |it: &PlanArg| resolve::find::<RecoveryPlanView>(client, &it.plan);
    let action = |it: &PlanArg, name: &str| find(it).map(|plan| format!("{}/{name}", path(&plan)));
    let plan: PlanResponse = match command {
        RecoveryCommand::List(scope) => return resource::list_in(invocation, scope, "", list),
        RecoveryCommand::Show(plan) => find(&plan)?,
        RecoveryCommand::Create { name, peer, settings: PlanSettings { vms, mappings } } => {
            let spec = RecoveryPlanSpec { peer, vms, mappings: mappings.mappings() };
            client.post("/recovery-plans", &json!({ "name": name, "spec": spec }))?
        }
        RecoveryCommand::Edit { plan, settings } => set(client, &find(&plan)?, settings)?,
        RecoveryCommand::Sync { plan, wait } => {
            let plan = client.post_empty(&action(&plan, "sync")?)?;
            wait.until_done(client, plan)?
        }
        RecoveryCommand::Test { plan, network, wait } => {
            let plan = client.post(&action(&plan, "test")?, &RecoveryTest { network })?;
            wait.until_done(client, plan)?
        }
        RecoveryCommand::EndTest(plan) => client.post_empty(&action(&plan, "end-test")?)?,
        RecoveryCommand::Cancel(plan) => client.post_empty(&action(&plan, "cancel")?)?,
        RecoveryCommand::Failover(args) => fail_over(invocation, &args, "failover")?,
        RecoveryCommand::Failback(args) => fail_over(invocation, &args, "failback")?,
        RecoveryCommand::Delete { plan, force } => {
            let plan = find(&plan)?;
            client.delete(&format!("{}?force={force}", path(&plan)))?;
            let (name, peer) = (&plan.view.meta.name, &plan.view.spec.peer);
            output::warn(force.then(|| format!("if cluster {peer} has taken the VMs over, or does so later, they can run in both clusters")).filter(|_| plan.view.role == RecoveryRole::Owner));
            let test_vms = plan.view.vms.iter().filter_map(|vm| vm.test_vm.as_ref());
            output::warn(test_vms.map(|vm| format!("the test VM {vm} remains")));
            return invocation.output.show(&plan.value, || match force {
                true => Ok(format!("deleted recovery plan {name} in this cluster\n")),
                false => Ok(format!("deleting recovery plan {name} here and in cluster {peer}\n")),
            });
        }
    };
    invocation.output.show(&plan.value, || Ok(summary(invocation, &plan.view)))
}

fn set(client: &Client, plan: &PlanResponse, settings: PlanSettings) -> CliResult<PlanResponse> {
    let (meta, mut spec) = (&plan.view.meta, plan.view.spec.clone());
    let (vms, mappings) = (settings.vms, settings.mappings.mappings());
    if vms.is_empty() && mappings.is_empty() {
        return Err(
            CliError::new("nothing to change").hint("use --vm, --map-network or --map-pool")
        );
    }
    if !vms.is_empty() {
        spec.vms = vms;
    }
    if !mappings.networks.is_empty() {
        spec.mappings.networks = mappings.networks;
    }
    if !mappings.pools.is_empty() {
        spec.mappings.pools = mappings.pools;
    }
    let body = json!({ "name": meta.name, "labels": meta.labels, "spec": spec });
    Ok(resource::replace(client, &path(plan), (&plan.value, meta.etag), &body)?.json()?)
}

fn fail_over(invocation: &Invocation, args: &FailoverArgs, name: &str) -> CliResult<PlanResponse> {
    let client = invocation.client()?;
    let before = resolve::find::<RecoveryPlanView>(client, &args.plan.plan)?;
    let request = RecoveryFailover { force: args.force };
    let plan = client.post(&format!("{}/{name}", path(&before)), &request)?;
    if args.force {
        let peer = &before.view.spec.peer;
        output::warn(before.view.vms.iter().map(|vm| match vm.replica_at {
            Some(at) => format!("{} starts without its writes since {at}", vm.name),
            None => format!("{} has no replica, and stays in cluster {peer}", vm.name),
        }));
        output::warn([format!("cluster {peer} stops its copies only once it is reachable again")]);
    }
    args.wait.until_done(client, plan)
}

impl WaitArg {
    /// Waits for the operation of `plan` and reads the plan again, unless the user chose not to wait.
    fn until_done(&self, client: &Client, plan: PlanResponse) -> CliResult<PlanResponse> {
        if self.detach {
            return Ok(plan);
        }
        wait::until_done(client, plan.view.operation.as_ref())?;
        Ok(client.get(&path(&plan))?)
    }
}

fn path(plan: &PlanResponse) -> String {
    format!("/recovery-plans/{}", plan.view.meta.id)
}

fn parse_step(text: &str) -> Result<RecoveryStep, String> {
    let (name, delay) = text.split_once(':').unwrap_or((text, "0s"));
    let delay = delay.parse::<Millis>().map_err(|error| error.to_string())?;
    Ok(RecoveryStep {
        name: name.parse::<Name>().map_err(|error| error.to_string())?,
        delay_s: u16::try_from(delay.0.div_ceil(1_000)).unwrap_or(u16::MAX),
    })
}

fn list(invocation: &Invocation, plans: &[RecoveryPlanView]) -> String {
    let mut table =
        Table::new(&["NAME", "PEER", "ROLE", "STATE", ">VMS", ">OLDEST REPLICA", "PROBLEM"]);
    for plan in plans {
        let oldest = plan.vms.iter().map(|vm| vm.replica_at).min().flatten();
        table.row(vec![
            Cell::new(&plan.meta.name),
            Cell::new(&plan.spec.peer),
            role_cell(plan),
            state_cell(plan),
            Cell::new(plan.vms.len()),
            Cell::or_dash(oldest.map(|at| age::since(at, invocation.now))),
            Cell::or_dash(plan.problem.as_ref()),
        ]);
    }
    invocation.output.table_or(&table, "no recovery plans")
}

fn summary(invocation: &Invocation, plan: &RecoveryPlanView) -> String {
    let mappings = &plan.spec.mappings;
    let networks = mappings.networks.iter().map(|(here, there)| format!("{here}={there}"));
    let pools = mappings.pools.iter().map(|(here, there)| format!("{here}={there}"));
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&plan.meta.name))
        .push("peer", Cell::new(&plan.spec.peer))
        .push("role", role_cell(plan))
        .push("state", state_cell(plan))
        .push("networks", Cell::or_dash(Some(networks.collect::<Vec<_>>().join(", "))))
        .push("pools", Cell::or_dash(Some(pools.collect::<Vec<_>>().join(", "))))
        .push("problem", Cell::or_dash(plan.problem.as_ref()));
    let mut table = Table::new(&["VM", ">DELAY", ">REPLICA AGE", "TEST VM", "STATE"]);
    for (vm, step) in plan.vms.iter().zip(&plan.spec.vms) {
        table.row(vec![
            Cell::new(&vm.name),
            Cell::new(format!("{}s", step.delay_s)),
            Cell::or_dash(vm.replica_at.map(|at| age::since(at, invocation.now))),
            Cell::or_dash(vm.test_vm.as_ref()),
            Cell::or_dash(vm.state),
        ]);
    }
    format!(
        "{}\n{}",
        invocation.output.fields(&fields),
        invocation.output.table_or(&table, "no VMs")
    )
}

fn role_cell(plan: &RecoveryPlanView) -> Cell {
    match plan.failed_over {
        true => Cell::toned(format!("{} (failed over)", plan.role), Tone::Warn),
        false => Cell::new(plan.role),
    }
}

fn state_cell(plan: &RecoveryPlanView) -> Cell {
    Cell::toned(
        plan.state,
        if plan.state == RecoveryState::Ready { Tone::Good } else { Tone::Warn },
    )
}
