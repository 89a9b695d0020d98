//! `novacron volume`: manages detached volumes.

use clap::Subcommand;
use novacron_protocol::api::volume::{CreateVolume, ResizeVolume, VolumeSpec, VolumeView};
use novacron_protocol::{ByteCount, Name};

use super::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::resolve;

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List detached volumes
    List {
        /// List only volumes on this host
        #[arg(long, value_name = "HOST")]
        host: Option<String>,
        #[command(flatten)]
        scope: resource::ProjectScope,
    },
    /// Create an empty volume
    #[command(after_help = "Examples:
  novacron volume create pgdata --size 40GiB --host h1
  novacron vm disk attach db1 data --volume pgdata")]
    Create {
        /// Name for the volume: lower-case letters, digits and inner hyphens
        name: Name,
        /// Set the size, such as 40GiB; space is allocated on demand
        #[arg(long, value_name = "SIZE")]
        size: ByteCount,
        /// Store the volume on this host; only VMs on that host can attach it
        #[arg(long, value_name = "HOST")]
        host: String,
        /// Create the volume in this storage pool
        #[arg(long, value_name = "POOL")]
        pool: Option<Name>,
    },
    /// Grow a volume
    Resize {
        /// Name or ID of the volume
        volume: String,
        /// New size; volumes cannot shrink
        size: ByteCount,
    },
    /// Delete a volume and its data
    Delete {
        /// Name or ID of the volume
        volume: String,
    },
}

pub(crate) fn run(invocation: &Invocation, command: VolumeCommand) -> CliResult {
    let client = invocation.client()?;
    let (volume, outcome) = match command {
        VolumeCommand::List { host, scope } => {
            let query = resource::query(host.as_deref().map(|host| ("host", host)));
            return resource::list_in(invocation, scope, &query, list);
        }
        VolumeCommand::Create { name, size, host, pool } => {
            let host = resolve::host_reference(client, &host)?;
            let request = CreateVolume::new(name, VolumeSpec { size, host, pool });
            (client.post("/volumes", &request)?, "is created")
        }
        VolumeCommand::Resize { volume, size } => {
            let target = format!(
                "/volumes/{}/resize",
                resolve::find::<VolumeView>(client, &volume)?.view.id
            );
            (client.post(&target, &ResizeVolume { size })?, "is resized")
        }
        VolumeCommand::Delete { volume } => {
            let volume = resolve::find::<VolumeView>(client, &volume)?;
            client.delete(&format!("/volumes/{}", volume.view.id))?;
            (volume, "is deleted")
        }
    };
    let VolumeView { name, spec: VolumeSpec { size, .. }, host, .. } = &volume.view;
    let render = || Ok(format!("volume {name} of {size} on host {} {outcome}\n", host.name));
    invocation.output.show(&volume.value, render)
}

fn list(invocation: &Invocation, volumes: &[VolumeView]) -> String {
    let mut table = Table::new(&["NAME", ">SIZE", "HOST", "POOL", "VM", "ID"]);
    for volume in volumes {
        table.row(vec![
            Cell::new(&volume.name),
            Cell::new(volume.spec.size),
            Cell::new(&volume.host.name),
            Cell::or_dash(volume.spec.pool.as_ref()),
            Cell::or_dash(volume.vm.as_ref().map(|vm| &vm.name)),
            Cell::dim(volume.id),
        ]);
    }
    invocation.output.table_or(&table, "no detached volumes")
}
