//! `novacron volume`: manages detached volumes.

use clap::Subcommand;
use novacron_api::ProblemCode;
use novacron_api::volume::{CreateVolume, ResizeVolume, VolumeSpec, VolumeView};
use novacron_protocol::{ByteCount, Name};

use super::{disk_move, trash};
use crate::commands::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::{output, resolve};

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
    /// Show a volume
    Show {
        /// Name or ID of the volume
        volume: String,
    },
    /// Create an empty volume
    #[command(after_help = "Examples:
  novacron volume create pgdata --size 40GiB --host h1
  novacron volume create uploads --size 1TiB --pool nfs
  novacron vm disk attach db1 data --volume pgdata")]
    Create {
        /// Name for the volume: lower-case letters, digits and inner hyphens
        name: Name,
        /// Set the size, such as 40GiB; space is allocated on demand
        #[arg(long, value_name = "SIZE")]
        size: ByteCount,
        /// Store the volume on this host; not needed for a shared pool
        #[arg(long, value_name = "HOST", required_unless_present = "pool")]
        host: Option<String>,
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
    /// Move a volume to another pool, even while a guest uses it
    #[command(after_help = "Examples:
  novacron volume move pgdata --pool ceph
  novacron volume move db1/data --pool nfs")]
    Move(disk_move::MoveVolumeArgs),
    /// Delete a volume, and move it to the trash
    Delete {
        /// Name or ID of the volume
        volume: String,
        #[command(flatten)]
        purge: trash::Purge,
    },
}

pub(crate) fn run(invocation: &Invocation, command: VolumeCommand) -> CliResult {
    let client = invocation.client()?;
    let (volume, outcome) = match command {
        VolumeCommand::Show { volume } => {
            return resource::show_fields(invocation, "volume", "volumes", &volume);
        }
        VolumeCommand::List { host, scope } => {
            let query = resource::query(host.as_deref().map(|host| ("host", host)));
            return resource::list_in(invocation, scope, &query, list);
        }
        VolumeCommand::Create { name, size, host, pool } => {
            let host = host.map(|host| resolve::host_reference(client, &host)).transpose()?;
            let request = CreateVolume::new(name, VolumeSpec { size, host, pool });
            let created = client.post("/volumes", &request)?;
            // Hosts name the volumes of detached disks themselves, so names cannot be unique.
            if let Err(error) = client.get::<VolumeView>(&format!("/volumes/{}", request.name))
                && error.is(ProblemCode::Conflict)
            {
                output::warn([format!("{error}; refer to them by ID")]);
            }
            (created, "is created")
        }
        VolumeCommand::Resize { volume, size } => {
            let target = format!(
                "/volumes/{}/resize",
                resolve::find::<VolumeView>(client, &volume)?.view.id
            );
            (client.post(&target, &ResizeVolume { size })?, "is resized")
        }
        VolumeCommand::Move(args) => return disk_move::run(invocation, args),
        VolumeCommand::Delete { volume, purge } => {
            let volume = resolve::find::<VolumeView>(client, &volume)?;
            client.delete(&format!("/volumes/{}{}", volume.view.id, purge.query()))?;
            trash::mention(client, volume.view.id);
            (volume, "is deleted")
        }
    };
    let VolumeView { name, spec: VolumeSpec { size, pool, .. }, host, .. } = &volume.view;
    let on_host = host.as_ref().map(|host| format!(" on host {}", host.name));
    let place =
        on_host.or_else(|| Some(format!(" in pool {}", pool.as_ref()?))).unwrap_or_default();
    let render = || Ok(format!("volume {name} of {size}{place} {outcome}\n"));
    invocation.output.show(&volume.value, render)
}

fn list(invocation: &Invocation, volumes: &[VolumeView]) -> String {
    let mut table = Table::new(&["NAME", ">SIZE", "HOST", "POOL", "VM", "ID"]);
    for volume in volumes {
        table.row(vec![
            Cell::new(&volume.name),
            Cell::new(volume.spec.size),
            Cell::or_dash(volume.host.as_ref().map(|host| &host.name)),
            Cell::or_dash(volume.spec.pool.as_ref()),
            Cell::or_dash(volume.vm.as_ref().map(|vm| &vm.name)),
            Cell::dim(volume.id),
        ]);
    }
    invocation.output.table_or(&table, "no detached volumes")
}
