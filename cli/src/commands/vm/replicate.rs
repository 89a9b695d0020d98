//! `novacron vm replicate`, and the replica that `vm create --ha` chooses.

use clap::Args;
use novacron_api::pool::StoragePoolView;
use novacron_api::vm::VmView;
use novacron_protocol::Labels;
use novacron_protocol::identity::project::DEFAULT_PROJECT;
use novacron_protocol::storage::pool::PoolFeature;
use novacron_protocol::storage::replica::Replication;
use serde_json::{Value, json};

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::resolve;
use crate::wait::Detach;

#[derive(Debug, Args)]
pub(crate) struct ReplicateArgs {
    /// Name or ID of the VM
    vm: String,
    /// `sync`, an interval such as 15m, or `off`, which also ends the HA that relies on the replica
    #[arg(value_parser = parse_mode)]
    mode: Value,
    /// Also start the VM from its replica if its host fails
    #[arg(long)]
    ha: bool,
    #[command(flatten)]
    detach: Detach,
}

fn parse_mode(text: &str) -> Result<Value, String> {
    match text.parse::<Replication>() {
        _ if text == "off" => Ok(Value::Null),
        parsed => parsed
            .map(|it| json!(it))
            .map_err(|_| "expected sync, off or an interval such as 15m".to_owned()),
    }
}

pub(super) fn run(invocation: &Invocation, args: &ReplicateArgs) -> CliResult {
    let read = resolve::find::<VmView>(invocation.client()?, &args.vm)?;
    let mut spec = read.value["spec"].as_object().cloned().unwrap_or_default();
    let had_replica = spec.insert("replicate".to_owned(), args.mode.clone());
    if args.mode.is_null() && had_replica.is_some_and(|it| !it.is_null()) {
        // The policy `restart` has no disks to start from without the replica.
        spec.retain(|field, value| field != "ha" || value != "restart");
    }
    spec.extend(args.ha.then(|| ("ha".to_owned(), json!("restart"))));
    super::edit::replace(invocation, &read, spec, false, args.detach)
}

/// Gives an HA VM without a replica a synchronous one, if a pool allows that.
pub(super) fn choose_default(invocation: &Invocation, spec: &mut Value) -> CliResult {
    if spec["ha"] != "restart" || !spec["replicate"].is_null() {
        return Ok(());
    }
    // Without the right to list pools, the server explains what the VM needs.
    let pools = invocation
        .client()?
        .list::<StoragePoolView>("/pools")
        .map(|it| it.view)
        .unwrap_or_default();
    let project = invocation.project()?;
    let project = project.as_ref().map_or(DEFAULT_PROJECT, |it| it.as_str());
    let wanted: Labels = serde_json::from_value(spec["host_labels"].clone()).unwrap_or_default();
    let named = Vec::from_iter(disks(spec).filter_map(|it| it["pool"].as_str().map(str::to_owned)));
    let thin = Vec::from_iter(
        pools.iter().filter(|it| it.spec.backend.supports(PoolFeature::SyncReplicas)),
    );
    let is_usable = |pool: &&&StoragePoolView| {
        let settings = &pool.spec;
        let is_allowed = settings.projects.is_empty()
            || settings.projects.iter().any(|it| it.as_str() == project);
        pool.hosts_ready >= 2 && is_allowed && settings.selects(&wanted)
    };
    let chosen = named
        .first()
        .cloned()
        .or_else(|| thin.iter().find(is_usable).map(|it| it.meta.name.to_string()));
    let are_thin = named.iter().all(|name| thin.iter().any(|it| it.meta.name.as_str() == name));
    let Some(pool) = chosen.filter(|_| are_thin) else { return Ok(()) };
    for disk in disks(spec).filter(|it| it["pool"].is_null()) {
        disk["pool"] = json!(pool);
    }
    spec["replicate"] = json!(Replication::Sync);
    Ok(())
}

/// Lists the options of the root disk, which are added if `spec` has none, and the data disks.
fn disks(spec: &mut Value) -> impl Iterator<Item = &mut Value> {
    let fields = spec.as_object_mut().into_iter().flat_map(|fields| {
        fields.entry("root").or_insert_with(|| json!({}));
        fields.iter_mut()
    });
    let all = fields.flat_map(|(name, value)| match (name.as_str(), value) {
        ("disks", Value::Array(disks)) => disks.as_mut_slice(),
        ("root", root) => std::slice::from_mut(root),
        _ => &mut [],
    });
    all.filter(|disk| disk.is_object())
}
