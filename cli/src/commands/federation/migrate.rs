//! Options and commands for the migration of VMs between clusters.

use std::fmt::Display;
use std::str::FromStr;

use clap::{Args, ValueEnum};
use novacron_api::migration::ResolveMigration;
use novacron_api::vm::VmView;
use novacron_client::ApiRequest;
use novacron_protocol::LocalName;
use novacron_protocol::federation::mapping::{MappedPool, VmMappings};
use novacron_protocol::federation::migration::MigrationOwner;
use serde_json::json;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::resolve;

/// The networks and pools that VMs use in another cluster.
#[derive(Debug, Args)]
pub(crate) struct MappingArgs {
    /// Replace a network or bridge in the other cluster (repeatable)
    #[arg(long, value_name = "FROM=TO", value_parser = parse_pair::<LocalName>)]
    map_network: Vec<(LocalName, LocalName)>,
    /// Replace a pool in the other cluster (repeatable); `-` is a host's default location
    #[arg(long, value_name = "FROM=TO", allow_hyphen_values = true)]
    #[arg(value_parser = parse_pair::<MappedPool>)]
    map_pool: Vec<(MappedPool, MappedPool)>,
}

impl MappingArgs {
    pub(crate) fn mappings(&self) -> VmMappings {
        VmMappings {
            networks: self.map_network.iter().cloned().collect(),
            pools: self.map_pool.iter().cloned().collect(),
        }
    }
}

fn parse_pair<T: FromStr<Err: Display>>(text: &str) -> Result<(T, T), String> {
    let (from, to) = text.split_once('=').ok_or("must have the form FROM=TO")?;
    let parse = |name: &str| name.parse::<T>().map_err(|error| error.to_string());
    Ok((parse(from)?, parse(to)?))
}

#[derive(Debug, Args)]
pub(crate) struct ResolveArgs {
    /// Name or ID of the VM
    vm: String,
    /// Declare which cluster owns the VM
    #[arg(long, value_enum)]
    owner: OwnerChoice,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum OwnerChoice {
    /// Keep the VM in this cluster; the other cluster must not be running it
    Here,
    /// Remove the VM from this cluster, and keep its disks here in the trash
    Peer,
}

pub(crate) fn resolve(invocation: &Invocation, args: &ResolveArgs) -> CliResult {
    let client = invocation.client()?;
    let vm = resolve::find::<VmView>(client, &args.vm)?.view.meta;
    let (owner, result) = match args.owner {
        OwnerChoice::Here => (MigrationOwner::Here, "belongs to this cluster"),
        OwnerChoice::Peer => {
            (MigrationOwner::Peer, "belongs to the other cluster; its disks here stay in the trash")
        }
    };
    let target = format!("/vms/{}/migration/resolve", vm.id);
    client.execute(&ApiRequest::post_json(&target, &ResolveMigration { owner }))?;
    let text = format!("{} {result}\n", vm.name);
    invocation.output.print(&json!({"id": vm.id, "owner": owner}), text)
}
